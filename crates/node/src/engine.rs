//! The task behind the Engine API: it validates payloads, moves the head through the log, and
//! builds blocks, one call after the other.
//!
//! Payloads are executed on the node that the client talks to, and are replicated unchanged through
//! the log. Valid ones are kept in memory, as diffs over the committed head, until a forkchoice
//! update selects one. Other members execute a payload on demand.

mod branch;
mod build;
mod find;
mod followed;
mod head;
mod propose;
mod recovery;
mod terminal;
mod validate;

pub(crate) use followed::{FollowedBlock, Obstacle};

use self::{
    branch::{BranchState, tip_header},
    build::{Builds, id_of},
    propose::{Proposal, Proposer},
    terminal::TerminalBlock,
    validate::{PayloadRules, Verdict},
};
use crate::{
    chain::{BlockBuilder, Chain},
    error::NodeError,
    peers::Peers,
};
use alloy_consensus::{Block, Header, Sealed, TxEnvelope};
use alloy_eips::eip7928::BlockAccessList;
use alloy_primitives::{B256, Bytes};
use blockraft_api::{
    BuiltPayload, EngineCall, EngineError, PayloadId, PayloadStatus, PayloadStatusEnum,
};
use blockraft_primitives::{
    NamedPayload, StateError,
    limits::{ENGINE_BUILD_COUNT_MAX, ENGINE_BUILD_WAIT_MS, ENGINE_REORG_BLOCK_COUNT_MAX},
};
use blockraft_raft::Spawner;
use blockraft_replica::{Branch, InvalidPayload, Payloads};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{sync::mpsc, task::JoinError, time::Instant};

/// Maximum number of attempts when a concurrent head change invalidates a plan.
const PLAN_ATTEMPTS_MAX: usize = 5;

/// The task that serves Engine API calls, one at a time.
pub(crate) struct Engine {
    chain: Arc<Chain>,
    builder: Arc<BlockBuilder>,
    proposer: Proposer,
    terminal: TerminalBlock,
    payloads: Payloads,
    builds: Builds,
    /// Pending proposals that replicate locally built payloads to the other members.
    announced: BTreeMap<B256, Proposal>,
    /// The head that this member's consensus client requested last.
    client_head: B256,
    /// The last requested head that no member knew, so that it is logged only once.
    unknown_head: B256,
}

/// A block from outside the cluster that is to be validated.
#[derive(Clone, Copy)]
struct PayloadInput<'a> {
    hash: B256,
    block: &'a Block<TxEnvelope>,
    /// The block access list, from Amsterdam on.
    access_list: Option<&'a BlockAccessList>,
}

impl Engine {
    pub(crate) fn new(builder: Arc<BlockBuilder>, peers: &Peers, spawner: &Spawner) -> Self {
        let chain = builder.chain.clone();
        let proposer =
            Proposer { chain: chain.clone(), peers: peers.clone(), spawner: spawner.clone() };
        let terminal = chain.store.genesis().spec.terminal_total_difficulty();
        Self {
            terminal: TerminalBlock::new(terminal),
            chain,
            builder,
            proposer,
            payloads: Payloads::default(),
            builds: Builds::default(),
            announced: BTreeMap::new(),
            client_head: B256::ZERO,
            unknown_head: B256::ZERO,
        }
    }

    /// Serves calls until all senders are dropped. A call whose client has given up is skipped, and
    /// a response may have no receiver.
    pub(crate) async fn run(mut self, mut calls: mpsc::Receiver<EngineCall>) {
        while let Some(call) = calls.recv().await {
            match call {
                EngineCall::NewPayload { hash, block, access_list, reply } => {
                    if let Some((reply, deadline)) = reply.begin() {
                        let payload =
                            PayloadInput { hash, block: &block, access_list: access_list.as_ref() };
                        let _ = reply.send(self.new_payload(payload, deadline).await);
                    }
                }
                EngineCall::Forkchoice { state, build, reply } => {
                    if let Some((reply, deadline)) = reply.begin() {
                        let _ = reply.send(self.forkchoice(state, build, deadline).await);
                    }
                }
                EngineCall::GetPayload { id, reply } => {
                    if let Some((reply, deadline)) = reply.begin() {
                        let _ = reply.send(self.get_payload(id, deadline).await);
                    }
                }
            }
        }
    }

    /// Handles `engine_newPayload`. The payload is replicated while it is executed here. It is
    /// reported as valid only once a majority has it, so that any member can make it the head.
    async fn new_payload(
        &mut self,
        payload: PayloadInput<'_>,
        deadline: Instant,
    ) -> Result<PayloadStatus, EngineError> {
        let PayloadInput { hash, block, access_list } = payload;
        if self.committed(&hash)?.is_some() {
            return Ok(valid(hash));
        }
        if let Some(status) = self.known_invalid(hash, block.header.parent_hash) {
            return Ok(status);
        }
        let parent = block.header.parent_hash;
        let branch = match self.payloads.get(&hash) {
            Some(_) => None,
            None => match self.find(parent, deadline).await? {
                Some(branch) => Some(branch),
                None => {
                    let unknown = || PayloadStatus::from_status(PayloadStatusEnum::Syncing);
                    return Ok(self.known_invalid(hash, parent).unwrap_or_else(unknown));
                }
            },
        };
        let submitted = || named_payload(hash, block, access_list.map(alloy_rlp::encode));
        let proposal = self.announce(hash, submitted, deadline);
        let status = match branch {
            None => valid(hash),
            Some(branch) => {
                tokio::task::block_in_place(|| self.execute_on_branch(payload, branch))?
            }
        };
        if status.is_valid() {
            self.confirm(proposal, submitted, deadline).await?;
        }
        Ok(status)
    }

