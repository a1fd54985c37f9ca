//! The reasons for which this member is not ready. Several tasks report them; readiness and fitness
//! read them.

use std::collections::BTreeMap;
use tokio::sync::watch;

/// A kind of fault. Readiness reports the first in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    /// The state on disk is damaged.
    Damage,
    /// The log needs something that this program lacks.
    Program,
    /// The member must abandon its chain, and has no room to keep it.
    Retirement,
    /// The member needs another member's state, or its transfer cannot continue.
    Transfer,
    /// Another cluster of the same name exists.
    SecondCluster,
    /// The membership does not have this node.
    NotMember,
    /// Some voter has another chain, and no majority confirms this member's.
    ContestedChain,
    /// The leader has another chain. Either of the two may be the wrong one.
    LeadersChain,
    /// Raft keeps this member in quarantine, because a leader has contradicted its committed
    /// entries.
    Quarantine,
    /// The search for a second cluster has not finished.
    Searching,
    /// The node has no log yet: it waits for the other founders, or for a cluster to add it.
    NoLog,
}

impl Fault {
    fn forbids_leading(self) -> bool {
        matches!(
            self,
            Self::Damage
                | Self::Program
                | Self::Retirement
                | Self::Transfer
                | Self::SecondCluster
                | Self::ContestedChain
                | Self::Quarantine
        )
    }
}

/// The current faults with their texts; cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Faults(watch::Sender<BTreeMap<Fault, String>>);

impl Faults {
    /// Reports a fault, or clears it with `None`. Returns whether the fault is new.
    pub(crate) fn set(&self, fault: Fault, text: Option<String>) -> bool {
        let mut is_new = false;
        self.0.send_if_modified(|faults| match text {
            Some(text) => {
                let before = faults.insert(fault, text.clone());
                is_new = before.is_none();
                before != Some(text)
            }
            None => faults.remove(&fault).is_some(),
        });
        is_new
    }

    /// Whether this fault is reported.
    pub(crate) fn has(&self, fault: Fault) -> bool {
        self.0.borrow().contains_key(&fault)
    }

    /// The text of the first fault.
    pub(crate) fn first(&self) -> Option<String> {
        self.0.borrow().values().next().cloned()
    }

    /// The text of the first fault that keeps this member from leading.
    pub(crate) fn against_leading(&self) -> Option<String> {
        let faults = self.0.borrow();
        faults.iter().find(|(fault, _)| fault.forbids_leading()).map(|(_, text)| text.clone())
    }

    /// A receiver that is notified of every change.
    pub(crate) fn subscribe(&self) -> watch::Receiver<BTreeMap<Fault, String>> {
        self.0.subscribe()
    }
}
