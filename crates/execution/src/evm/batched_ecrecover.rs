//! The `ecrecover` precompile, with batched signature recovery.
//!
//! The precompile's input is known in advance if the calldata contains it as four consecutive
//! words: hash, v, r and s. When a contract requests one such input, the following ones are
//! recovered in the same SIMD batch. A wrong prediction only costs time. A hash that the contract
//! computes itself cannot be predicted, so its signature is recovered individually.

use alloy_consensus::Transaction as _;
use alloy_evm::precompiles::PrecompilesMap;
use alloy_primitives::{
    Address, B256, Bytes, FixedBytes, U256,
    map::{Entry, FbMap},
};
use blockraft_ecrecover::{SignatureRecoverer, SignedHash};
use blockraft_primitives::Transaction;
use revm::{
    precompile::{
        EthPrecompileOutput, EthPrecompileResult, Precompile, PrecompileId, PrecompileSpecId,
        Precompiles, call_eth_precompile,
        secp256k1::{ECRECOVER, ec_recover_run},
    },
    primitives::hardfork::SpecId,
};
use std::{
    cell::RefCell,
    sync::{LazyLock, OnceLock},
};

/// Length of an `ecrecover` input in bytes.
const ECRECOVER_INPUT_LEN: usize = 128;

/// Gas cost of `ecrecover` in every hardfork.
const ECRECOVER_GAS: u64 = 3_000;

/// Maximum number of signatures that are recovered in one batch. Larger batches gain little, and
/// waste more work if the results are not requested.
const ECRECOVER_BATCH_LEN_MAX: usize = 16;

/// Recovers the signers of `ecrecover` inputs in batches. Its seed is public, so a crafted
/// signature can force the fallback from the SIMD path, which takes a third longer than recovering
/// it individually.
static RECOVERER: LazyLock<SignatureRecoverer> =
    LazyLock::new(|| SignatureRecoverer::new(B256::ZERO));

thread_local! {
    static PREDICTED_INPUTS: RefCell<PredictedEcrecoverInputs> = RefCell::default();
}

/// The `ecrecover` inputs found in the calldata of a thread's next transactions.
#[derive(Debug, Default)]
struct PredictedEcrecoverInputs {
    /// The position of each input in `signed_hashes`.
    positions: FbMap<ECRECOVER_INPUT_LEN, usize>,
    signed_hashes: Vec<SignedHash>,
    /// The signers recovered so far, for a prefix of `signed_hashes`.
    signers: Vec<Option<Address>>,
}

/// Returns revm's precompiles of a hardfork, with `ecrecover` replaced by the batched one.
pub(crate) fn precompiles_with_batched_ecrecover(hardfork: SpecId) -> PrecompilesMap {
    static SETS: [OnceLock<Precompiles>; PrecompileSpecId::NEXT as usize + 1] =
        [const { OnceLock::new() }; _];
    let hardfork = PrecompileSpecId::from_spec_id(hardfork);
    PrecompilesMap::from_static(SETS[hardfork as usize].get_or_init(|| {
        let mut set = Precompiles::new(hardfork).clone();
        let run = |input: &_, gas, reservoir| {
            Ok(call_eth_precompile(run_ecrecover, input, gas, reservoir))
        };
        set.extend([Precompile::new(PrecompileId::EcRec, *ECRECOVER.address(), run)]);
        set
    }))
}

/// Scans the transactions that this thread runs next for `ecrecover` inputs, and discards earlier
/// ones.
pub(crate) fn predict_ecrecover_inputs(transactions: &[&Transaction]) {
    PREDICTED_INPUTS.with_borrow_mut(|expected| {
        if !expected.signed_hashes.is_empty() {
            *expected = PredictedEcrecoverInputs::default();
        }
        transactions.iter().for_each(|tx| expected.scan_calldata(tx.input()));
    });
}

/// The `ecrecover` precompile, which uses a batched result if the input was predicted.
fn run_ecrecover(input: &[u8], gas_limit: u64) -> EthPrecompileResult {
    let full_input = input.first_chunk().filter(|_| gas_limit >= ECRECOVER_GAS);
    let signer = full_input
        .and_then(|input| PREDICTED_INPUTS.with_borrow_mut(|all| all.recover_signer(input)));
    let Some(signer) = signer else { return ec_recover_run(input, gas_limit) };
    let output = signer.map_or_else(Bytes::new, |signer| signer.into_word().into());
    Ok(EthPrecompileOutput::new(ECRECOVER_GAS, output))
}

impl PredictedEcrecoverInputs {
    /// Scans calldata for byte ranges that look like `ecrecover` inputs, and records them. They do
    /// not overlap, so the calldata gas pays for each one.
    fn scan_calldata(&mut self, data: &[u8]) {
        // Align words to the end of the data, which works with or without a leading selector.
        let mut rest = &data[data.len() % 32..];
        while let Some((input, after)) = rest.split_first_chunk() {
            let Some(signed) = parse_ecrecover_input(input) else {
                rest = &rest[32..];
                continue;
            };
            if let Entry::Vacant(entry) = self.positions.entry(FixedBytes(*input)) {
                entry.insert(self.signed_hashes.len());
                self.signed_hashes.push(signed);
            }
            rest = after;
        }
    }

