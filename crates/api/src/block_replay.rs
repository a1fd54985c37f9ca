//! A block of another chain that the members of a development chain execute, beside their own
//! chain.

use alloy_consensus::Header;
use alloy_eips::eip4895::Withdrawal;
use alloy_primitives::{B256, Bloom, Bytes};
use alloy_rlp::{RlpDecodable, RlpEncodable};
use blockraft_primitives::StateDiff;
use serde::{Deserialize, Serialize};

/// A block together with the state that it reads. `blockraft_replayUpload` takes its RLP.
#[derive(Clone, Debug, RlpEncodable, RlpDecodable)]
#[rlp(trailing)]
pub struct BlockReplayInput {
    /// A genesis file with the rules of its chain.
    pub genesis: Bytes,
    /// The block's header.
    pub header: Header,
    /// The transactions, encoded by `encode_stored_transactions`.
    pub transactions: Bytes,
    /// The block's withdrawals.
    pub withdrawals: Vec<Withdrawal>,
    /// The accounts, slots and codes before the block, as a diff on the empty state.
    pub state: StateDiff,
    /// Hashes of the block's ancestors, starting with the parent; zero for those that it does not
    /// read.
    pub block_hashes: Vec<B256>,
    /// The JSON of the client variant that a Clique, IBFT or QBFT block needs, unless it is the
    /// default one.
    pub variant: Option<Bytes>,
}

/// The result of `blockraft_replayBlock`: one execution of the block.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BlockReplayResult {
    /// Gas used by this execution.
    pub gas_used: u64,
    /// Receipts root computed by this execution.
    pub receipts_root: B256,
    /// Logs bloom computed by this execution.
    pub logs_bloom: Bloom,
    /// keccak256 of the RLP of the block's changes.
    pub diff_hash: B256,
    /// Every voter, by ascending number, with the transactions that it executed.
    pub parts: Vec<MemberReplayPart>,
    /// Seconds spent planning, executing the parts on the members, and collecting their outcomes.
    pub dispatch_seconds: f64,
    /// Seconds spent committing the outcomes in block order, and executing stale ones again.
    pub commit_seconds: f64,
    /// Number of outcomes whose reads were invalidated by an earlier transaction.
    pub conflicts: usize,
    /// Number of transactions that were executed a second time.
    pub executed_again: usize,
}

/// A member's part of a replayed block.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MemberReplayPart {
    /// The member's node id.
    pub member: u64,
    /// The indices in the block of the transactions that the member executed, ascending.
    pub transactions: Vec<usize>,
}
