//! The rules in which chains differ, other than their hardforks.
//!
//! [`ChainRules::from_options`] derives them from a chain's options. Other code tests individual
//! rules, and never which client the chain imitates.

use crate::{
    ClusterOptions, RpcDialect,
    limits::{BLOB_TX_SIZE_MAX, TX_SIZE_MAX},
};

/// The transaction and block rules in which chains differ regardless of hardfork, derived from a
/// chain's options. The default is a production chain's.
///
/// Most of them decide replicated outcomes, so the rules of an existing set of options must never
/// change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChainRules {
    /// Whether contracts may send transactions despite EIP-3607, and impersonated accounts need no
    /// signature.
    pub skips_sender_checks: bool,
    /// Whether a transaction may use the whole block gas limit, so that the cap of EIP-7825 does
    /// not apply.
    pub ignores_tx_gas_cap: bool,
    /// The maximum size of a raw transaction without blobs, in bytes.
    pub tx_bytes_max: usize,
    /// The order in which transactions are selected for a block.
    pub tx_order: TxSelectionOrder,
    /// Whether a replacement transaction must raise each fee by a percentage. Otherwise any higher
    /// fee cap is enough.
    pub requires_price_bump: bool,
    /// Whether a blob transaction from an impersonated sender is admitted without its blobs.
    pub allows_impersonation_without_blobs: bool,
    /// Whether the KZG trusted setup is loaded in advance. Otherwise the first blob loads it, which
    /// suits short-lived nodes.
    pub preloads_trusted_setup: bool,
    /// Whether the leader builds empty blocks while they bring a waiting transaction closer to
    /// inclusion, or lower a base fee that load has raised far. Otherwise a fee cap below the next
    /// base fee is refused.
    pub mines_empty_blocks_for_waiting_txs: bool,
    /// Whether the second block has the base fee of the first, and a base fee of zero stays zero.
    pub holds_initial_base_fee: bool,
    /// Whether touched empty accounts stay in the state, contrary to EIP-161.
    pub keeps_empty_accounts: bool,
    /// Whether a contract may be created at an address that has storage, contrary to EIP-7610.
    pub allows_creation_over_storage: bool,
    /// Whether a block's timestamp may be lower than its parent's, because a test may set the clock
    /// back.
    pub allows_past_timestamps: bool,
    /// Whether the chain's clock follows the head's timestamp: back after a rollback, and forward
    /// when a fixed timestamp interval is removed.
    pub clock_follows_head_timestamp: bool,
    /// Whether reverting to an `evm_snapshot` also restores the block gas limit.
    pub snapshot_restores_gas_limit: bool,
    /// Whether the blocks that the cluster builds on a proof-of-authority chain follow post-merge
    /// rules. Chains of earlier releases pay proof-of-work rewards instead.
    pub builds_post_merge_blocks_after_poa: bool,
    /// The number of blocks by which the `safe` tag trails the head, if set. `finalized` trails by
    /// twice as many.
    pub safe_block_depth: Option<u64>,
}

/// The order in which executable transactions are selected for a block. Each variant has two
/// orders, between which a development RPC method chooses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxSelectionOrder {
    /// Orders transactions by admission time, or by effective tip.
    AgeOrTip,
    /// Orders transactions by the time at which they became executable, or by fee cap.
    ReadinessOrFeeCap,
}

impl ChainRules {
    /// Returns the rules of a chain with these options.
    pub fn from_options(options: &ClusterOptions) -> Self {
        let production =
            Self { builds_post_merge_blocks_after_poa: options.signers, ..Self::default() };
        if !options.development {
            return production;
        }
        let development = Self {
            skips_sender_checks: true,
            ignores_tx_gas_cap: !options.tx_gas_cap,
            ..production
        };
        match options.dialect {
            RpcDialect::Geth => development,
            RpcDialect::Anvil(anvil) => Self {
                // As much as fits into a log entry.
                tx_bytes_max: BLOB_TX_SIZE_MAX,
                tx_order: TxSelectionOrder::ReadinessOrFeeCap,
                requires_price_bump: false,
                allows_impersonation_without_blobs: true,
                preloads_trusted_setup: false,
                mines_empty_blocks_for_waiting_txs: false,
                holds_initial_base_fee: true,
                keeps_empty_accounts: true,
                allows_creation_over_storage: true,
                allows_past_timestamps: true,
                clock_follows_head_timestamp: true,
                snapshot_restores_gas_limit: true,
                safe_block_depth: Some(anvil.slots_in_an_epoch),
                ..development
            },
        }
    }
}

impl Default for ChainRules {
    fn default() -> Self {
        Self {
            skips_sender_checks: false,
            ignores_tx_gas_cap: false,
            tx_bytes_max: TX_SIZE_MAX,
            tx_order: TxSelectionOrder::AgeOrTip,
            requires_price_bump: true,
            allows_impersonation_without_blobs: false,
            preloads_trusted_setup: true,
            mines_empty_blocks_for_waiting_txs: true,
            holds_initial_base_fee: false,
            keeps_empty_accounts: false,
            allows_creation_over_storage: false,
            allows_past_timestamps: false,
            clock_follows_head_timestamp: false,
            snapshot_restores_gas_limit: false,
            builds_post_merge_blocks_after_poa: false,
            safe_block_depth: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::AnvilOptions;

    #[test]
    fn only_dev_chains_can_use_nonstandard_rules() {
        let dialect = RpcDialect::Anvil(AnvilOptions::default());
        let options = ClusterOptions { dialect, ..Default::default() };
        assert_eq!(ChainRules::from_options(&options), ChainRules::default());
        let rules = ChainRules::from_options(&ClusterOptions { development: true, ..options });
        assert!(rules.skips_sender_checks && rules.allows_past_timestamps);
    }
}
