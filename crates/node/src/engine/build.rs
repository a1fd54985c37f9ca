//! Builds payloads for a consensus client, from the replicated pool.

use super::{
    branch::{BranchState, tip_header},
    validate::{PayloadRules, access_of},
};
use crate::{chain::BlockBuilder, error::NodeError};
use alloy_consensus::{Block, BlockBody, Header, Sealed, TxEip4844Variant, TxEnvelope};
use alloy_eips::{Encodable2718, eip4895::Withdrawals, eip7594::BlobTransactionSidecarVariant};
use alloy_hardforks::EthereumHardforks;
use alloy_primitives::{B256, keccak256};
use alloy_rlp::Encodable;
use blockraft_api::{BuiltPayload, PayloadId};
use blockraft_execution::{BlockAttributes, BuiltBlock, next_header};
use blockraft_primitives::{
    DiffIndex, PayloadBuild, PayloadEntry, PayloadRequest, Transaction,
    limits::{BLOCK_ENTRY_BYTES_MAX, BLOCK_TX_COUNT_MAX, ENGINE_BUILD_COUNT_MAX},
    without_sidecar,
};
use blockraft_replica::{Branch, Candidate};
use std::{collections::VecDeque, sync::Arc};

/// A payload that a consensus client has requested.
#[derive(Debug)]
pub(super) struct Build {
    id: PayloadId,
    pub(super) parent: B256,
    pub(super) request: PayloadRequest,
    pub(super) built: Option<Arc<BuiltPayload>>,
}

/// The most recent build requests.
#[derive(Debug, Default)]
pub(super) struct Builds(VecDeque<Build>);

impl Builds {
    /// Registers a build request unless it is already known, and returns its id.
    pub(super) fn begin(&mut self, build: PayloadBuild) -> PayloadId {
        let id = id_of(&build);
        let PayloadBuild { parent, request } = build;
        if self.get(id).is_none() {
            self.0.push_back(Build { id, parent, request, built: None });
            if self.0.len() > ENGINE_BUILD_COUNT_MAX {
                self.0.pop_front();
            }
        }
        id
    }

    pub(super) fn get(&self, id: PayloadId) -> Option<&Build> {
        self.0.iter().find(|build| build.id == id)
    }

    pub(super) fn finish(&mut self, id: PayloadId, built: Arc<BuiltPayload>) {
        if let Some(build) = self.0.iter_mut().find(|build| build.id == id) {
            build.built = Some(built);
        }
    }
}

/// Derives the payload id from the parent and all attributes, so that it is the same on every
/// member.
pub(super) fn id_of(build: &PayloadBuild) -> PayloadId {
    let PayloadBuild { parent, request } = build;
    let mut bytes = parent.to_vec();
    bytes.extend_from_slice(&request.timestamp.to_be_bytes());
    bytes.extend_from_slice(request.prev_randao.as_slice());
    bytes.extend_from_slice(request.fee_recipient.as_slice());
    if let Some(withdrawals) = &request.withdrawals {
        bytes.extend(alloy_rlp::encode(withdrawals));
    }
    bytes.extend_from_slice(request.parent_beacon_block_root.unwrap_or_default().as_slice());
    for number in [request.slot_number, request.target_gas_limit].into_iter().flatten() {
        bytes.extend_from_slice(&number.to_be_bytes());
    }
    let [a, b, c, d, e, f, g, h, ..] = keccak256(bytes).0;
    PayloadId::new([a, b, c, d, e, f, g, h])
}

