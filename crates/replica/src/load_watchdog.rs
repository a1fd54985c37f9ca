//! Decides when a leader ends the pause of interval mining that a dead load has left behind.

use alloy_primitives::B64;
use blockraft_primitives::{
    DevelopmentChainState, DevelopmentCommand, LoadLease, NodeId,
    limits::{ACCOUNT_EDIT_ENTRY_TARGET_BYTES, DEVELOPMENT_LOAD_LEASE_SECONDS},
};

/// How long a new leader waits for the renewal of a lease from an earlier term, in seconds. The
/// load has often died with the previous leader, and has already been silent during the election.
const INHERITED_LEASE_SECONDS: u64 = 5;
/// The size from which an entry of account edits is attributed to a load. A full batch of a load is
/// larger, even if all of its slots and values are small numbers.
const LOAD_EDIT_ENTRY_BYTES_MIN: usize = ACCOUNT_EDIT_ENTRY_TARGET_BYTES / 16;

/// Measures how long the load that has paused interval mining has been silent.
///
/// It counts checks instead of reading a clock, so the time in which the leader itself was
/// suspended is not held against a load.
#[derive(Debug)]
pub struct LoadWatchdog {
    member: NodeId,
    process: B64,
    /// The leader's term and the last renewal, as of the previous check.
    last_seen: Option<(u64, LoadRenewal)>,
    silent_seconds: u64,
}

/// A value that changes whenever the pausing load shows that it is alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LoadRenewal {
    Lease(LoadLease),
    /// The pause has no owner, as below cluster version 9, so an entry of any load renews it.
    Unowned {
        load_entry_count: u64,
    },
}

impl LoadWatchdog {
    /// Creates the watchdog of a member whose loads have `process` in their ids.
    pub fn new(member: NodeId, process: B64) -> Self {
        Self { member, process, last_seen: None, silent_seconds: 0 }
    }

    /// Returns the command that ends an expired pause, at every check until the pause has ended.
    /// The caller checks once a second.
    ///
    /// `leader_term` is `None` unless this member leads. `load_entry_count` is the number of its
    /// proposals for which [`is_load_entry`] holds.
    pub fn check(
        &mut self,
        leader_term: Option<u64>,
        state: &DevelopmentChainState,
        load_entry_count: u64,
    ) -> Option<DevelopmentCommand> {
        let renewal = match state.load_lease {
            Some(lease) => Some(LoadRenewal::Lease(lease)),
            None => state.controls.load_term.map(|_| LoadRenewal::Unowned { load_entry_count }),
        };
        let seen = leader_term.zip(renewal);
        self.silent_seconds = if seen == self.last_seen { self.silent_seconds + 1 } else { 0 };
        self.last_seen = seen;

        let (term, renewal) = seen?;
        let (allowed_seconds, command) = match renewal {
            LoadRenewal::Lease(lease) => (
                self.allowed_silence_seconds(lease, term),
                DevelopmentCommand::ExpireLoadLease { renewal_index: lease.renewal_index },
            ),
            LoadRenewal::Unowned { .. } => {
                (DEVELOPMENT_LOAD_LEASE_SECONDS, DevelopmentCommand::EndLoad)
            }
        };
        (self.silent_seconds >= allowed_seconds).then_some(command)
    }

    fn allowed_silence_seconds(&self, lease: LoadLease, term: u64) -> u64 {
        if lease.owner.member == self.member && lease.owner.process != self.process {
            // The load has died with an earlier process of this member.
            0
        } else if lease.renewal_term != term {
            INHERITED_LEASE_SECONDS
        } else {
            DEVELOPMENT_LOAD_LEASE_SECONDS
        }
    }
}

