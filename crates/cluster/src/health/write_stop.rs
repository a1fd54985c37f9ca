//! Decides whether the faults of single members stop the cluster's writes.
//!
//! Every member reports its [`WriteImpediments`] in its responses to probes, and derives the
//! cluster's [`WriteStop`] from those of the voters.

use super::{
    peer_table::PeerTable, sync_state::LEADER_RESPONSE_TTL, write_impediments::WriteImpediments,
};
use blockraft_api::{ClusterStatus, WriteStop, WriteStopCause};
use blockraft_primitives::{NodeId, node_number_from_raft_id};
use blockraft_raft::RaftStatus;
use tokio::time::Instant;

impl PeerTable {
    /// Returns why a write that is sent to this member cannot succeed. `status` must already have
    /// the confirmed leader and this member's fault. A starting member only lacks a leader.
    /// `command_index` is the log index of the last test method.
    pub(super) fn write_stop(
        &self,
        raft: &RaftStatus,
        status: &ClusterStatus,
        is_starting: bool,
        command_index: u64,
        now: Instant,
    ) -> Option<WriteStop> {
        let voters = raft.members.iter().filter(|member| member.is_voter);
        let majority = voters.clone().count() / 2 + 1;
        let mut responding: Vec<_> = voters
            .filter_map(|voter| {
                let mut impediments = self.current_impediments(raft, voter.id, now)?;
                // A later test method may have removed the cause.
                if impediments.failed_after_command.is_some_and(|index| index < command_index) {
                    impediments.fails_to_build = false;
                }
                Some((node_number_from_raft_id(voter.id), impediments))
            })
            .collect();
        responding.sort_by_key(|(node, _)| *node);

        let fault = status.fault.as_ref().filter(|_| !is_starting);
        stop_among_voters(&responding, majority).or_else(|| match (status.leader, fault) {
            (Some(_), _) => None,
            (None, None) => Some(WriteStop::no_leader()),
            (None, Some(_)) => {
                let cause = self.local_impediments.logging.unwrap_or(WriteStopCause::MemberFault);
                Some(WriteStop::new(cause, status.node_id))
            }
        })
    }

    /// Returns a member's impediments, or `None` if it has not responded recently.
    fn current_impediments(
        &self,
        raft: &RaftStatus,
        id: NodeId,
        now: Instant,
    ) -> Option<WriteImpediments> {
        if id == raft.id {
            return Some(self.local_impediments);
        }
        let row = self.rows.get(&id).filter(|_| !self.excluded.contains_key(&id))?;
        (now - row.probed_at? <= LEADER_RESPONSE_TTL).then_some(row.impediments)
    }
}

/// Returns the impediment that the other responding voters cannot compensate for. A missing
/// majority is left to the caller.
fn stop_among_voters(
    responding: &[(NodeId, WriteImpediments)],
    majority: usize,
) -> Option<WriteStop> {
    if responding.len() < majority {
        return None;
    }
    let first = |cause: fn(&WriteImpediments) -> Option<WriteStopCause>| {
        responding.iter().find_map(|(node, it)| Some(WriteStop::new(cause(it)?, *node)))
    };

    if responding.iter().filter(|(_, it)| it.logging.is_none()).count() < majority {
        first(|it| it.logging)
    } else if responding.iter().all(|(_, it)| it.leading.is_some()) {
        first(|it| it.leading)
    } else {
        first(|it| it.fails_to_build.then_some(WriteStopCause::BlockBuildFailed))
    }
}

/// Sets the gauge of the active cause to 1, and all others to 0.
pub(super) fn record_write_stop_metric(active: Option<WriteStopCause>) {
    for cause in WriteStopCause::ALL {
        metrics::gauge!("blockraft_writes_stopped", "cause" => cause.name())
            .set(u8::from(active == Some(cause)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn impediment_stops_writes_only_if_the_other_voters_cannot_compensate() {
        let healthy = WriteImpediments::default();
        let failing = WriteImpediments { fails_to_build: true, ..healthy };
        for cause in WriteStopCause::ALL {
            let unfit = WriteImpediments { leading: Some(cause), ..healthy };
            let diskless = WriteImpediments { logging: Some(cause), ..unfit };
            for (voters, expected) in [
                (&[healthy, healthy, healthy][..], None),
                (&[unfit, unfit, healthy], None),
                (&[unfit, unfit, unfit], Some((cause, 1))),
                (&[unfit, unfit], Some((cause, 1))),
                (&[unfit], None),
                (&[diskless, healthy, healthy], None),
                (&[healthy, diskless, diskless], Some((cause, 2))),
                (&[healthy, diskless], Some((cause, 2))),
                (&[healthy, healthy, failing], Some((WriteStopCause::BlockBuildFailed, 3))),
            ] {
                let responding: Vec<_> = (1..).zip(voters.iter().copied()).collect();
                let expected = expected.map(|(cause, node)| WriteStop::new(cause, node));
                assert_eq!(stop_among_voters(&responding, 2), expected, "{voters:?}");
            }
        }
    }

    #[test]
    fn every_cause_has_one_name_and_a_remedy() {
        for cause in WriteStopCause::ALL {
            assert_eq!(serde_json::to_value(cause).unwrap(), cause.name());
            let reason = WriteStop::new(cause, 1).reason;
            assert!(reason.contains(": ") && !reason.contains('/'), "{reason}");
        }
        let later: WriteImpediments = serde_json::from_str(r#"{"leading":"later"}"#).unwrap();
        assert_eq!(later.leading, Some(WriteStopCause::MemberFault));
    }
}
