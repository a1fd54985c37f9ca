//! Applies a consensus client's forkchoice update, moving the head in one log entry.

use super::{
    Engine, branch::tip_header, head_moving_error, internal, invalid, not_terminal, valid,
};
use crate::error::NodeError;
use alloy_consensus::{Header, Sealed};
use alloy_primitives::B256;
use blockraft_api::{EngineError, ForkchoiceState, ForkchoiceUpdated, PayloadStatusEnum};
use blockraft_primitives::{
    Finality, LogEntry, NewHeadEntry, PayloadBuild, PayloadRequest,
    limits::{BLOCK_ENTRY_BYTES_MAX, ENGINE_REORG_BLOCK_COUNT_MAX},
};
use blockraft_replica::{Branch, HeadGoal, HeadPlan, ReplicaError, plan_head};
use tokio::time::Instant;

/// A change of the head, the finality or the requested payload build that is to be proposed.
struct HeadMove {
    /// Hash of the new head: the tip of the branch, or the current head if that does not move.
    goal: B256,
    branch: Branch,
    finality: Finality,
    build: Option<PayloadBuild>,
}

impl Engine {
    /// Handles `engine_forkchoiceUpdated`.
    pub(super) async fn forkchoice(
        &mut self,
        state: ForkchoiceState,
        request: Option<Box<PayloadRequest>>,
        deadline: Instant,
    ) -> Result<ForkchoiceUpdated, EngineError> {
        let head = state.head_block_hash;
        if head.is_zero() {
            let reason = "no block has the hash zero".to_owned();
            let status = PayloadStatusEnum::Invalid { validation_error: reason };
            return Ok(ForkchoiceUpdated::from_status(status));
        }
        if self.payloads.get_invalid(&head).is_none() && self.find(head, deadline).await?.is_none()
        {
            self.report_unknown(head);
        }
        if let Some(known) = self.payloads.get_invalid(&head) {
            return Ok(ForkchoiceUpdated::new(invalid(known)));
        }
        if let Some(number) = self.committed(&head)?
            && let Some(header) = self.chain.store.header(number).map_err(|e| internal(e.into()))?
            && !self.admits(&header)?
        {
            return Ok(ForkchoiceUpdated::new(not_terminal(&header)));
        }
        let updated = ForkchoiceUpdated::new(valid(head));
        for _ in 0..super::PLAN_ATTEMPTS_MAX {
            let branch = match self.plan(&state)? {
                HeadPlan::Unknown => {
                    return Ok(ForkchoiceUpdated::from_status(PayloadStatusEnum::Syncing));
                }
                HeadPlan::Behind => return Ok(updated),
                HeadPlan::TooDeep { depth } => {
                    let problem = format!(
                        "{depth} blocks would be taken back, at most {ENGINE_REORG_BLOCK_COUNT_MAX} are"
                    );
                    return Err(EngineError::TooDeepReorg(problem));
                }
                HeadPlan::Inconsistent { which, hash } => {
                    let problem = format!("{which} block {hash} is not on the head's branch");
                    return Err(EngineError::InvalidForkchoice(problem));
                }
                HeadPlan::Move(branch) => branch,
            };
            let to = branch.ancestor.0;
            let oldest = self.chain.store.oldest_state();
            if to < oldest {
                let problem = format!("block {to} is below the history, which begins at {oldest}");
                return Err(EngineError::TooDeepReorg(problem));
            }
            let parent = match tip_header(&self.chain, &branch) {
                Ok(header) => header,
                Err(NodeError::Replica(ReplicaError::HeadMoved { .. })) => continue,
                Err(error) => return Err(internal(error)),
            };
            let is_valid = |request: &&PayloadRequest| request.timestamp > parent.timestamp;
            let build = request.as_deref().filter(is_valid).cloned();
            let build = build.map(|request| PayloadBuild { parent: head, request });
            let current_head = self.chain.store.head();
            let (target, finality) =
                if self.is_behind(&branch, &parent, build.as_ref(), &current_head)? {
                    (current_head.hash(), self.later_finality(&state)?)
                } else {
                    (head, self.finality(&branch, &state)?)
                };
            let change = HeadMove { goal: target, branch, finality, build: build.clone() };
            self.carry_out(change, &current_head, deadline).await?;
            let current_head = self.chain.store.head();
            if current_head.hash() == target {
                self.payloads.prune(current_head.number);
                self.client_head = head;
                return match (build, request) {
                    (Some(build), _) => Ok(updated.with_payload_id(self.builds.begin(build))),
                    (None, Some(request)) => Err(timestamp_error(&request, &parent)),
                    (None, None) => Ok(updated),
                };
            }
        }
        Err(head_moving_error())
    }

    /// Makes the tip of a validated branch the head, and sets the safe and finalized blocks.
    pub(crate) async fn move_head(
        &self,
        branch: Branch,
        finality: Finality,
        deadline: Instant,
    ) -> Result<(), EngineError> {
        let target = branch.payloads.last().map_or(branch.ancestor.1, |tip| tip.header.hash());
        let head = self.chain.store.head();
        if branch.payloads.is_empty() && target != head.hash() {
            return Err(head_moving_error());
        }
        self.carry_out(HeadMove { goal: target, branch, finality, build: None }, &head, deadline)
            .await?;
        if self.chain.store.head().hash() == target { Ok(()) } else { Err(head_moving_error()) }
    }