/// Returns whether a command, whose entry has `entry_len` bytes, stems from a load without a lease.
pub fn is_load_entry(command: &DevelopmentCommand, entry_len: usize) -> bool {
    match command {
        DevelopmentCommand::BeginLoad
        | DevelopmentCommand::StageAccounts { .. }
        | DevelopmentCommand::LoadBlocks(_)
        | DevelopmentCommand::MarkLoaded(_) => true,
        DevelopmentCommand::Edit(_) => entry_len >= LOAD_EDIT_ENTRY_BYTES_MIN,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blockraft_primitives::{LoadId, RaftLogPosition};

    const MEMBER: NodeId = 1;
    const PROCESS: B64 = B64::repeat_byte(1);
    const TERM: u64 = 4;

    fn unowned() -> DevelopmentChainState {
        DevelopmentChainState::default().after_load_begins(1, TERM)
    }

    fn leased(member: NodeId, process: B64, term: u64, index: u64) -> DevelopmentChainState {
        let position = RaftLogPosition { term, leader: 1, index };
        unowned().with_load_lease(position, LoadId { member, process, nonce: B64::ZERO })
    }

    #[test]
    fn silent_load_expires_despite_other_commands_and_until_that_is_logged() {
        let expire = DevelopmentCommand::ExpireLoadLease { renewal_index: 7 };
        for (state, seconds, command) in [
            (unowned(), 15, DevelopmentCommand::EndLoad),
            (leased(2, B64::ZERO, TERM, 7), 15, expire.clone()),
            (leased(MEMBER, PROCESS, TERM, 7), 15, expire.clone()),
            (leased(2, B64::ZERO, TERM - 1, 7), 5, expire.clone()),
            (leased(MEMBER, PROCESS, TERM - 1, 7), 5, expire.clone()),
            (leased(MEMBER, B64::ZERO, TERM - 1, 7), 0, expire),
        ] {
            let mut watchdog = LoadWatchdog::new(MEMBER, PROCESS);
            for second in 0..40 {
                let used = state.with_controls(10 + second, state.controls.clone());
                // The entries of other loads renew only a pause without an owner.
                let load_entry_count = if state.load_lease.is_some() { second } else { 0 };
                let expected = (second >= seconds).then(|| command.clone());
                let proposed = watchdog.check(Some(TERM), &used, load_entry_count);
                assert_eq!(proposed, expected, "second {second} of {state:?}");
            }
            assert_eq!(watchdog.check(Some(TERM), &state.after_load_ends(99), 0), None);
        }
    }

    #[test]
    fn load_that_renews_in_time_never_expires() {
        let mut with_lease = LoadWatchdog::new(MEMBER, PROCESS);
        let mut without_lease = LoadWatchdog::new(MEMBER, PROCESS);
        for second in 0..600 {
            let renewals = second / DEVELOPMENT_LOAD_LEASE_SECONDS;
            let state = leased(2, B64::ZERO, TERM, renewals);
            assert_eq!(with_lease.check(Some(TERM), &state, 0), None);
            assert_eq!(without_lease.check(Some(TERM), &unowned(), renewals), None);
        }
    }

    #[test]
    fn silence_counts_only_within_one_term_as_leader() {
        let state = leased(2, B64::ZERO, TERM, 7);
        let mut watchdog = LoadWatchdog::new(MEMBER, PROCESS);
        for (term, checks) in [(None, 60), (Some(TERM), 15), (Some(TERM + 1), 5)] {
            for _ in 0..checks {
                assert_eq!(watchdog.check(term, &state, 0), None, "{term:?}");
            }
        }
        assert!(watchdog.check(Some(TERM + 1), &state, 0).is_some());
    }

    #[test]
    fn ordinary_test_methods_are_no_entries_of_a_load() {
        for (command, entry_len, expected) in [
            (DevelopmentCommand::BeginLoad, 40, true),
            (DevelopmentCommand::LoadBlocks(Vec::new()), 40, true),
            (DevelopmentCommand::StageAccounts { id: [0; 32].into(), edits: Vec::new() }, 99, true),
            (DevelopmentCommand::Edit(Vec::new()), 400_000, true),
            (DevelopmentCommand::Edit(Vec::new()), 50_000, false),
            (DevelopmentCommand::Mine { blocks: 1, interval: None }, 40, false),
            (DevelopmentCommand::Snapshot, 40, false),
        ] {
            assert_eq!(is_load_entry(&command, entry_len), expected, "{command:?}, {entry_len}");
        }
    }
}