    /// Returns the signer of `input`, or `Some(None)` if the signature is invalid. Returns `None`
    /// if the input was not predicted or lies beyond the next batch.
    fn recover_signer(&mut self, input: &[u8; ECRECOVER_INPUT_LEN]) -> Option<Option<Address>> {
        let position = *self.positions.get(&FixedBytes(*input))?;
        let next = self.signers.len()
            ..self.signed_hashes.len().min(self.signers.len() + ECRECOVER_BATCH_LEN_MAX);
        if next.contains(&position) {
            self.signers.extend(RECOVERER.recover_addresses(&self.signed_hashes[next]));
        }
        self.signers.get(position).copied()
    }
}

/// Parses the hash and signature of an `ecrecover` input. Returns `None` unless v is 27 or 28.
fn parse_ecrecover_input(input: &[u8; ECRECOVER_INPUT_LEN]) -> Option<SignedHash> {
    let [hash, [zeros @ .., v @ (27 | 28)], r, s] = input.as_chunks::<32>().0 else { return None };
    let [r, s] = [*r, *s].map(U256::from_be_bytes);
    (*zeros == [0; 31]).then(|| SignedHash { r, s, recovery_id: v - 27, hash: hash.into() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::evm::{
        keccak_ecrecover_precomputation::{PREFETCH_GROUP_LEN, TxPrefetcher},
        testing::tx_with_dummy_signature,
    };
    use alloy_consensus::TxEip1559;
    use alloy_primitives::keccak256;

    /// Returns a pseudo-random `ecrecover` input. Half of the inputs have a signer. Among them are
    /// high values of s, and numbers that are out of range.
    fn input(number: u8) -> Vec<u8> {
        let random = |salt: u8| keccak256([number, salt]);
        let (r, s) = match number % 10 {
            7 => (B256::ZERO, random(2)),
            8 => (random(1), B256::repeat_byte(0xff)),
            _ => (random(1), random(2)),
        };
        [random(0), B256::with_last_byte(27 + number % 2), r, s].concat()
    }

    fn call(data: Vec<u8>) -> Transaction {
        tx_with_dummy_signature(
            Address::ZERO,
            TxEip1559 { input: data.into(), ..Default::default() },
        )
    }

    fn expect_call(data: Vec<u8>) {
        predict_ecrecover_inputs(&[&call(data)]);
    }

    fn counts() -> (usize, usize) {
        PREDICTED_INPUTS
            .with_borrow(|expected| (expected.signed_hashes.len(), expected.signers.len()))
    }

    #[test]
    fn batched_ecrecover_matches_revm() {
        let inputs: Vec<Vec<u8>> = (0..40).map(input).collect();
        // A selector, another argument, and the inputs.
        expect_call([vec![9; 4 + 32], inputs.concat()].concat());
        assert_eq!(counts(), (40, 0), "nothing is recovered before it is asked for");
        assert_eq!(
            run_ecrecover(&inputs[39], ECRECOVER_GAS),
            ec_recover_run(&inputs[39], ECRECOVER_GAS)
        );
        assert_eq!(counts(), (40, 0), "that one is too far ahead");
        run_ecrecover(&inputs[0], ECRECOVER_GAS).unwrap();
        assert_eq!(counts(), (40, ECRECOVER_BATCH_LEN_MAX));
        for input in &inputs {
            let longer = [&input[..], &[1]].concat();
            let shorter = &input[..ECRECOVER_INPUT_LEN - 1];
            for (input, gas) in [
                (&input[..], ECRECOVER_GAS),
                (input, ECRECOVER_GAS - 1),
                (&longer, ECRECOVER_GAS),
                (shorter, ECRECOVER_GAS),
            ] {
                assert_eq!(run_ecrecover(input, gas), ec_recover_run(input, gas));
            }
        }
        assert_eq!(counts(), (40, 40));
        assert!(
            PREDICTED_INPUTS.with_borrow(|expected| expected.signers.iter().flatten().count()) > 10
        );
    }

    #[test]
    fn ecrecover_inputs_are_queued_for_prefetch_once_per_batch_of_transactions() {
        let calls: Vec<Transaction> =
            (0..PREFETCH_GROUP_LEN as u8 + 3).map(input).map(call).collect();
        let prefetch = TxPrefetcher::new(calls.iter());
        for (index, count) in
            [(0, PREFETCH_GROUP_LEN), (1, PREFETCH_GROUP_LEN), (PREFETCH_GROUP_LEN, 3)]
        {
            prefetch.prepare(index);
            assert_eq!(counts(), (count, 0), "before transaction {index}");
        }
    }

    #[test]
    fn signatures_with_an_invalid_v_are_not_queued_for_batch_recovery() {
        for (position, byte) in [(63, 0), (63, 29), (62, 1), (32, 1)] {
            let mut input = input(1);
            input[position] = byte;
            expect_call(input);
            assert_eq!(counts(), (0, 0));
        }
        expect_call(input(1));
        assert_eq!(counts(), (1, 0));
    }
}
