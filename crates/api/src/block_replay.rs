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
    /// The genesis file with the rules of the block's chain.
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
    /// Gas used by the replayed block.
    pub gas_used: u64,
    /// Receipts root computed by replaying the block.
    pub receipts_root: B256,
    /// Logs bloom computed by replaying the block.
    pub logs_bloom: Bloom,
    /// The keccak256 hash of the RLP of the block's state diff.
    pub diff_hash: B256,
    /// Every voter, by ascending node id, with the transactions that it executed.
    pub parts: Vec<MemberBlockReplayStats>,
    /// Seconds spent splitting the block among the members, executing the parts, and collecting the
    /// results.
    pub dispatch_seconds: f64,
    /// Seconds spent committing the speculative results in block order, and executing stale ones
    /// again.
    pub commit_seconds: f64,
    /// Number of speculative results whose reads were invalidated by an earlier transaction.
    pub conflicts: usize,
    /// Number of transactions that were executed a second time.
    pub executed_again: usize,
}

/// The transactions of a replayed block that one member executed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MemberBlockReplayStats {
    /// The member's node id.
    pub member: u64,
    /// The indices in the block of the transactions that the member executed, ascending.
    pub transactions: Vec<usize>,
}
