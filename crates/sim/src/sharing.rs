//! Distributed execution: runs a leader's [`JobTracker`] and the other members' [`UnitGuard`] on
//! the simulated network.
//!
//! When a job closes, the block is built from the outcomes that were stored, and must equal the
//! block of the serial executor.

use crate::{
    Mutant,
    chain::{Chain, Failure},
    node::{Context, Effect, Node, NodeEvent, Packet},
};
use alloy_consensus::{Header, Sealed};
use alloy_primitives::B256;
use blockraft_execution::{
    BlockAttributes, BlockInput, BuildInput, ExecutionOptions, Outcome, build, decode_outcomes,
    encode_outcomes, execute_legacy_share, execute_share, next_header,
};
use blockraft_primitives::{MemoryState, NodeId, Settings, Transaction};
use blockraft_replica::{
    BuildId, BuildOrder, ChainView, Input, LocalOptions, Origin, Proposal, UnappliedBlock,
    block_attributes, state_after,
};
use blockraft_scheduler::{
    BlockFeedback, BlockSource, BlockWork, Distribution, ExecutorPosition, JobCommand, JobEvent,
    JobId, JobTracker, Micros, PoolBlock, Unit, UnitAnswer, UnitDecision, UnitGuard, UnitRefusal,
    UnitRefusalReply, UnitWork,
};
use std::{collections::BTreeMap, sync::Arc};

/// How long a work unit waits for its parent block to be applied.
pub(crate) const PARENT_WAIT_MS: u64 = 200;

/// A simulated node's state in distributed execution, both as a leader and as an executor.
#[derive(Debug)]
pub(crate) struct Sharing {
    pub(crate) distribution: Distribution,
    tracker: JobTracker,
    guard: UnitGuard,
    job: Option<Job>,
    wake_at: Option<Micros>,
}

/// A block whose transactions several members are executing.
#[derive(Debug)]
struct Job {
    id: JobId,
    build: BuildId,
    inputs: Inputs,
    /// The result of the serial executor.
    serial: Proposal,
    /// The outcomes of each share, by their index in the block.
    outcomes: BTreeMap<u32, Vec<(usize, Outcome)>>,
}

/// The settings, the state and the transactions from which a block is executed.
#[derive(Debug)]
struct Inputs {
    settings: Arc<Settings>,
    state: Arc<MemoryState>,
    unapplied: Vec<Arc<UnappliedBlock>>,
    parent: Sealed<Header>,
    attributes: BlockAttributes,
    transactions: Vec<Transaction>,
}

impl Sharing {
    pub(crate) fn new(id: NodeId, distribution: Distribution) -> Self {
        let tracker = JobTracker::new(id, B256::ZERO, 1, distribution);
        Self { distribution, tracker, guard: UnitGuard::default(), job: None, wake_at: None }
    }
}

impl Inputs {
    fn execute(&self, job: JobId, indices: &[usize]) -> Vec<(usize, Outcome)> {
        let spec = self.settings.spec();
        let transactions = &self.transactions[..];
        let header = &next_header(spec, &self.parent, &self.attributes);
        let input = BlockInput { spec, header, transactions, ommers: &[], withdrawals: &[] };
        let state = state_after(self.state.clone(), &self.unapplied);
        let execute = if job.has_legacy_outcomes() { execute_legacy_share } else { execute_share };
        execute(&input, &state, indices, ExecutionOptions::threads(1))
            .expect("the state is in memory")
    }
}

