//! Units of work that one member performs for another: requests, admission checks and responses.
//!
//! A unit names everything that its result depends on: the cluster, the leader and its term, the
//! height and the parent of the block, the epoch of the partition map, the share and the attempt. A
//! member refuses a unit that does not fit its own state; the sender counts an answer only if it
//! repeats the unit's id.
//!
//! A payload that a consensus client sends may be shared out by the member that is asked about it,
//! leader or not. Such a unit carries header and transactions, so its result does not depend on
//! leadership or pool.

use crate::jobs::JobId;
use alloy_consensus::Header;
use alloy_primitives::{Address, B256, Bytes};
use blockraft_primitives::{AdmissionId, NodeId, PartitionSet, Transaction};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The position in the chain and in the leadership that a unit belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Fence {
    /// The cluster.
    pub cluster: B256,
    /// The term of the leader that sent it; 0 for a part of a payload.
    pub term: u64,
    /// The member that sent it.
    pub leader: NodeId,
    /// Height of the block.
    pub height: u64,
    /// Hash of the parent block.
    pub parent: B256,
    /// Epoch of the partition map that the work was placed by.
    pub epoch: u64,
}

/// Identifies a unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct UnitId {
    /// Where it belongs.
    pub fence: Fence,
    /// The job, within the sender's process.
    pub job: JobId,
    /// Number of the share within the job.
    pub share: u32,
    /// 1, or 2 for the one repetition.
    pub attempt: u32,
}

/// A share of a block's work, done on the state of the block's parent.
#[derive(Clone, Debug, PartialEq)]
pub struct Unit {
    /// The unit's id, which the response repeats.
    pub id: UnitId,
    /// The work to perform.
    pub work: UnitWork,
}

/// The work of a unit.
#[derive(Clone, Debug, PartialEq)]
pub enum UnitWork {
    /// Run a part of a block that a leader builds from the pool.
    Pool(PoolWork),
    /// Run a part of a payload.
    Payload(PayloadWork),
    /// Hash subtries of a block. Only a leader of an earlier release sends this, and it is always
    /// refused.
    Subtries(SubtrieWork),
}

impl UnitWork {
    /// Number of transactions to run.
    pub fn transaction_count(&self) -> usize {
        match self {
            Self::Pool(work) => work.transactions.len(),
            Self::Payload(work) => work.transactions.len(),
            Self::Subtries(_) => 0,
        }
    }
}

/// Transactions of a payload.
#[derive(Clone, Debug, PartialEq)]
pub struct PayloadWork {
    /// The block's header, as far as transactions can see it.
    pub header: Arc<Header>,
    /// The transactions, in block order.
    pub transactions: Vec<Transaction>,
}

/// Transactions of the pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolWork {
    /// The block's, seconds since 1970.
    pub timestamp: u64,
    /// The block's.
    pub fee_recipient: Address,
    /// The block's.
    pub gas_limit: u64,
    /// Index of a log entry after which the pool holds the transactions.
    pub pool_index: u64,
    /// In block order; bytes and senders are in every member's pool.
    pub transactions: Vec<AdmissionId>,
}

/// Subtries to hash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubtrieWork {
    /// The subtries.
    pub partitions: PartitionSet,
    /// The block's state changes in these subtries, encoded by the primitives crate.
    pub changes: Bytes,
}

/// The answer to a unit that was done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnitAnswer {
    /// The unit's id.
    pub echo: UnitId,
    /// The member that did it.
    pub executor: NodeId,
    /// Duration without waiting, microseconds.
    pub run_us: u64,
    /// Outcomes by index in the unit, encoded by the execution crate.
    pub result: Bytes,
}

/// The answer to a unit that was not done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitRefusalReply {
    /// The unit's id.
    pub echo: UnitId,
    /// The member that refused it.
    pub executor: NodeId,
    /// Why.
    pub refusal: UnitRefusal,
}

