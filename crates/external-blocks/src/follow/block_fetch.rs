//! Fetches a range of blocks from one source, with their access lists and the settings that govern
//! them.

use super::{
    block_decoding::{self, BlockDecodeError},
    upstream_head_watcher::UpstreamSource,
};
use crate::engine::FetchedUpstreamBlock;
use alloy_eips::BlockNumHash;
use alloy_primitives::{B256, Bytes, U64, keccak256};
use blockraft_pipeline::accept::recover_senders_in_parallel;
use blockraft_primitives::{
    ChainSpec, PoaClientDeviationSet, limits::UPSTREAM_SYNC_BATCH_TARGET_BYTES,
};
use blockraft_replica::{BlockProposer, UpstreamFinalityTags};
use blockraft_upstream::{UpstreamCall, UpstreamError, UpstreamRetryPolicy};
use serde::Deserialize;
use serde_json::{Value, json};
use std::{
    ops::RangeInclusive,
    sync::{Arc, atomic::Ordering},
};

/// The JSON-RPC code of a method that does not exist.
pub(super) const METHOD_NOT_FOUND: i32 = -32601;
/// The maximum number of uncles that are fetched for one block. A block with more than two is
/// invalid.
const OMMER_COUNT_MAX: usize = 3;

/// The reason why a batch of upstream blocks ends before the last requested block.
#[derive(Debug)]
pub(super) enum BlockFetchStopReason {
    /// The upstream node did not deliver the next block.
    Unavailable(UpstreamError),
    /// The next block is invalid, for the given reason.
    Invalid(BlockNumHash, String),
    /// The next block, which has this height, is valid only under another client's variant of the
    /// rules.
    VariantRequired(u64, PoaClientDeviationSet),
}

impl From<UpstreamError> for BlockFetchStopReason {
    fn from(error: UpstreamError) -> Self {
        Self::Unavailable(error)
    }
}

/// Consecutive blocks fetched from the upstream, each of which builds on the one before.
#[derive(Debug, Default)]
pub(super) struct FetchedBlockBatch {
    pub(super) blocks: Vec<FetchedUpstreamBlock>,
    pub(super) stop_reason: Option<BlockFetchStopReason>,
    /// The upstream node's safe and finalized blocks, as they were before the first block was
    /// requested.
    pub(super) finality_tags: UpstreamFinalityTags,
    /// The result of `blockraft_settings`, which was requested after the last block.
    pub(super) settings: Option<Value>,
    /// The rules under which the senders were recovered.
    pub(super) spec: Option<Arc<ChainSpec>>,
    /// The size of the largest block, in bytes.
    pub(super) block_bytes_max: usize,
}

/// A fetched block that is not decoded yet.
struct FetchedBlockRlp {
    rlp: Bytes,
    /// The hash that the upstream node claims for the block. Only a block fetched as JSON has one.
    claimed_hash: Option<B256>,
}

/// The range of block numbers to fetch into one batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct BlockFetchRange {
    pub(super) first: u64,
    /// Blocks after this one are omitted once the batch has [`UPSTREAM_SYNC_BATCH_TARGET_BYTES`].
    pub(super) last_required: u64,
    pub(super) last: u64,
    /// The expected size of a block in bytes, which decides how many are requested at once.
    pub(super) expected_block_bytes: usize,
}

impl UpstreamSource {
    /// Fetches blocks until the range is complete, the batch is full, or one is not delivered.
    pub(super) async fn fetch_batch(
        &self,
        spec: &Arc<ChainSpec>,
        range: BlockFetchRange,
    ) -> FetchedBlockBatch {
        let finality_tags = self.status.lock().finality_tags;
        let mut batch = FetchedBlockBatch {
            finality_tags,
            spec: Some(spec.clone()),
            ..FetchedBlockBatch::default()
        };
        batch.stop_reason = self.fetch_blocks(spec, range, &mut batch).await.err();
        self.add_access_lists(&mut batch.blocks).await;
        if batch.blocks.iter().any(|fetched| BlockProposer::is_cluster_block(&fetched.block.header))
        {
            match self.upstream.request("blockraft_settings", json!([])).await {
                Ok(settings) => batch.settings = settings,
                Err(error) if error.is_unsupported() => {}
                Err(error) => {
                    batch.blocks = Vec::new();
                    batch.stop_reason = Some(error.into());
                }
            }
        }
        tokio::task::block_in_place(|| {
            batch.blocks.iter_mut().for_each(|fetched| recover_senders(spec, fetched));
        });
        batch
    }

