//! Funded accounts that sign workloads. Their private keys are public, so never use them on a chain
//! that holds real value.

use alloy_primitives::keccak256;
use alloy_signer_local::{MnemonicBuilder, PrivateKeySigner, coins_bip39::English};
use rayon::prelude::*;

/// The mnemonic of every development chain (hardhat, anvil, reth).
pub const DEV_MNEMONIC: &str = "test test test test test test test test test test test junk";
/// Number of accounts of [`DEV_MNEMONIC`] that the genesis files fund.
pub const DEV_ACCOUNT_COUNT: usize = 20;
/// Number of accounts that `stress-10k.json` funds in addition to those of the mnemonic.
pub(crate) const STRESS_ACCOUNT_COUNT: usize = 10_000;

/// Returns the first `count` accounts of the development mnemonic, derived with the path
/// `m/44'/60'/0'/0/i`.
pub fn dev_accounts(count: usize) -> Vec<PrivateKeySigner> {
    (0..count)
        .into_par_iter()
        .map(|index| {
            let index = u32::try_from(index).expect("account counts are far below 2^32");
            MnemonicBuilder::<English>::default()
                .phrase(DEV_MNEMONIC)
                .index(index)
                .expect("every 32-bit index below 2^31 is a path")
                .build()
                .expect("the mnemonic is valid")
        })
        .collect()
}

/// Returns the first `count` additional accounts of `stress-10k.json`: private key i is
/// `keccak256("blockraft stress" || i as eight bytes, big-endian)`.
pub fn stress_accounts(count: usize) -> Vec<PrivateKeySigner> {
    (0..count as u64)
        .into_par_iter()
        .map(|index| {
            let seed = [b"blockraft stress".as_slice(), &index.to_be_bytes()].concat();
            PrivateKeySigner::from_bytes(&keccak256(seed))
                .expect("a hash is a valid key but for one in 2^128")
        })
        .collect()
}

/// Returns `count` funded senders: first the accounts of the development mnemonic, then the
/// additional accounts of `stress-10k.json`.
pub fn workload_senders(count: usize) -> Vec<PrivateKeySigner> {
    let mut senders = dev_accounts(count.min(DEV_ACCOUNT_COUNT));
    senders.extend(stress_accounts(count.saturating_sub(DEV_ACCOUNT_COUNT)));
    senders
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::address;

    #[test]
    fn mnemonic_derives_the_well_known_dev_accounts() {
        let found: Vec<_> = dev_accounts(2).iter().map(PrivateKeySigner::address).collect();
        assert_eq!(
            found,
            [
                address!("f39Fd6e51aad88F6F4ce6aB8827279cffFb92266"),
                address!("70997970C51812dc3A010C7d01b50e0d17dc79C8"),
            ]
        );
    }

    #[test]
    fn benchmark_senders_start_with_the_mnemonic_accounts_followed_by_generated_ones() {
        let all = workload_senders(DEV_ACCOUNT_COUNT + 2);
        assert_eq!(all[..DEV_ACCOUNT_COUNT], dev_accounts(DEV_ACCOUNT_COUNT));
        assert_eq!(all[DEV_ACCOUNT_COUNT..], stress_accounts(2));
    }
}