/// Why a member does not do a unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum UnitRefusal {
    /// The unit is for another cluster.
    #[error("the request is for a different cluster: this member's cluster id is {expected}")]
    Cluster {
        /// The member's own cluster.
        expected: B256,
    },
    /// The sender's term is over.
    #[error("the request has a stale term: the current term is {known}")]
    Term {
        /// A later term.
        known: u64,
    },
    /// Another node leads in that term.
    #[error("the request is not from the leader of its term, node {known}")]
    Leader {
        /// The leader of that term.
        known: NodeId,
    },
    /// The partition map was replaced.
    #[error("the request uses a different partition map: the current epoch is {known}")]
    Epoch {
        /// The newer epoch.
        known: u64,
    },
    /// The parent, or the pool that the block was built from, did not get here in time.
    #[error("this member is behind: it has reached only block {height} and log entry {applied}")]
    Lagging {
        /// The member's head.
        height: u64,
        /// The last log entry that it applied.
        applied: u64,
    },
    /// A block at that height is applied already.
    #[error("the request is stale: this member is already at block {height}")]
    Passed {
        /// The member's head.
        height: u64,
    },
    /// The chain has another block in the parent's place.
    #[error("parent block mismatch: this member has {got}")]
    Parent {
        /// The hash of the block in the parent's place.
        got: B256,
    },
    /// The pool does not hold a transaction.
    #[error("transaction {id} is not in the pool")]
    Transaction {
        /// The first such.
        id: AdmissionId,
    },
    /// Too many units wait already, or this one is too long.
    #[error("busy")]
    Busy,
    /// The state could not be read, or the kind of work is not supported.
    #[error("failed")]
    Failed,
}

impl UnitRefusal {
    /// The reason in one word, for metrics.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Cluster { .. } => "cluster",
            Self::Term { .. } => "term",
            Self::Leader { .. } => "leader",
            Self::Epoch { .. } => "epoch",
            Self::Lagging { .. } => "lagging",
            Self::Passed { .. } => "passed",
            Self::Parent { .. } => "parent",
            Self::Transaction { .. } => "transaction",
            Self::Busy => "busy",
            Self::Failed => "failed",
        }
    }
}

/// A member's view of leadership, chain and log when a unit arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExecutorPosition {
    /// The executor's cluster id.
    pub cluster: B256,
    /// The latest term that it knows.
    pub term: u64,
    /// The leader of that term, if known.
    pub leader: Option<NodeId>,
    /// Height of the last block that it applied.
    pub height: u64,
    /// Hash of that block.
    pub head: B256,
    /// The last log entry that it applied.
    pub applied: u64,
}

impl ExecutorPosition {
    /// The refusal of a unit that has waited too long.
    pub const fn lag_refusal(&self) -> UnitRefusal {
        UnitRefusal::Lagging { height: self.height, applied: self.applied }
    }
}

/// Whether a unit may run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnitDecision {
    /// Now, on the state of the block's parent.
    Run,
    /// Perhaps when more has been applied; after a time limit the member answers
    /// [`ExecutorPosition::lag_refusal`].
    Wait,
    /// The unit is refused for good.
    Refuse(UnitRefusal),
}

/// Decides whether units may run, and remembers the newest leadership that it has seen.
#[derive(Clone, Debug, Default)]
pub struct UnitGuard {
    newest: Leadership,
}

/// The leadership and partition map behind a unit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Leadership {
    term: u64,
    leader: NodeId,
    epoch: u64,
}