    /// Reports an unknown head only once, because clients send it repeatedly.
    fn report_unknown(&mut self, head: B256) {
        if self.payloads.get_invalid(&head).is_some() || self.unknown_head == head {
            return;
        }
        self.unknown_head = head;
        tracing::warn!(
            %head,
            "the consensus client selected a head that no member has; the cluster does not sync from peers, so it is \
             waiting for the client to send that block and its ancestors with engine_newPayload"
        );
    }

    fn plan(&self, state: &ForkchoiceState) -> Result<HeadPlan, EngineError> {
        let finality = *self.chain.finality.borrow();
        let target = HeadGoal {
            head: state.head_block_hash,
            safe: state.safe_block_hash,
            finalized: state.finalized_block_hash,
            head_now: self.chain.store.head().number,
            finalized_now: self.committed(&finality.finalized)?.unwrap_or(0),
        };
        plan_head(&self.payloads, &target, |hash| self.committed(hash))
    }

    /// Returns whether this member's consensus client lags behind the `head` set by another
    /// member's client: it requests a lower and older `tip`, is not in a later slot, and has chosen
    /// none of the blocks that would be unwound.
    fn is_behind(
        &self,
        branch: &Branch,
        tip: &Header,
        build: Option<&PayloadBuild>,
        head: &Header,
    ) -> Result<bool, EngineError> {
        let time = build.map_or(tip.timestamp, |build| build.request.timestamp);
        if tip.number >= head.number || time > head.timestamp || self.proposer.is_alone() {
            return Ok(false);
        }
        Ok(self
            .committed(&self.client_head)?
            .is_none_or(|requested| requested <= branch.ancestor.0))
    }

    /// Returns the safe and finalized blocks after a call from a lagging client. Neither moves
    /// backwards or off the chain.
    fn later_finality(&self, state: &ForkchoiceState) -> Result<Finality, EngineError> {
        let known = *self.chain.finality.borrow();
        let later = |requested: B256, known: B256| -> Result<B256, EngineError> {
            Ok(if self.committed(&requested)? > self.committed(&known)? {
                requested
            } else {
                known
            })
        };
        Ok(Finality {
            safe: later(state.safe_block_hash, known.safe)?,
            finalized: later(state.finalized_block_hash, known.finalized)?,
        })
    }

    /// Returns the new safe and finalized blocks. Finality never moves backwards, and a zero hash
    /// keeps the current value.
    fn finality(&self, branch: &Branch, state: &ForkchoiceState) -> Result<Finality, EngineError> {
        let known = *self.chain.finality.borrow();
        let height = |hash: &B256| match branch.payloads.iter().find(|p| p.header.hash() == *hash) {
            Some(payload) => Ok(Some(payload.header.number)),
            None => self.committed(hash),
        };
        let safe = state.safe_block_hash;
        let finalized = state.finalized_block_hash;
        if !finalized.is_zero() && height(&finalized)? < height(&known.finalized)? {
            return Ok(known);
        }
        let or_known =
            |requested: B256, known: B256| if requested.is_zero() { known } else { requested };
        Ok(Finality {
            safe: or_known(safe, known.safe),
            finalized: or_known(finalized, known.finalized),
        })
    }

    /// Proposes the entries that move the current `head` to the target. Entries that no longer fit
    /// the chain are skipped when applied, so the caller must check the resulting head.
    async fn carry_out(
        &self,
        change: HeadMove,
        head: &Sealed<Header>,
        deadline: Instant,
    ) -> Result<(), EngineError> {
        let HeadMove { goal: target, branch, finality, build } = change;
        let is_new =
            |build: &PayloadBuild| self.chain.named.lock().builds().all(|known| known != build);
        let build = build.filter(is_new);
        let known_finality = *self.chain.finality.borrow();
        if target == head.hash() && finality == known_finality && build.is_none() {
            return Ok(());
        }
        let moves_head = target != head.hash();
        let current_head = (head.number, head.hash());
        let (mut ancestor, mut rest) = if moves_head {
            (branch.ancestor, &branch.payloads[..])
        } else {
            (current_head, &[][..])
        };
        if ancestor.0 < head.number {
            self.proposer.check_unwind(ancestor.0, deadline).await?;
        }
        let mut from = head.hash();
        loop {
            // All payloads go into one entry, unless it would be too large.
            let mut count = rest.len();
            let entry = loop {
                let is_last = count == rest.len();
                let entry = LogEntry::NewHead(Box::new(NewHeadEntry {
                    from,
                    number: ancestor.0,
                    ancestor: ancestor.1,
                    payloads: rest[..count].iter().map(|payload| payload.entry.clone()).collect(),
                    finality: if is_last { finality } else { known_finality },
                    build: build.clone().filter(|_| is_last),
                }));
                let bytes = entry.encode();
                if bytes.len() <= BLOCK_ENTRY_BYTES_MAX || count <= 1 {
                    break bytes;
                }
                count /= 2;
            };
            let (included, remaining) = rest.split_at(count);
            if let Some(last) = included.last() {
                ancestor = (last.header.number, last.header.hash());
            }
            self.proposer.propose(entry, ancestor.1, deadline).await?;
            if remaining.is_empty() {
                return Ok(());
            }
            from = ancestor.1;
            rest = remaining;
        }
    }
}

fn timestamp_error(request: &PayloadRequest, parent: &Header) -> EngineError {
    EngineError::InvalidAttributes(format!(
        "timestamp {} is not above the head's {}",
        request.timestamp, parent.timestamp
    ))
}
