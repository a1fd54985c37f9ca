//! Runs a member's block producer: gives it the simulated time, and performs its actions on the
//! simulated Raft and network.

use super::{NodeEventContext, SimulatedNode, SimulatedNodeEvent, SimulatedPeerPacket};
use crate::{
    SIMULATION_START_UNIX_MS, invariants::SimulationObservation, simulated_chain::BlockCorruption,
};
use blockraft_primitives::{ClusterVersion, MonotonicMillis, NodeId, Transaction};
use blockraft_replica::{
    BlockBuildId, BlockBuildRequest, BlockProducerAction, BlockProducerInput, ChainView,
    ClockReading, PeerRequest, PeerResponse, TxBatchAdmissionResponse, precheck_transactions,
};
use blockraft_txpool::TxBatchRefusal;

/// The submitter of a transaction batch, this node or a peer, that waits for the leader's admission
/// results.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TxBatchOrigin {
    Local { attempt: u64 },
    Peer { node: NodeId, attempt: u64 },
}

impl SimulatedNode {
    /// Returns the member's monotonic and wall clocks at the simulation time `now`.
    pub(crate) fn clock_reading(&self, now: u64) -> ClockReading {
        let unix_ms =
            (SIMULATION_START_UNIX_MS + now).saturating_add_signed(self.clock.timestamp_offset_ms);
        ClockReading { monotonic: MonotonicMillis(now - self.started_at), unix_ms }
    }

    pub(crate) fn step_producer(
        &mut self,
        input: BlockProducerInput<TxBatchOrigin>,
        ctx: &mut NodeEventContext<'_>,
    ) {
        for action in self.producer.step(&self.chain, self.clock_reading(ctx.now), input) {
            self.perform_producer_action(action, ctx);
        }
    }

    pub(crate) fn on_peer_submission(
        &mut self,
        node: NodeId,
        attempt: u64,
        request: &[u8],
        ctx: &mut NodeEventContext<'_>,
    ) {
        match PeerRequest::decode(request) {
            Ok(PeerRequest::SubmitTransactions(batch)) => {
                self.on_submission(batch.transactions, TxBatchOrigin::Peer { node, attempt }, ctx);
            }
            other => {
                ctx.observer.record_violation("wire", format!("a submission arrived as {other:?}"))
            }
        }
    }

    pub(crate) fn on_submission(
        &mut self,
        transactions: Vec<Transaction>,
        submitter: TxBatchOrigin,
        ctx: &mut NodeEventContext<'_>,
    ) {
        match precheck_transactions(&self.chain, transactions) {
            Ok(batch) => {
                let last_log_index = self.raft.last_index();
                self.step_producer(
                    BlockProducerInput::BatchSubmitted { client: submitter, batch, last_log_index },
                    ctx,
                );
            }
            Err(_) => self.respond_to_gateway(submitter, Err(TxBatchRefusal::StateRead), ctx),
        }
    }

    fn perform_producer_action(
        &mut self,
        action: BlockProducerAction<TxBatchOrigin>,
        ctx: &mut NodeEventContext<'_>,
    ) {
        match action {
            BlockProducerAction::AwaitBarrier { term } => self.start_barrier(term, ctx),
            BlockProducerAction::ProposeEntry { id, bytes, entry } => {
                self.propose(bytes, id, ctx);
                self.propose_development_command(&entry, ctx);
            }
            BlockProducerAction::BuildBlock(build, request) => {
                ctx.observer.pipelined_block_count +=
                    u64::from(!request.unapplied_blocks.is_empty());
                ctx.schedule(0..=15, SimulatedNodeEvent::BuildBlock { build, order: request });
            }
            // The simulated trie holds only applied blocks.
            BlockProducerAction::DiscardBlock(_) => {}
            BlockProducerAction::Respond(submitter, verdicts) => {
                self.send_verdicts(submitter, verdicts, ctx)
            }
            BlockProducerAction::Refuse(submitter, refusal) => {
                self.respond_to_gateway(submitter, Err(refusal), ctx)
            }
            BlockProducerAction::SetTimer(at) => {
                self.producer_timer_at = Some(at);
                let delay = (self.started_at + at.0).saturating_sub(ctx.now);
                ctx.schedule_after(delay, SimulatedNodeEvent::ProducerTimer(at));
            }
            BlockProducerAction::StepDown { term } => {
                ctx.trace(self.id, format!("steps down from {term}"));
                self.raft.transfer_leadership(&self.leadership_successors());
            }
        }
    }