impl UnitGuard {
    /// Decides whether a unit may run. The newest leadership seen is remembered, and older units
    /// are refused from then on. Any member may share out a payload: only cluster and parent must
    /// fit, and the parent may lie below the head.
    pub fn check(&mut self, unit: &Unit, position: &ExecutorPosition) -> UnitDecision {
        let fence = &unit.id.fence;
        let pool_index = match &unit.work {
            UnitWork::Payload(_) => return check_payload(fence, position),
            UnitWork::Pool(work) => work.pool_index,
            // After this refusal, the leader hashes the subtries itself and excludes this member
            // from hashing for a while.
            UnitWork::Subtries(_) => return UnitDecision::Refuse(UnitRefusal::Failed),
        };
        if let Some(refusal) = refusal(self.newest, fence, position) {
            return UnitDecision::Refuse(refusal);
        }
        let Fence { term, leader, height, parent, epoch, .. } = *fence;
        self.newest = Leadership { term, leader, epoch };
        if position.height >= height {
            return UnitDecision::Refuse(UnitRefusal::Passed { height: position.height });
        }
        if position.height + 1 < height {
            return UnitDecision::Wait;
        }
        if position.head != parent {
            return UnitDecision::Refuse(UnitRefusal::Parent { got: position.head });
        }
        if position.applied < pool_index { UnitDecision::Wait } else { UnitDecision::Run }
    }
}

/// The reason to refuse a unit for its cluster, leadership or partition map.
fn refusal(newest: Leadership, fence: &Fence, position: &ExecutorPosition) -> Option<UnitRefusal> {
    if fence.cluster != position.cluster {
        return Some(UnitRefusal::Cluster { expected: position.cluster });
    }
    let Leadership { term, leader, epoch } = newest;
    let known = term.max(position.term);
    if fence.term < known {
        return Some(UnitRefusal::Term { known });
    }
    let from_units = (fence.term == term).then_some(leader);
    let from_raft = position.leader.filter(|_| fence.term == position.term);
    if let Some(known) = from_units.or(from_raft).filter(|known| *known != fence.leader) {
        return Some(UnitRefusal::Leader { known });
    }
    (fence.term == term && fence.epoch < epoch).then_some(UnitRefusal::Epoch { known: epoch })
}

