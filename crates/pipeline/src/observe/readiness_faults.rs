//! The reasons for which this member is not ready. Several tasks report them; readiness and fitness
//! read them.

use std::collections::BTreeMap;
use tokio::sync::watch;

/// A reason why this member is not ready. Readiness reports the first active one in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReadinessFault {
    /// The data directory was deleted, moved or replaced.
    DataDirMissing,
    /// The state on disk is damaged.
    StateDamaged,
    /// The member must abandon its chain, but has no room to retain its database as a retired (set
    /// aside) copy.
    RetirementBlocked,
    /// The member needs a state transfer, or its state transfer cannot continue.
    StateTransferPending,
    /// Another cluster of the same name exists.
    SplitBrain,
    /// This node is not in the cluster's membership.
    NotMember,
    /// Some voter has another chain, and no majority confirms this member's.
    ContestedChain,
    /// The leader has another chain. Either of the two may be the wrong one.
    LeaderChainDiffers,
    /// Raft keeps this member in quarantine (no voting, no acknowledgements), because a leader has
    /// contradicted its committed entries.
    Quarantined,
    /// The member has handed over leadership because its producer hangs, and it still does.
    ProducerStalled,
    /// The member's producer hangs, and no other member has taken over. It keeps leading, so that a
    /// slow block can complete.
    LeaderStalled,
    /// The split-brain check, which searches for a second cluster, has not finished.
    SplitBrainCheckPending,
    /// The node has no log yet: it waits for the other initial members, or for a cluster to add it.
    NoRaftLog,
}

impl ReadinessFault {
    fn forbids_leading(self) -> bool {
        matches!(
            self,
            Self::DataDirMissing
                | Self::StateDamaged
                | Self::RetirementBlocked
                | Self::StateTransferPending
                | Self::SplitBrain
                | Self::ContestedChain
                | Self::Quarantined
                | Self::ProducerStalled
        )
    }
}

/// The shared set of active faults, each with its message for the operator. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct ActiveReadinessFaults(watch::Sender<BTreeMap<ReadinessFault, String>>);

impl ActiveReadinessFaults {
    /// Reports a fault, or clears it with `None`. Returns whether the fault is new.
    pub fn set(&self, fault: ReadinessFault, message: Option<String>) -> bool {
        let mut is_new = false;
        self.0.send_if_modified(|faults| match message {
            Some(message) => {
                let previous = faults.insert(fault, message.clone());
                is_new = previous.is_none();
                previous != Some(message)
            }
            None => faults.remove(&fault).is_some(),
        });
        is_new
    }

    /// Returns whether this fault is active.
    pub fn contains(&self, fault: ReadinessFault) -> bool {
        self.0.borrow().contains_key(&fault)
    }

    /// Returns whether the fault with the highest priority is a step of an ordinary start.
    pub fn is_starting(&self) -> bool {
        matches!(
            self.0.borrow().keys().next(),
            Some(ReadinessFault::SplitBrainCheckPending | ReadinessFault::NoRaftLog)
        )
    }

    /// Returns the message of the active fault with the highest priority.
    pub fn first_message(&self) -> Option<String> {
        self.0.borrow().values().next().cloned()
    }

    /// Returns the message of the first active fault that prevents this member from leading.
    pub fn first_forbidding_leadership(&self) -> Option<String> {
        let faults = self.0.borrow();
        faults.iter().find(|(fault, _)| fault.forbids_leading()).map(|(_, message)| message.clone())
    }

    /// Returns a receiver that is notified of every change.
    pub fn subscribe(&self) -> watch::Receiver<BTreeMap<ReadinessFault, String>> {
        self.0.subscribe()
    }
}