    /// Returns the `INVALID` status if the payload or its parent is already known to be invalid.
    fn known_invalid(&mut self, hash: B256, parent: B256) -> Option<PayloadStatus> {
        if let Some(known) = self.payloads.get_invalid(&hash) {
            return Some(invalid(known));
        }
        let known = self.payloads.get_invalid(&parent)?;
        let reason = format!("links to the rejected block {parent}: {}", known.reason);
        let latest_valid = known.latest_valid;
        Some(self.reject(hash, InvalidPayload { latest_valid, reason }))
    }

    /// Starts replicating a payload to the other members, unless they have it. The proposal runs to
    /// completion in the background.
    fn announce(
        &mut self,
        hash: B256,
        submitted: impl Fn() -> NamedPayload,
        deadline: Instant,
    ) -> Option<Proposal> {
        if self.chain.named.lock().get(&hash).is_some() {
            return None;
        }
        let pending = self.announced.remove(&hash);
        Some(pending.unwrap_or_else(|| self.proposer.announce(submitted(), deadline)))
    }

    /// Waits until a majority has a payload.
    async fn confirm(
        &self,
        proposal: Option<Proposal>,
        submitted: impl Fn() -> NamedPayload,
        deadline: Instant,
    ) -> Result<(), EngineError> {
        let Some(proposal) = proposal else { return Ok(()) };
        let committed = proposal.await.unwrap_or_else(|error| Err(task_ended(&error)));
        // A proposal that started when the payload was built may have timed out by now.
        if committed.is_err() && Instant::now() < deadline {
            let retried = self.proposer.announce(submitted(), deadline).await;
            retried.unwrap_or_else(|error| Err(task_ended(&error)))?;
            return Ok(());
        }
        committed.map(drop)
    }

    /// Validates and executes a payload at the tip of a branch. Blocks the calling thread.
    fn execute_on_branch(
        &mut self,
        payload: PayloadInput<'_>,
        mut branch: Branch,
    ) -> Result<PayloadStatus, EngineError> {
        let PayloadInput { hash, block, .. } = payload;
        let parent = block.header.parent_hash;
        let number = block.header.number;
        for _ in 0..PLAN_ATTEMPTS_MAX {
            let unwind_count = self.chain.store.unwind_count();
            let head = self.chain.store.head();
            let depth = head.number.saturating_sub(branch.ancestor.0);
            if depth > ENGINE_REORG_BLOCK_COUNT_MAX {
                return Ok(PayloadStatus::from_status(PayloadStatusEnum::Accepted));
            }
            let result = match tip_header(&self.chain, &branch) {
                Ok(header) if branch.payloads.is_empty() && !self.admits(&header)? => {
                    return Ok(not_terminal(&header));
                }
                Ok(header) => {
                    let rules = PayloadRules::new(&self.builder);
                    validate::validate(&self.builder, &rules, &branch, &header, payload, None)
                        .map(|verdict| (header, verdict))
                }
                Err(error) => Err(error),
            };
            match result {
                Ok((_, Verdict::Valid(candidate))) => {
                    self.payloads.insert(*candidate);
                    return Ok(valid(hash));
                }
                Ok((header, Verdict::Invalid(error))) => {
                    let reason = error.to_string();
                    tracing::warn!(
                        number, %hash, %reason,
                        "rejected an invalid payload from the consensus client"
                    );
                    self.chain.bad_blocks.insert(block.clone());
                    // If the parent is a proof-of-work block, the latest valid hash is reported as
                    // zero.
                    let latest_valid =
                        if header.difficulty.is_zero() { parent } else { B256::ZERO };
                    return Ok(self.reject(hash, InvalidPayload { latest_valid, reason }));
                }
                Err(NodeError::State(StateError::Pruned { .. })) => {
                    return Ok(PayloadStatus::from_status(PayloadStatusEnum::Accepted));
                }
                // The client of another member has moved the head since the branch was found, and
                // may have moved it back.
                Err(_)
                    if self.chain.store.unwind_count() != unwind_count
                        || self.chain.store.head().hash() != head.hash()
                        || self.committed(&branch.ancestor.1)?.is_none() =>
                {
                    match self.branch(parent)? {
                        Some(current_branch) => branch = current_branch,
                        None => return Ok(PayloadStatus::from_status(PayloadStatusEnum::Syncing)),
                    }
                }
                Err(error) => return Err(internal(error)),
            }
        }
        Err(head_moving_error())
    }