impl Node {
    /// Offers a block to the job tracker for distributed execution. Returns the proposal if the
    /// block is executed only locally.
    pub(crate) fn share(
        &mut self,
        build: BuildId,
        request: &BuildOrder,
        serial: Proposal,
        ctx: &mut Context<'_>,
    ) -> Option<Proposal> {
        if self.sharing.distribution == Distribution::Off || request.batch.is_some() {
            return Some(serial);
        }
        let plan = self.chain.plan(request).expect("the block was just built");
        if plan.has_overrides() {
            return Some(serial);
        }
        let BuildInput { parent, attributes, candidates, .. } = plan.input();
        let source = BlockSource::Pool(PoolBlock {
            term: request.origin.term,
            timestamp: attributes.timestamp,
            fee_recipient: attributes.fee_recipient,
            gas_limit: attributes.gas_limit,
            pool_index: plan.pool_index,
            ids: plan.ids().to_vec(),
        });
        let work = BlockWork {
            height: parent.number + 1,
            parent: parent.hash(),
            version: self.chain.settings().version(),
            source,
            transactions: candidates.to_vec(),
        };
        let inputs = Inputs {
            settings: self.chain.settings(),
            state: self.chain.ledger.state.clone(),
            unapplied: plan.unapplied.to_vec(),
            parent: parent.clone(),
            attributes: attributes.clone(),
            transactions: candidates.to_vec(),
        };
        self.close_job(ctx);
        let commands = self.sharing.tracker.begin(Micros(1000 * ctx.now), work);
        let mut local_proposal = None;
        match commands.iter().find(|command| matches!(command, JobCommand::RunOwn { .. })) {
            Some(&JobCommand::RunOwn { job: id, .. }) => {
                self.sharing.job =
                    Some(Job { id, build, inputs, serial, outcomes: BTreeMap::new() });
            }
            _ => local_proposal = Some(serial),
        }
        commands.into_iter().for_each(|command| self.carry_out_job(command, ctx));
        local_proposal
    }

    /// Reports the role, the voters and the head to the job tracker.
    pub(crate) fn update_tracker(&mut self, ctx: &mut Context<'_>) {
        if self.sharing.distribution != Distribution::Off {
            let members = self.raft.members();
            let leading = self.raft.is_leader().then(|| self.raft.term());
            let others = members
                .all()
                .into_iter()
                .filter(|id| *id != self.id && members.is_voter(*id))
                .collect();
            self.on_job_event(JobEvent::Role { leading, others }, ctx);
            self.on_job_event(JobEvent::Applied { height: self.chain.ledger.head().number }, ctx);
        }
    }

    pub(crate) fn on_job_event(&mut self, event: JobEvent, ctx: &mut Context<'_>) {
        if event == JobEvent::Timer && self.chain.config.mutant == Some(Mutant::LateUnitsAwaited) {
            return;
        }
        let now = Micros(1000 * ctx.now);
        if event != JobEvent::Timer || self.sharing.wake_at.take_if(|at| *at <= now).is_some() {
            for command in self.sharing.tracker.step(now, event) {
                self.carry_out_job(command, ctx);
            }
        }
    }

    fn carry_out_job(&mut self, command: JobCommand, ctx: &mut Context<'_>) {
        match (command, &mut self.sharing.job) {
            (JobCommand::Send { to, unit }, _) => {
                // Sometimes the connection breaks. Otherwise only the tracker's deadlines notice a
                // lost work unit.
                if ctx.faulty && ctx.rng.chance(300) {
                    ctx.schedule(20..=300, NodeEvent::Job(JobEvent::Lost { to, unit: unit.id }));
                }
                ctx.out.push(Effect::Send { to, packet: Packet::Unit(Box::new(unit)) });
            }
            (JobCommand::RunOwn { job, share, part }, Some(open_job)) if open_job.id == job => {
                open_job.outcomes.insert(share, open_job.inputs.execute(open_job.id, &part));
                ctx.schedule(0..=3, NodeEvent::Job(JobEvent::OwnDone { job, share, took_us: 500 }));
            }
            (JobCommand::Keep { job, share, part, result }, Some(open_job))
                if open_job.id == job =>
            {
                let outcomes = decode_outcomes(&result).expect("a member has encoded them");
                ctx.observer.remote_outcomes += outcomes.len() as u64;
                open_job.outcomes.insert(
                    share,
                    outcomes.into_iter().map(|(offset, outcome)| (part[offset], outcome)).collect(),
                );
            }
            (JobCommand::Wake { at }, _) => {
                self.sharing.wake_at = Some(at);
                let delay = at.0.div_ceil(1000).saturating_sub(ctx.now);
                ctx.schedule(delay..=delay, NodeEvent::Job(JobEvent::Timer));
            }
            (JobCommand::Close { job }, Some(open_job)) if open_job.id == job => {
                self.close_job(ctx)
            }
            (JobCommand::Close { .. } | JobCommand::RunAlone { .. }, _) => {}
            // No simulated member computes wrongly, so results never differ.
            (command, _) => {
                ctx.observer.fail("distributed_equals_serial", format!("unexpected {command:?}"))
            }
        }
    }

