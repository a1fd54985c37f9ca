//! The rules of a fork, and what differs on chains other than Ethereum.

use alloy_chains::{Chain, NamedChain};
use alloy_eips::eip7840::BlobParams;
use alloy_hardforks::EthereumHardfork;
use alloy_primitives::{Address, Bytes, address, bytes};
use anyhow::bail;
use blockraft_fork::{Base, Call, known_fork};
use serde::Deserialize;
use serde_json::{Value, json};

/// Arbitrum's precompile `ArbSys`.
pub(super) const ARB_SYS: Address = address!("0000000000000000000000000000000000000064");
/// Returns `NUMBER` for `arbBlockNumber()`, and reverts otherwise.
pub(super) const ARB_SYS_CODE: Bytes =
    bytes!("60003560e01c63a3b1b31d14601357600080fd5b4360005260206000f3");

/// The families of chains that need a word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Family {
    Ethereum,
    OpStack,
    Arbitrum,
    /// BNB Smart Chain, where opcode 0x44 gives the difficulty.
    Bnb,
    /// It has precompiles of its own.
    OwnPrecompiles,
}

impl Family {
    /// Fails for a chain that does not run EVM code.
    pub(super) fn of(chain_id: u64) -> anyhow::Result<Self> {
        use NamedChain as N;
        let chain = Chain::from_id(chain_id);
        Ok(match chain.named() {
            Some(N::ZkSync | N::ZkSyncTestnet) => bail!(
                "chain {chain_id} is zkSync Era, which does not run EVM code: it cannot be forked"
            ),
            Some(N::BinanceSmartChain | N::BinanceSmartChainTestnet) => Self::Bnb,
            Some(N::Monad | N::MonadTestnet | N::Tempo | N::Celo | N::Moonbeam | N::Moonriver) => {
                Self::OwnPrecompiles
            }
            _ if chain.is_optimism() => Self::OpStack,
            _ if chain.is_arbitrum() => Self::Arbitrum,
            _ => Self::Ethereum,
        })
    }

    /// Returns what the user should know of local blocks.
    pub(super) fn note(self) -> Option<&'static str> {
        match self {
            Self::Ethereum | Self::Bnb => None,
            Self::OpStack => Some(
                "local blocks follow Ethereum's rules: no L1 fee, no deposits, and the L1 block contract stands still",
            ),
            Self::Arbitrum => Some(
                "local blocks follow Ethereum's rules: NUMBER is the L2 number, and of Arbitrum's precompiles only arbBlockNumber() exists",
            ),
            Self::OwnPrecompiles => Some(
                "local blocks follow Ethereum's rules: this chain's own precompiles are absent",
            ),
        }
    }
}

/// Returns the newest fork of the other chain at the forked block, and its blob schedule where that is known.
pub(super) async fn of_upstream(base: &Base) -> (EthereumHardfork, Option<BlobParams>) {
    let origin = base.origin();
    if let Some(fork) = known_fork(origin.chain_id, origin.timestamp) {
        return (fork, blobs_of(fork));
    }
    let call = Call::new("eth_config", json!([]));
    let config = match base.call_cached(call.clone(), |_| true).await {
        Ok(config) => serde_json::from_str::<Value>(config.get()).unwrap_or_default(),
        Err(error) => {
            if error.is_unsupported() {
                base.remember(&call, "{}");
            }
            Value::Null
        }
    };
    from_config(&config["current"], origin.timestamp).unwrap_or_else(|| {
        let newest = known_fork(NamedChain::Mainnet as u64, u64::MAX).expect("mainnet is known");
        (newest, blobs_of(newest))
    })
}

/// Reads the fork in force of `eth_config` (EIP-7910), unless it began after `timestamp`.
fn from_config(current: &Value, timestamp: u64) -> Option<(EthereumHardfork, Option<BlobParams>)> {
    current["activationTime"].as_u64().filter(|time| *time <= timestamp)?;
    let has = |list: &str, name: &str| {
        current[list].as_object().is_some_and(|names| names.keys().any(|key| key.contains(name)))
    };
    let fork = match () {
        () if has("systemContracts", "BUILDER") => EthereumHardfork::Amsterdam,
        () if has("precompiles", "P256") => EthereumHardfork::Osaka,
        () if has("precompiles", "BLS12") => EthereumHardfork::Prague,
        () if has("precompiles", "KZG") => EthereumHardfork::Cancun,
        () => EthereumHardfork::Shanghai,
    };
    Some((fork, BlobParams::deserialize(&current["blobSchedule"]).ok()))
}

/// Returns the blob schedule of a fork that changes nothing else.
fn blobs_of(fork: EthereumHardfork) -> Option<BlobParams> {
    match fork {
        EthereumHardfork::Bpo1 => Some(BlobParams::bpo1()),
        fork if fork >= EthereumHardfork::Bpo2 => Some(BlobParams::bpo2()),
        _ => None,
    }
}
