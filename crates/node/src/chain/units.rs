//! Work that this member does for others: it executes parts of their blocks on its own state and
//! pool.

use super::{BlockBuilder, Chain, replay::REPLAY_HEIGHT};
use alloy_consensus::{Header, Sealed};
use blockraft_execution::{
    BlockAttributes, BlockInput, Deadline, ExecutionOptions, encode_outcomes, execute_legacy_share,
    execute_share, next_header,
};
use blockraft_primitives::{ChainSpec, StateReader, Transaction};
use blockraft_raft::RaftStatus;
use blockraft_replica::{Origin, block_attributes};
use blockraft_scheduler::{ExecutorPosition, Fence, PoolWork, Unit, UnitRefusal, UnitWork};
use tokio::sync::watch;

impl Chain {
    /// Returns this member's term, leader, head and applied index, which decide whether it may
    /// execute a work unit.
    pub(crate) fn position(&self, raft: &RaftStatus) -> ExecutorPosition {
        let applied = self.store.applied().position.map_or(0, |p| p.index);
        // The head is read last: head and pool are never older than `applied` says.
        let head = self.store.head();
        ExecutorPosition {
            cluster: self.store.identity().cluster_id,
            term: raft.term,
            leader: raft.leader,
            height: head.number,
            head: head.hash(),
            applied,
        }
    }
}

impl BlockBuilder {
    /// Executes the transactions of a work unit. Returns the encoded outcomes by index in the work
    /// unit. A part of a pool block is abandoned as soon as `raft` shows that its leader's term has
    /// ended.
    pub(crate) fn run_unit(
        &self,
        unit: &Unit,
        raft: &watch::Receiver<RaftStatus>,
    ) -> Result<Vec<u8>, UnitRefusal> {
        let log_failure = |error: &dyn std::fmt::Display| {
            tracing::error!(
                %error, height = unit.id.fence.height,
                "failed to execute this member's share of a block's transactions; the leader will execute or reassign them"
            );
            UnitRefusal::Failed
        };
        let fence = &unit.id.fence;
        let store = &self.chain.store;
        let run = |state: &dyn StateReader,
                   spec: &ChainSpec,
                   header: &Header,
                   transactions: &[Transaction]| {
            let input = BlockInput { spec, header, transactions, ommers: &[], withdrawals: &[] };
            let all: Vec<usize> = (0..transactions.len()).collect();
            let id = unit.id;
            let is_pool = matches!(unit.work, UnitWork::Pool(_));
            let status = raft.clone();
            let options = ExecutionOptions {
                deadline: is_pool
                    .then(|| Deadline::new(move || status.borrow().term > id.fence.term)),
                ..self.code_options()
            };
            let execute =
                if id.job.has_legacy_outcomes() { execute_legacy_share } else { execute_share };
            let outcomes = execute(&input, state, &all, options).map_err(|e| log_failure(&e))?;
            // Incomplete outcomes are not sent, because they would differ from another member's.
            let known = raft.borrow().term;
            if is_pool && known > fence.term {
                return Err(UnitRefusal::Term { known });
            }
            Ok(encode_outcomes(&outcomes))
        };
        if let (REPLAY_HEIGHT, UnitWork::Payload(work)) = (fence.height, &unit.work) {
            let block = self
                .staged(fence.parent)
                .ok_or_else(|| UnitRefusal::Parent { got: store.head().hash() })?;
            return run(&block.state, &block.spec, &work.header, &work.transactions);
        }
        let parent = store.header(fence.height.saturating_sub(1)).map_err(|e| log_failure(&e))?;
        let Some(parent) = parent.filter(|parent| parent.hash() == fence.parent) else {
            return Err(UnitRefusal::Parent { got: store.head().hash() });
        };
        let view = store.view(parent.number).map_err(|e| log_failure(&e))?;
        match &unit.work {
            UnitWork::Pool(work) => {
                let transactions = self.find_transactions(work)?;
                let settings = self.chain.store.settings();
                let spec = settings.spec();
                let attributes = self.attributes_of(fence, work, &parent);
                run(&view, spec, &next_header(spec, &parent, &attributes), &transactions)
            }
            UnitWork::Payload(work) => {
                run(&view, &self.spec_of_payload(&work.header), &work.header, &work.transactions)
            }
            UnitWork::Subtries(_) => Err(UnitRefusal::Failed),
        }
    }

    /// Returns the block's attributes as its leader has them. Options that may differ between
    /// members come with the work unit.
    fn attributes_of(
        &self,
        fence: &Fence,
        work: &PoolWork,
        parent: &Sealed<Header>,
    ) -> BlockAttributes {
        let chain = &*self.chain;
        let origin = Origin { term: fence.term, proposer: fence.leader };
        BlockAttributes {
            fee_recipient: work.fee_recipient,
            gas_limit: work.gas_limit,
            ..block_attributes(chain, &chain.local, parent, work.timestamp, origin)
        }
    }

    fn find_transactions(&self, work: &PoolWork) -> Result<Vec<Transaction>, UnitRefusal> {
        let pool = self.chain.pool.read();
        let find = |&id| pool.by_id(id).cloned().ok_or(UnitRefusal::Transaction { id });
        work.transactions.iter().map(find).collect()
    }
}