fn check_payload(fence: &Fence, position: &ExecutorPosition) -> UnitDecision {
    if fence.cluster != position.cluster {
        return UnitDecision::Refuse(UnitRefusal::Cluster { expected: position.cluster });
    }
    if position.height + 1 < fence.height { UnitDecision::Wait } else { UnitDecision::Run }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OURS: B256 = B256::repeat_byte(1);
    const PARENT: B256 = B256::repeat_byte(9);

    fn position() -> ExecutorPosition {
        ExecutorPosition {
            cluster: OURS,
            term: 5,
            leader: Some(1),
            height: 9,
            head: PARENT,
            applied: 40,
        }
    }

    fn unit(change: impl FnOnce(&mut Unit)) -> Unit {
        let fence =
            Fence { cluster: OURS, term: 5, leader: 1, height: 10, parent: PARENT, epoch: 3 };
        let mut unit = Unit {
            id: UnitId { fence, job: JobId(0), share: 0, attempt: 1 },
            work: UnitWork::Pool(PoolWork {
                timestamp: 7,
                fee_recipient: Address::ZERO,
                gas_limit: 30_000_000,
                pool_index: 40,
                transactions: vec![AdmissionId(3)],
            }),
        };
        change(&mut unit);
        unit
    }

    fn pool_index(unit: &mut Unit) -> &mut u64 {
        match &mut unit.work {
            UnitWork::Pool(work) => &mut work.pool_index,
            _ => panic!("not of the pool"),
        }
    }

    #[test]
    fn worker_rejects_or_defers_execution_tasks_with_a_mismatched_cluster_term_or_parent() {
        use UnitDecision::{Refuse, Run, Wait};
        type Change = fn(&mut Unit);
        let rows: [(Change, UnitDecision); 10] = [
            (|_| {}, Run),
            (|u| u.id.fence.cluster = B256::ZERO, Refuse(UnitRefusal::Cluster { expected: OURS })),
            (|u| u.id.fence.term = 4, Refuse(UnitRefusal::Term { known: 5 })),
            (|u| u.id.fence.leader = 2, Refuse(UnitRefusal::Leader { known: 1 })),
            // Its leader was elected before this node has heard of it.
            (|u| (u.id.fence.term, u.id.fence.leader) = (6, 2), Run),
            (|u| u.id.fence.height = 11, Wait),
            (|u| u.id.fence.height = 9, Refuse(UnitRefusal::Passed { height: 9 })),
            (|u| u.id.fence.parent = OURS, Refuse(UnitRefusal::Parent { got: PARENT })),
            (|u| *pool_index(u) = 41, Wait),
            (|u| u.id.attempt = 2, Run),
        ];
        for (row, (change, expected)) in rows.into_iter().enumerate() {
            assert_eq!(
                UnitGuard::default().check(&unit(change), &position()),
                expected,
                "row {row}"
            );
        }
    }

    #[test]
    fn worker_rejects_a_legacy_trie_hashing_request_and_still_accepts_execution_tasks() {
        let hashing = unit(|u| {
            let work = SubtrieWork { partitions: PartitionSet::ALL, changes: Bytes::new() };
            (u.work, u.id.fence.height, u.id.fence.epoch) = (UnitWork::Subtries(work), 11, 9);
        });
        let mut guard = UnitGuard::default();
        assert_eq!(guard.check(&hashing, &position()), UnitDecision::Refuse(UnitRefusal::Failed));
        assert_eq!(guard.check(&unit(|_| {}), &position()), UnitDecision::Run);
    }

    #[test]
    fn worker_rejects_stale_execution_tasks_after_seeing_a_newer_one() {
        let refused = UnitDecision::Refuse;
        let mut guard = UnitGuard::default();
        assert_eq!(guard.check(&unit(|_| {}), &position()), UnitDecision::Run);
        let older_map = unit(|u| u.id.fence.epoch = 2);
        let known = UnitRefusal::Epoch { known: 3 };
        assert_eq!(guard.check(&older_map, &position()), refused(known));
        // A new leader counts its maps from the beginning.
        let next = unit(|u| (u.id.fence.term, u.id.fence.leader, u.id.fence.epoch) = (6, 2, 1));
        assert_eq!(guard.check(&next, &position()), UnitDecision::Run);
        let known = UnitRefusal::Term { known: 6 };
        assert_eq!(guard.check(&unit(|_| {}), &position()), refused(known));
        let rival = unit(|u| (u.id.fence.term, u.id.fence.leader) = (6, 3));
        let known = UnitRefusal::Leader { known: 2 };
        assert_eq!(guard.check(&rival, &position()), refused(known));
    }

    #[test]
    fn worker_waits_for_the_parent_of_an_engine_payload_task_but_ignores_its_raft_term() {
        use UnitDecision::{Refuse, Run, Wait};
        type Change = fn(&mut Fence);
        let rows: [(Change, UnitDecision); 6] = [
            (|_| {}, Run),
            (|f| f.cluster = B256::ZERO, Refuse(UnitRefusal::Cluster { expected: OURS })),
            (|f| (f.term, f.leader, f.epoch) = (0, 3, 0), Run),
            (|f| f.height = 11, Wait),
            // Whether it is in the chain is looked up when it runs.
            (|f| f.height = 8, Run),
            (|f| f.parent = OURS, Run),
        ];
        for (row, (change, expected)) in rows.into_iter().enumerate() {
            let header = Arc::new(Header::default());
            let work = UnitWork::Payload(PayloadWork { header, transactions: Vec::new() });
            let payload = unit(|u| {
                u.work = work;
                change(&mut u.id.fence);
            });
            let mut guard = UnitGuard::default();
            assert_eq!(guard.check(&payload, &position()), expected, "row {row}");
            // It says nothing about leaders.
            assert_eq!(guard.newest, Leadership::default());
        }
    }

    #[test]
    fn rejected_execution_task_does_not_advance_the_workers_fencing_token() {
        let mut guard = UnitGuard::default();
        let foreign = unit(|u| (u.id.fence.cluster, u.id.fence.term) = (B256::ZERO, 99));
        assert!(matches!(guard.check(&foreign, &position()), UnitDecision::Refuse(_)));
        assert_eq!(guard.check(&unit(|_| {}), &position()), UnitDecision::Run);
    }
}