    pub(crate) fn respond_to_gateway(
        &mut self,
        submitter: TxBatchOrigin,
        verdicts: TxBatchAdmissionResponse,
        ctx: &mut NodeEventContext<'_>,
    ) {
        match submitter {
            TxBatchOrigin::Local { attempt } => self.finish_forward_attempt(attempt, verdicts, ctx),
            TxBatchOrigin::Peer { node, attempt } => {
                let response =
                    verdicts.map_or_else(PeerResponse::Refused, PeerResponse::AdmissionVerdicts);
                let packet =
                    SimulatedPeerPacket::SubmitResponse { attempt, response: response.encode() };
                ctx.send(node, packet);
            }
        }
    }

    pub(crate) fn build_block(
        &mut self,
        build: BlockBuildId,
        request: &BlockBuildRequest,
        ctx: &mut NodeEventContext<'_>,
    ) {
        let corruption = self.random_corruption(request, ctx);
        let proposal = self.chain.build_block(request, corruption);
        if request.instant_mining_batch.is_some()
            && let Ok(proposal) = &proposal
        {
            ctx.observer.instant_block_hashes.insert(proposal.block.header.hash());
        }
        match &proposal {
            Ok(proposal) if corruption.is_some() => {
                ctx.observer.observe(&SimulationObservation::BlockCorrupted {
                    hash: proposal.block.header.hash(),
                });
            }
            Ok(_) => {}
            // A batch that forms no block is admitted instead.
            Err(_) if request.instant_mining_batch.is_some() => {
                ctx.observer.instant_block_counts.failed += 1
            }
            Err(error) => {
                ctx.trace(self.id, format!("build failed: {error}"));
                let command_index = self.chain.development_state().last_change_log_index;
                let height = self.chain.head().number;
                ctx.observer.observe(&SimulationObservation::BuildFailed {
                    term: build.term,
                    command_index,
                    height,
                });
            }
        }
        let mut proposal = proposal.ok();
        if let Some(serial) = proposal.take_if(|_| corruption.is_none()) {
            let Some(local_proposal) = self.distribute_block(build, request, serial, ctx) else {
                return;
            };
            proposal = Some(local_proposal);
        }
        // The pool changes while a slow block is executed.
        let delay_ms_max =
            if ctx.is_injecting_faults && ctx.rng.chance_permille(50) { 600 } else { 10 };
        ctx.notify_producer(0..=delay_ms_max, BlockProducerInput::BuildFinished(build, proposal));
    }

    /// Occasionally returns a corruption of the next block that every member can detect.
    fn random_corruption(
        &self,
        request: &BlockBuildRequest,
        ctx: &mut NodeEventContext<'_>,
    ) -> Option<BlockCorruption> {
        let settings = self.chain.settings();
        let checks_headers = settings.cluster_version() >= ClusterVersion::V2
            && !settings.logged_kind().is_development;
        // Instant blocks are rarer, so they are corrupted more often.
        let permille = if request.instant_mining_batch.is_some() { 120 } else { 70 };
        (ctx.is_injecting_faults && ctx.rng.chance_permille(permille)).then(|| {
            if checks_headers && ctx.rng.chance_permille(500) {
                BlockCorruption::GasLimit
            } else {
                BlockCorruption::StateRoot
            }
        })
    }
}