    async fn fetch_blocks(
        &self,
        spec: &ChainSpec,
        range: BlockFetchRange,
        batch: &mut FetchedBlockBatch,
    ) -> Result<(), BlockFetchStopReason> {
        let mut next = range.first;
        let mut bytes = 0;
        while next <= range.last
            && (bytes < UPSTREAM_SYNC_BATCH_TARGET_BYTES || next <= range.last_required)
        {
            let expected =
                if bytes == 0 { range.expected_block_bytes } else { batch.block_bytes_max };
            let count = (UPSTREAM_SYNC_BATCH_TARGET_BYTES / expected.max(1)).max(1) as u64;
            let numbers = next..=range.last.min(next + count - 1);
            for raw in self.fetch_raw_blocks(numbers).await {
                let raw = raw?;
                let len = raw.rlp.len();
                let fetched = self.decode_block(spec, next, raw)?;
                let parent = fetched.block.header.parent_hash;
                if batch.blocks.last().is_some_and(|last| last.hash != parent) {
                    // The source has reorganised meanwhile, or the block before is a forgery.
                    return Err(self.missing_block(next));
                }
                batch.blocks.push(fetched);
                batch.block_bytes_max = batch.block_bytes_max.max(len);
                next += 1;
                bytes += len;
            }
        }
        Ok(())
    }

    fn decode_block(
        &self,
        spec: &ChainSpec,
        number: u64,
        raw: FetchedBlockRlp,
    ) -> Result<FetchedUpstreamBlock, BlockFetchStopReason> {
        let block = block_decoding::decode_rlp_block(&raw.rlp)
            .map_err(|error| undecodable_block(number, error))?;
        if block.header.number != number {
            return Err(self.missing_block(number));
        }
        let hash = spec.hash_header(&block.header);
        match raw.claimed_hash.filter(|claimed| *claimed != hash) {
            None => Ok(FetchedUpstreamBlock { hash, block, access_list: None, transactions: None }),
            Some(claimed) => {
                self.bad_blocks.insert(block);
                let rule = format!("its header hashes to {hash} instead");
                Err(BlockFetchStopReason::Invalid(BlockNumHash { number, hash: claimed }, rule))
            }
        }
    }

    /// Fetches the RLP of each block, with `debug_getRawBlock` if the source supports it and from
    /// JSON otherwise.
    async fn fetch_raw_blocks(
        &self,
        numbers: RangeInclusive<u64>,
    ) -> Vec<Result<FetchedBlockRlp, BlockFetchStopReason>> {
        if !self.lacks_raw_blocks.load(Ordering::Relaxed) {
            let call = |number| UpstreamCall::new("debug_getRawBlock", json!([U64::from(number)]));
            let calls: Vec<_> = numbers.clone().map(call).collect();
            let outcomes = self.upstream.call_all(&calls, UpstreamRetryPolicy::Brief).await;
            match outcomes.first() {
                Some(Err(error)) if error.is_unsupported() => {
                    // Another JSON-RPC error may concern only this block.
                    let is_permanent = error.rpc_error().is_none_or(|e| e.code == METHOD_NOT_FOUND);
                    self.lacks_raw_blocks.store(is_permanent, Ordering::Relaxed);
                }
                _ => {
                    let read =
                        |(number, outcome)| -> Result<FetchedBlockRlp, BlockFetchStopReason> {
                            let raw = self.upstream.decode_result::<Option<Bytes>>(outcome)?;
                            let raw = raw.filter(|raw| !raw.is_empty());
                            let rlp = raw.ok_or_else(|| self.missing_block(number))?;
                            Ok(FetchedBlockRlp { rlp, claimed_hash: None })
                        };
                    return numbers.zip(outcomes).map(read).collect();
                }
            }
        }
        let call =
            |number| UpstreamCall::new("eth_getBlockByNumber", json!([U64::from(number), true]));
        let calls: Vec<_> = numbers.clone().map(call).collect();
        let mut blocks = Vec::new();
        for (number, outcome) in
            numbers.zip(self.upstream.call_all(&calls, UpstreamRetryPolicy::Brief).await)
        {
            blocks.push(match self.upstream.decode_result(outcome) {
                Ok(json) => self.encode_json_block(number, json).await,
                Err(error) => Err(error.into()),
            });
        }
        blocks
    }