    fn reject(&mut self, hash: B256, known: InvalidPayload) -> PayloadStatus {
        let status = invalid(&known);
        self.payloads.reject(hash, known);
        status
    }

    /// Handles `engine_getPayload`. The block is built on the first request and then cached, so it
    /// can include every transaction admitted until then. The build may have been requested at
    /// another member.
    async fn get_payload(
        &mut self,
        id: PayloadId,
        deadline: Instant,
    ) -> Result<Arc<BuiltPayload>, EngineError> {
        if !self.adopt_build(id) {
            let catch_up_deadline = Instant::now() + Duration::from_millis(ENGINE_BUILD_WAIT_MS);
            self.proposer.catch_up(catch_up_deadline).await?;
            self.adopt_build(id);
        }
        let (parent, request) = match self.builds.get(id) {
            None => return Err(EngineError::UnknownPayload),
            Some(build::Build { built: Some(built), .. }) => return Ok(built.clone()),
            Some(build::Build { parent, request, .. }) => (*parent, request.clone()),
        };
        let (candidate, built) = loop {
            let unwind_count = self.chain.store.unwind_count();
            let branch = self.find(parent, deadline).await?.ok_or(EngineError::UnknownPayload)?;
            let rules = PayloadRules::new(&self.builder);
            let building = || build::build(&self.builder, &rules, &branch, &request);
            match tokio::task::block_in_place(building) {
                // Another member's client has moved the head meanwhile, so the parent is now on a
                // branch.
                Err(_)
                    if self.chain.store.unwind_count() != unwind_count
                        && Instant::now() < deadline => {}
                built => break built.map_err(internal)?,
            }
        };
        let built = Arc::new(built);
        self.payloads.insert(candidate);
        self.builds.finish(id, built.clone());
        // The client will submit this payload next, so start replicating it now.
        let submitted = || named_payload(built.hash, &built.block, built.access_list.clone());
        if let Some(proposal) = self.announce(built.hash, submitted, deadline) {
            if self.announced.len() >= ENGINE_BUILD_COUNT_MAX {
                self.announced.pop_first();
            }
            self.announced.insert(built.hash, proposal);
        }
        Ok(built)
    }

    /// Adopts a build request that was made at another member. Returns whether this member now
    /// knows the build.
    fn adopt_build(&mut self, id: PayloadId) -> bool {
        if self.builds.get(id).is_some() {
            return true;
        }
        let known = self.chain.named.lock().builds().find(|build| id_of(build) == id).cloned();
        known.map(|build| self.builds.begin(build)).is_some()
    }

    fn admits(&mut self, header: &Sealed<Header>) -> Result<bool, EngineError> {
        let terminal = &mut self.terminal;
        let store = &self.chain.store;
        // This may block: the first call reads the chain up to the terminal proof-of-work block.
        tokio::task::block_in_place(|| terminal.admits(store, header)).map_err(internal)
    }

    fn branch(&self, tip: B256) -> Result<Option<Branch>, EngineError> {
        self.payloads.branch(tip, |hash| self.committed(hash))
    }

    /// Returns the number of the canonical block with this hash. An unwind lowers the head before
    /// it removes the blocks, so those above the head do not count.
    fn committed(&self, hash: &B256) -> Result<Option<u64>, EngineError> {
        let number = self.chain.store.number_of(hash).map_err(|error| internal(error.into()))?;
        Ok(number.filter(|number| *number <= self.chain.store.head().number))
    }
}

fn valid(hash: B256) -> PayloadStatus {
    PayloadStatus::new(PayloadStatusEnum::Valid, Some(hash))
}

fn invalid(known: &InvalidPayload) -> PayloadStatus {
    let status = PayloadStatusEnum::Invalid { validation_error: known.reason.clone() };
    PayloadStatus::new(status, Some(known.latest_valid))
}

/// Returns the status that the Paris specification prescribes for a proof-of-work block that is not
/// the terminal one.
fn not_terminal(header: &Header) -> PayloadStatus {
    let number = header.number;
    let reason =
        format!("block {number} is not the one that reached the terminal total difficulty");
    invalid(&InvalidPayload { latest_valid: B256::ZERO, reason })
}

fn named_payload(
    hash: B256,
    block: &Block<TxEnvelope>,
    access_list: Option<impl Into<Bytes>>,
) -> NamedPayload {
    NamedPayload {
        hash,
        parent: block.header.parent_hash,
        number: block.header.number,
        block: alloy_rlp::encode(block).into(),
        access_list: access_list.map(Into::into),
    }
}

fn head_moving_error() -> EngineError {
    EngineError::Unavailable("the head moved again and again".to_owned())
}

fn task_ended(error: &JoinError) -> EngineError {
    EngineError::Internal(format!("a payload did not reach the other members: {error}"))
}

fn internal(error: NodeError) -> EngineError {
    tracing::error!(%error, "an Engine API request failed with an internal error");
    EngineError::Internal(error.to_string())
}