/// Builds, executes and seals a block at the tip of `branch`, with as many transactions as the log
/// can carry.
pub(super) fn build(
    builder: &BlockBuilder,
    rules: &PayloadRules,
    branch: &Branch,
    request: &PayloadRequest,
) -> Result<(Candidate, BuiltPayload), NodeError> {
    let spec = &rules.spec;
    let chain = &builder.chain;
    let parent = tip_header(chain, branch)?;
    let attributes = attributes(builder, rules, &parent, request);
    let is_osaka = spec.is_osaka_active_at_timestamp(request.timestamp);
    let base_fee = next_header(spec, &parent, &attributes).base_fee_per_gas.map_or(0, u128::from);
    let pooled = chain.pool.read().candidates(base_fee, BLOCK_TX_COUNT_MAX, attributes.gas_limit);
    let (candidates, sidecars): (Vec<_>, Vec<_>) =
        pooled.into_iter().filter_map(|(_, tx)| without_blobs(tx, is_osaka)).unzip();
    let state = BranchState::new(chain, branch)?;
    let mut count = candidates.len();
    let built = loop {
        let access = access_of(branch);
        let built =
            builder.build_payload(&parent, &attributes, &candidates[..count], access, &state)?;
        match built.included[..] {
            [_, _, ..] if entry_bytes(&built) > BLOCK_ENTRY_BYTES_MAX => {
                count = built.included[built.included.len() / 2];
            }
            _ => break built,
        }
    };
    let value = built.tips();
    let BuiltBlock {
        mut header,
        included,
        transactions,
        receipts,
        diff,
        requests,
        access_list,
        ..
    } = built;
    let diff = Arc::new(diff);
    let mut hash = B256::ZERO;
    chain.trie.root_after(branch, &diff, |root| {
        header.state_root = root;
        hash = header.hash_slow();
        hash
    })?;
    let envelopes = transactions.iter().map(|tx| tx.inner().clone()).collect();
    let withdrawals = request.withdrawals.clone().map(Withdrawals::new);
    let body = BlockBody { transactions: envelopes, ommers: Vec::new(), withdrawals };
    let payload = BuiltPayload {
        hash,
        block: Block { header: header.clone(), body },
        requests,
        blobs: included.iter().filter_map(|index| sidecars[*index].clone()).collect(),
        value,
        access_list: access_list.clone(),
    };
    let index = Arc::new(DiffIndex::new(&diff));
    let entry = PayloadEntry {
        header: header.clone(),
        transactions,
        withdrawals: request.withdrawals.clone(),
        receipts,
        diff: Arc::unwrap_or_clone(diff),
        access_list,
        ommers: Vec::new(),
    };
    let header = Sealed::new_unchecked(header, hash);
    Ok((Candidate { header, entry: Arc::new(entry), index }, payload))
}

/// Returns the attributes of the block that `request` asks for on `parent`.
fn attributes(
    builder: &BlockBuilder,
    rules: &PayloadRules,
    parent: &Header,
    request: &PayloadRequest,
) -> BlockAttributes {
    BlockAttributes {
        timestamp: request.timestamp,
        fee_recipient: request.fee_recipient,
        gas_limit: request
            .target_gas_limit
            .or_else(|| builder.chain.store.settings().at(parent.number + 1).gas_limit)
            .unwrap_or(parent.gas_limit),
        prev_randao: request.prev_randao,
        extra_data: b"blockraft".as_slice().into(),
        parent_beacon_block_root: request.parent_beacon_block_root,
        withdrawals: request.withdrawals.clone().unwrap_or_default(),
        slot_number: request.slot_number,
        gasless: rules.gasless(),
        base_fee: None,
        exact_gas_limit: false,
        difficulty: None,
    }
}

/// Estimates the size of a block's transactions and logs in its log entry, before compression.
fn entry_bytes(block: &BuiltBlock) -> usize {
    let transactions = block.transactions.iter().map(|tx| tx.encode_2718_len());
    let logs = block.receipts.iter().flat_map(|receipt| &receipt.logs);
    transactions.chain(logs.map(Encodable::length)).sum()
}

/// Splits a pooled transaction into its block form and its blob sidecar. Returns `None` if the
/// sidecar is missing or has the proof format of another hardfork.
fn without_blobs(
    tx: Transaction,
    is_osaka: bool,
) -> Option<(Transaction, Option<BlobTransactionSidecarVariant>)> {
    let TxEnvelope::Eip4844(signed) = tx.inner() else { return Some((tx, None)) };
    let TxEip4844Variant::TxEip4844WithSidecar(with_blobs) = signed.tx() else { return None };
    let sidecar = with_blobs.sidecar.clone();
    if sidecar.is_eip7594() != is_osaka {
        return None;
    }
    Some((without_sidecar(&tx), Some(sidecar)))
}
