//! The report on a cluster's settings that an operator receives.

use alloy_primitives::Address;
use blockraft_primitives::{Allowlists, NodeId, SettingsChange};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The cluster's settings for the next block, as one member reports them to an operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterSettings {
    /// The number of the block to which these settings apply.
    pub next_block: u64,
    /// Target block gas limit.
    pub gas_limit: u64,
    /// Milliseconds between blocks; 0 cuts a block as soon as there is a transaction.
    pub block_time_ms: u64,
    /// Milliseconds between blocks while there are no transactions; 0 uses the normal block time.
    pub empty_block_time_ms: u64,
    /// Minimum priority fee that a transaction must offer, in wei per gas.
    pub min_priority_fee: u64,
    /// The account that receives priority fees.
    pub fee_recipient: Address,
    /// Maximum code size of a new contract, in bytes; `None` uses the hardfork's limit.
    #[serde(default)]
    pub code_size_limit: Option<u64>,
    /// Whether the base fee is fixed at zero.
    #[serde(default)]
    pub free_gas: bool,
    /// The accounts that may send and deploy. The member that received the command fills them in;
    /// the leader's response has none.
    #[serde(default)]
    pub allowlists: Allowlists,
    /// Whether the chain is followed or imported, so that the settings of block building apply only
    /// after the cluster takes over block production.
    #[serde(default)]
    pub awaits_take_over: bool,
    /// The activation block or timestamp of each hardfork, by its key in a genesis file.
    pub forks: BTreeMap<String, u64>,
    /// The values that operators have set. The others come from the genesis file, and a member's
    /// own flags override them.
    pub set: SettingsChange,
    /// Scheduled changes whose first block has not been reached.
    pub waiting: Vec<SettingsChange>,
    /// The capabilities of each member's release, ordered by id.
    pub members: Vec<MemberReleaseReport>,
    /// System contracts that Amsterdam requires and the chain lacks, if that hardfork is scheduled.
    pub missing_contracts: Vec<Address>,
}

/// The compatibility of a member's release with the cluster and its scheduled hardforks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MemberReleaseReport {
    /// The member's node id.
    pub id: NodeId,
    /// Whether the member's release is recent enough to share a cluster with this one.
    pub release: ReleaseCompatibility,
    /// Scheduled hardforks that the member's release does not support.
    pub missing_forks: Vec<String>,
}

/// Whether a member's release is in the upgrade window, the releases that can share a cluster with
/// this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ReleaseCompatibility {
    /// The member's release is recent enough to share a cluster with this one.
    Current,
    /// The member's release is too old, so it is refused.
    Older,
    /// The member does not respond.
    Unknown,
}