    /// Encodes a JSON block as RLP, after fetching its uncles.
    async fn encode_json_block(
        &self,
        number: u64,
        json: Value,
    ) -> Result<FetchedBlockRlp, BlockFetchStopReason> {
        let hash = B256::deserialize(&json["hash"]).map_err(|_| self.missing_block(number))?;
        let mut ommers = Vec::new();
        for index in 0..json["uncles"].as_array().map_or(0, Vec::len).min(OMMER_COUNT_MAX) {
            let method = "eth_getUncleByBlockHashAndIndex";
            let params = json!([hash, U64::from(index)]);
            let ommer: Option<Value> = self.upstream.request(method, params).await?;
            ommers.push(ommer.ok_or_else(|| self.missing_block(number))?);
        }
        let rlp = block_decoding::json_block_to_rlp(json, &ommers)
            .map_err(|error| undecodable_block(number, error))?;
        Ok(FetchedBlockRlp { rlp, claimed_hash: Some(hash) })
    }

    /// Fetches the block access lists, and attaches those that match their headers. For a block
    /// without one, execution computes the BAL and checks its hash.
    async fn add_access_lists(&self, blocks: &mut [FetchedUpstreamBlock]) {
        let has_bal =
            |fetched: &FetchedUpstreamBlock| fetched.block.header.block_access_list_hash.is_some();
        let first = blocks.iter().position(has_bal).unwrap_or(blocks.len());
        let call = |fetched: &FetchedUpstreamBlock| {
            let number = U64::from(fetched.block.header.number);
            UpstreamCall::new("debug_getRawBlockAccessList", json!([number]))
        };
        let calls: Vec<_> = blocks[first..].iter().map(call).collect();
        let outcomes = self.upstream.call_all(&calls, UpstreamRetryPolicy::Brief).await;
        for (fetched, outcome) in blocks[first..].iter_mut().zip(outcomes) {
            let expected = fetched.block.header.block_access_list_hash;
            let raw = self.upstream.decode_result::<Bytes>(outcome).ok();
            let raw = raw.filter(|raw| Some(keccak256(raw)) == expected);
            fetched.access_list = raw.and_then(|raw| alloy_rlp::decode_exact(raw).ok());
        }
    }

    fn missing_block(&self, number: u64) -> BlockFetchStopReason {
        UpstreamError::Missing { host: self.host(), what: format!("block {number}") }.into()
    }
}

/// Recovers a block's senders while an earlier batch is executed. Validation reports a signature
/// that is invalid.
fn recover_senders(spec: &ChainSpec, fetched: &mut FetchedUpstreamBlock) {
    let indexed: Vec<_> = fetched.block.body.transactions.iter().enumerate().collect();
    let recovered = recover_senders_in_parallel(spec, fetched.block.header.number, &indexed);
    fetched.transactions = recovered.into_iter().map(Result::ok).collect();
}

fn undecodable_block(
    number: u64,
    BlockDecodeError { hash, reason }: BlockDecodeError,
) -> BlockFetchStopReason {
    BlockFetchStopReason::Invalid(BlockNumHash { number, hash }, reason)
}
