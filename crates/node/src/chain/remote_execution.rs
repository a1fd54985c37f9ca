//! Work that this member does for others: it executes parts of their blocks on its own state and
//! pool.

use super::{
    BlockBuilder, ReplicatedChain, block_replay::REPLAY_SENTINEL_HEIGHT,
    state_prefetch::prefetch_accounts,
};
use alloy_consensus::{Header, Sealed};
use blockraft_execution::{
    BlockAttributes, BlockExecutionInput, ExecutionDeadline, ExecutionOptions, encode_tx_outcomes,
    execute_on_predicted_slots, execute_tx_subset, next_block_header,
};
use blockraft_primitives::{ChainSpec, StateReader, Transaction};
use blockraft_raft::RaftStatus;
use blockraft_replica::{BlockProposer, TestOverrides, cluster_block_attributes};
use blockraft_scheduler::{
    ExecutorNodeStatus, PoolExecutionTask, WorkUnit, WorkUnitFencingToken, WorkUnitRefusal,
    WorkUnitTask,
};
use tokio::sync::watch;

impl ReplicatedChain {
    /// Returns this member's term, leader, head and applied index, which decide whether it may
    /// execute a work unit.
    pub(crate) fn executor_sync_state(&self, raft: &RaftStatus) -> ExecutorNodeStatus {
        let applied_index = self.store.applied_position().position.map_or(0, |p| p.index);
        // The head is read last: head and pool are never older than `applied` says.
        let head = self.store.head();
        ExecutorNodeStatus {
            cluster_id: self.store.identity().cluster_id,
            term: raft.term,
            leader: raft.leader,
            height: head.number,
            head_hash: head.hash(),
            applied_index,
        }
    }
}

impl BlockBuilder {
    /// Executes the transactions of a work unit, a part of a block that another member builds.
    /// Returns the encoded outcomes by index in the work unit. A part of a pool block is abandoned
    /// as soon as `raft` shows that its leader's term has ended.
    pub(crate) fn run_work_unit(
        &self,
        unit: &WorkUnit,
        raft: &watch::Receiver<RaftStatus>,
    ) -> Result<Vec<u8>, WorkUnitRefusal> {
        let log_failure = |error: &dyn std::fmt::Display| {
            tracing::error!(
                %error, height = unit.id.fence.height,
                "failed to execute this member's share of a block's transactions; the leader will execute or reassign them"
            );
            WorkUnitRefusal::Failed
        };
        let fence = &unit.id.fence;
        let store = &self.chain.store;
        let run = |state: &dyn StateReader,
                   spec: &ChainSpec,
                   header: &Header,
                   transactions: &[Transaction]| {
            let input =
                BlockExecutionInput { spec, header, transactions, ommers: &[], withdrawals: &[] };
            let all: Vec<usize> = (0..transactions.len()).collect();
            let id = unit.id;
            let is_pool = matches!(unit.task, WorkUnitTask::Pool(_));
            let status = raft.clone();
            let options = ExecutionOptions {
                deadline: is_pool
                    .then(|| ExecutionDeadline::new(move || status.borrow().term > id.fence.term)),
                ..self.base_execution_options()
            };

            let outcomes = match &unit.task {
                WorkUnitTask::Pool(work) if !work.predicted_slots.is_empty() => {
                    execute_on_predicted_slots(&input, state, &all, &work.predicted_slots, options)
                }
                WorkUnitTask::Pool(_) | WorkUnitTask::Payload(_) => {
                    if fence.height != REPLAY_SENTINEL_HEIGHT {
                        prefetch_accounts(store, transactions);
                        self.trials.prefetch_slots(&input, 0..transactions.len());
                    }
                    execute_tx_subset(&input, state, &all, options)
                }
            };
            let outcomes = outcomes.map_err(|e| log_failure(&e))?;

            // Incomplete outcomes are not sent, because they would differ from another member's.
            let known = raft.borrow().term;
            if is_pool && known > fence.term {
                return Err(WorkUnitRefusal::Term { known });
            }
            Ok(encode_tx_outcomes(&outcomes))
        };
        if let (REPLAY_SENTINEL_HEIGHT, WorkUnitTask::Payload(work)) = (fence.height, &unit.task) {
            let block = self
                .staged_replay_block(fence.parent)
                .ok_or_else(|| WorkUnitRefusal::Parent { got: store.head().hash() })?;
            return run(&block.state, &block.spec, &work.header, &work.transactions);
        }
        let parent = store.header(fence.height.saturating_sub(1)).map_err(|e| log_failure(&e))?;
        let Some(parent) = parent.filter(|parent| parent.hash() == fence.parent) else {
            return Err(WorkUnitRefusal::Parent { got: store.head().hash() });
        };
        let view = store.state_view(parent.number).map_err(|e| log_failure(&e))?;
        match &unit.task {
            WorkUnitTask::Pool(work) => {
                let transactions = self.find_pool_transactions(work)?;
                let settings = self.chain.store.settings();
                let spec = settings.spec();
                let attributes = self.leader_block_attributes(fence, work, &parent);
                run(&view, spec, &next_block_header(spec, &parent, &attributes), &transactions)
            }
            WorkUnitTask::Payload(work) => run(
                &view,
                &self.spec_for_external_block(&work.header),
                &work.header,
                &work.transactions,
            ),
        }
    }

    /// Returns the block's attributes as its leader has them. Options that may differ between
    /// members come with the work unit.
    fn leader_block_attributes(
        &self,
        fence: &WorkUnitFencingToken,
        work: &PoolExecutionTask,
        parent: &Sealed<Header>,
    ) -> BlockAttributes {
        let chain = &*self.chain;
        let origin = BlockProposer { term: fence.term, member_number: fence.leader };
        BlockAttributes {
            fee_recipient: work.fee_recipient,
            gas_limit: work.gas_limit,
            ..cluster_block_attributes(
                chain,
                &chain.local_options,
                &TestOverrides::read(chain),
                parent,
                work.timestamp,
                origin.to_extra_data(),
            )
        }
    }

    fn find_pool_transactions(
        &self,
        work: &PoolExecutionTask,
    ) -> Result<Vec<Transaction>, WorkUnitRefusal> {
        let pool = self.chain.pool.read();
        let find =
            |&id| pool.get_by_admission_id(id).cloned().ok_or(WorkUnitRefusal::Transaction { id });
        work.transactions.iter().map(find).collect()
    }
}
