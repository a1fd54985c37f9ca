//! Decides which of the processes at the configured addresses belong to the forwarder's cluster.
//!
//! A port proves nothing, and neither does the cluster id, which all chains with one genesis share.
//! Raft ids are random, so two memberships that share one descend from the same bootstrap, restore
//! or recovery.

use blockraft_rpc_transport::protocol::MembershipReport;
use std::cmp::max_by_key;

/// Decides which cluster the forwarder serves, from the memberships that the probed
/// addresses report.
#[derive(Debug)]
pub(super) struct ClusterIdentity {
    /// The latest membership of the cluster; `None` until one is chosen.
    pub(super) membership: Option<MembershipReport>,
    /// The last membership report from each configured address.
    reports: Vec<Option<MembershipReport>>,
    is_probed: Vec<bool>,
    /// The number of times that the forwarder has switched to a different chain: that of another
    /// cluster, or of a log that has lost entries.
    pub(super) generation: u64,
}

impl ClusterIdentity {
    pub(super) fn new(address_count: usize) -> Self {
        Self {
            membership: None,
            reports: vec![None; address_count],
            is_probed: vec![false; address_count],
            generation: 0,
        }
    }

    /// Records the membership that an address has reported, or that it has reported none.
    ///
    /// A restored or recovered cluster goes before an earlier one that had stopped, however many of
    /// its members return. Otherwise, the forwarder starts with the cluster that has the most
    /// reports, and changes to one that a majority of the addresses report.
    pub(super) fn record(
        &mut self,
        address: usize,
        report: Option<MembershipReport>,
        is_ready: bool,
    ) {
        self.reports[address] = report;
        self.is_probed[address] = true;
        if let Some(known) = &mut self.membership
            && let Some(report) = &self.reports[address]
            && report.belongs_to(known)
        {
            return follow_membership(known, report, is_ready);
        }
        // A restored cluster may be at the address that responds last.
        if self.is_probed.contains(&false) {
            return;
        }

        let reports = || self.reports.iter().flatten();
        let support =
            |report: &MembershipReport| reports().filter(|other| other.belongs_to(report)).count();
        let is_replaced =
            |report: &MembershipReport| reports().any(|other| self.replaces(other, report));
        let is_eligible = |report: &MembershipReport| match &self.membership {
            None => true,
            Some(known) if report.belongs_to(known) || known.is_restored_after(report) => false,
            Some(known) => self.replaces(report, known) || 2 * support(report) > self.reports.len(),
        };
        let candidates = reports().filter(|report| !is_replaced(report) && is_eligible(report));
        if let Some(best) = candidates.max_by_key(|report| (support(report), report.member_count()))
        {
            self.generation += u64::from(self.membership.is_some());
            self.membership = Some(best.clone());
        }
    }

    /// Returns whether the cluster of `restored` has replaced that of `old`. It is only a copy
    /// while a member of the old cluster has kept running since before the restore.
    fn replaces(&self, restored: &MembershipReport, old: &MembershipReport) -> bool {
        let mut old_members = self.reports.iter().flatten().filter(|it| it.belongs_to(old));
        restored.is_restored_after(old)
            && !old_members.any(|it| it.origin.age.has_run_through_restore_of(&restored.origin.age))
    }

    /// Returns whether a discovered process belongs to the cluster, and follows its membership if
    /// it is ready. It has no part in the choice of a cluster.
    pub(super) fn record_discovered(
        &mut self,
        report: Option<MembershipReport>,
        is_ready: bool,
    ) -> bool {
        let (Some(report), Some(known)) = (report, &mut self.membership) else { return false };
        let is_member = report.belongs_to(known);
        if is_member {
            follow_membership(known, &report, is_ready);
        }
        is_member
    }

    /// Returns whether the process at an address belongs to the cluster; `None` while that is
    /// undecided.
    pub(super) fn is_member(&self, address: usize) -> Option<bool> {
        // A single address is always a majority, and need not report a membership.
        if self.reports.len() == 1 {
            let known = self.membership.as_ref().zip(self.reports[0].as_ref());
            return Some(known.is_none_or(|(known, report)| !known.is_restored_after(report)));
        }
        let Some(report) = &self.reports[address] else { return Some(false) };
        Some(report.belongs_to(self.membership.as_ref()?))
    }
}