    fn close_job(&mut self, ctx: &mut Context<'_>) {
        let Some(mut job) = self.sharing.job.take() else { return };
        if let Err(problem) = self.commit_outcomes(&mut job) {
            ctx.observer.fail("distributed_equals_serial", problem.to_string());
        }
        ctx.schedule(0..=3, NodeEvent::Producer(Input::Built(job.build, Some(job.serial))));
    }

    /// Builds the block from the job's outcomes, and compares it with the serial one.
    fn commit_outcomes(&mut self, job: &mut Job) -> Result<(), Failure> {
        let Inputs { settings, state, unapplied, parent, attributes, transactions } = &job.inputs;
        let input =
            BuildInput { spec: settings.spec(), parent, attributes, candidates: transactions };
        let remote_outcomes = std::mem::take(&mut job.outcomes).into_values().flatten().collect();
        let options = ExecutionOptions {
            remote_outcomes,
            record_writes: true,
            ..ExecutionOptions::threads(1)
        };
        let result = build(&input, &state_after(state.clone(), unapplied), options)?;
        let feedback = BlockFeedback { writes: result.writes, ..BlockFeedback::default() };
        self.sharing.tracker.learn(transactions, &feedback);
        let built = result.block;
        let serial = &job.serial.content;
        let header = Header { state_root: serial.header.state_root, ..built.header };
        if header == serial.header && built.diff == *serial.diff {
            Ok(())
        } else {
            Err(format!("block {} differs from its serial execution", header.number).into())
        }
    }

    /// Executes another member's work unit, or waits for its parent block until `deadline`.
    pub(crate) fn on_unit(&mut self, unit: Box<Unit>, deadline: u64, ctx: &mut Context<'_>) {
        let head = self.chain.ledger.head();
        let position = ExecutorPosition {
            cluster: B256::ZERO,
            term: self.raft.term(),
            leader: self.raft.leader(),
            height: head.number,
            head: head.hash(),
            applied: self.chain.index(),
        };
        let result = match self.sharing.guard.check(&unit, &position) {
            UnitDecision::Run => run_unit(&self.chain, &unit),
            UnitDecision::Wait if ctx.now < deadline => {
                return ctx.schedule(5..=15, NodeEvent::Unit { unit, until: deadline });
            }
            UnitDecision::Wait => Err(position.lag_refusal()),
            UnitDecision::Refuse(refusal) => Err(refusal),
        };
        let echo = unit.id;
        let executor = self.id;
        let event = match result {
            Ok(result) => JobEvent::Answered(UnitAnswer {
                echo,
                executor,
                run_us: 500,
                result: result.into(),
            }),
            Err(refusal) => JobEvent::Refused(UnitRefusalReply { echo, executor, refusal }),
        };
        ctx.out.push(Effect::Send {
            to: echo.fence.leader,
            packet: Packet::UnitResult(Box::new(event)),
        });
    }
}

/// Executes a work unit on the head, and returns the encoded outcomes.
fn run_unit(chain: &Chain, unit: &Unit) -> Result<Vec<u8>, UnitRefusal> {
    let UnitWork::Pool(work) = &unit.work else { return Err(UnitRefusal::Failed) };
    let find = |&id| chain.pool().by_id(id).cloned().ok_or(UnitRefusal::Transaction { id });
    let transactions = work.transactions.iter().map(find).collect::<Result<_, _>>()?;
    let parent = chain.ledger.head().clone();
    let fence = unit.id.fence;
    let origin = Origin { term: fence.term, proposer: fence.leader };
    let attributes = BlockAttributes {
        fee_recipient: work.fee_recipient,
        gas_limit: work.gas_limit,
        ..block_attributes(chain, &LocalOptions::default(), &parent, work.timestamp, origin)
    };
    let settings = chain.settings();
    let state = chain.ledger.state.clone();
    let inputs =
        Inputs { settings, state, unapplied: Vec::new(), parent, attributes, transactions };
    Ok(encode_outcomes(&inputs.execute(unit.id.job, &Vec::from_iter(0..work.transactions.len()))))
}