/// Updates the known membership from the report of one of its members.
fn follow_membership(known: &mut MembershipReport, report: &MembershipReport, is_ready: bool) {
    // A new member learns of the restore only after it has joined.
    let origin = max_by_key(known.origin, report.origin, |origin| origin.restored_at_ms);
    if is_ready {
        *known = report.clone();
    }
    known.origin = origin;
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::B256;
    use blockraft_primitives::{ClusterAge, generate_raft_id, node_number_from_raft_id};
    use blockraft_rpc_transport::protocol::{ClusterOrigin, membership_header};

    /// Returns the report of a member of a cluster whose node n has the n-th of these random
    /// parts in its Raft id.
    fn report(random: &[u64]) -> Option<MembershipReport> {
        report_in_cluster(B256::ZERO, random)
    }

    fn report_in_cluster(cluster_id: B256, random: &[u64]) -> Option<MembershipReport> {
        let ids =
            (1..).zip(random).map(|(number, random)| generate_raft_id(number, *random).unwrap());
        let members: Vec<_> =
            ids.map(|id| (id, format!("host:{}", node_number_from_raft_id(id)))).collect();
        MembershipReport::from_header(&membership_header(cluster_id, &members))
    }

    fn bootstrapped_identity() -> ClusterIdentity {
        let mut identity = ClusterIdentity::new(3);
        for address in 0..3 {
            identity.record(address, report(&[1, 1, 1]), true);
        }
        identity
    }

    #[test]
    fn process_on_a_members_port_is_recognized_only_if_it_belongs_to_the_cluster() {
        for (claim, report, expected) in [
            ("the member", report(&[1, 1, 1]), true),
            ("the member with a new log", report(&[2, 1, 1]), true),
            ("a single node on the same ports", report(&[2]), false),
            ("another cluster on the same ports", report(&[2, 2, 2]), false),
            ("the member after a recovery", report_in_cluster(B256::repeat_byte(1), &[1]), false),
            ("no node", None, false),
        ] {
            let mut identity = bootstrapped_identity();
            identity.record(0, report, true);
            // Being the only process that responds does not change the result.
            identity.record(1, None, false);
            identity.record(2, None, false);
            assert_eq!(
                (identity.is_member(0), identity.generation),
                (Some(expected), 0),
                "{claim}"
            );
        }
    }

    #[test]
    fn another_cluster_is_followed_once_a_majority_of_the_addresses_report_it() {
        let mut identity = bootstrapped_identity();
        identity.record(0, report(&[2, 2, 2]), true);
        identity.record(1, report(&[3]), true);
        assert_eq!([0, 1, 2].map(|it| identity.is_member(it)), [false, false, true].map(Some));
        identity.record(1, report(&[2, 2, 2]), true);
        assert_eq!([0, 1, 2].map(|it| identity.is_member(it)), [true, true, false].map(Some));
        assert_eq!(identity.generation, 1);
    }

    /// Returns the report of a member of a cluster that was restored at this time.
    fn restored_report(at_ms: u64, random: &[u64]) -> Option<MembershipReport> {
        let mut report = report(random)?;
        let age = ClusterAge { since_restore_ms: Some(100 - at_ms), led_for_ms: 0 };
        report.origin =
            ClusterOrigin { genesis_hash: B256::ZERO, restored_at_ms: Some(at_ms), age };
        Some(report)
    }

    fn members(identity: &ClusterIdentity) -> [bool; 3] {
        [0, 1, 2].map(|address| identity.is_member(address) == Some(true))
    }

    #[test]
    fn restored_cluster_is_followed_at_once_and_never_left_for_an_earlier_one() {
        let mut identity = bootstrapped_identity();
        identity.record(0, restored_report(10, &[2]), true);
        assert_eq!(members(&identity), [true, false, false]);

        // A member that has just joined does not know of the restore yet.
        identity.record(0, report(&[2, 2]), true);
        identity.record(0, None, false);
        identity.record(1, report(&[1, 1, 1]), true);
        assert_eq!(members(&identity), [false, false, false]);

        identity.record(2, restored_report(20, &[3]), true);
        identity.record(0, restored_report(10, &[2, 2]), true);
        identity.record(1, restored_report(10, &[2, 2]), true);
        assert_eq!(members(&identity), [false, false, true]);
        assert_eq!(identity.generation, 2);
    }

    #[test]
    fn start_beside_a_majority_of_old_members_never_serves_them() {
        let mut identity = ClusterIdentity::new(3);
        identity.record(1, report(&[1, 1, 1]), true);
        identity.record(2, report(&[1, 1, 1]), true);
        assert_eq!(members(&identity), [false, false, false]);
        identity.record(0, restored_report(10, &[2]), false);
        assert_eq!(members(&identity), [true, false, false]);
    }

    #[test]
    fn cluster_that_has_run_through_a_restore_is_served_until_it_stops() {
        let mut running = report(&[1, 1, 1]).unwrap();
        running.origin.age.led_for_ms = 91;
        for mut identity in [ClusterIdentity::new(3), bootstrapped_identity()] {
            identity.record(1, Some(running.clone()), true);
            // This member has restarted since the restore.
            identity.record(2, report(&[1, 1, 1]), true);
            identity.record(0, restored_report(10, &[2]), true);
            assert_eq!(members(&identity), [false, true, true]);

            identity.record(1, None, false);
            assert_eq!(members(&identity), [true, false, false]);
        }
    }

    #[test]
    fn single_address_does_not_return_to_a_replaced_cluster() {
        let mut identity = ClusterIdentity::new(1);
        for (report, is_served) in
            [(report(&[1]), true), (restored_report(10, &[2]), true), (report(&[1]), false)]
        {
            identity.record(0, report, true);
            assert_eq!(identity.is_member(0), Some(is_served));
        }
    }

    #[test]
    fn restored_cluster_of_another_chain_replaces_nothing() {
        let mut known = report(&[1, 1, 1]).unwrap();
        known.origin.genesis_hash = B256::repeat_byte(1);
        let mut identity = ClusterIdentity::new(3);
        identity.record(0, restored_report(10, &[2]), true);
        identity.record(1, Some(known.clone()), true);
        identity.record(2, Some(known), true);
        identity.record(0, restored_report(10, &[2]), true);
        assert_eq!(members(&identity), [false, true, true]);
    }

    #[test]
    fn replacing_every_member_in_turn_keeps_the_cluster() {
        let mut identity = bootstrapped_identity();
        for (address, random) in [[2, 1, 1], [2, 2, 1], [2, 2, 2]].iter().enumerate() {
            identity.record(address, report(random), true);
            assert_eq!((identity.is_member(address), identity.generation), (Some(true), 0));
        }
    }

    #[test]
    fn start_without_a_majority_waits_for_all_probes_and_prefers_the_larger_cluster() {
        let mut identity = ClusterIdentity::new(3);
        identity.record(0, report(&[2]), true);
        identity.record(1, report(&[1, 1, 1]), false);
        assert_eq!(identity.is_member(0), None);
        identity.record(2, None, false);
        assert_eq!([0, 1].map(|it| identity.is_member(it)), [false, true].map(Some));
    }
}
