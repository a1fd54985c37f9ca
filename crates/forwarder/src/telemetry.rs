//! The forwarder's own metrics, status page and log messages.

use super::routing::{Exclusion, ForwarderRouting, ReadKind, RoutedMember, RoutingEvent};
use blockraft_rpc_transport::tls::ReloadingTlsAcceptor;
use parking_lot::Mutex;
use serde_json::json;
use std::{
    mem::take,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::Instant;

/// The path of the forwarder's metrics without those of a member.
pub(super) const FORWARDER_METRICS_PATH: &str = "/forwarder/metrics";

/// The maximum number of messages of one kind in [`LOG_WINDOW`].
const LOG_LINE_COUNT_MAX: u64 = 10;
const LOG_WINDOW: Duration = Duration::from_secs(10);

/// Counts and logs the forwarder's events. The counters are not in the process's registry, because
/// a member's page already has that registry's names.
#[derive(Default)]
pub(super) struct ForwarderTelemetry {
    tls: Option<Arc<ReloadingTlsAcceptor>>,
    members: Vec<MemberCounters>,
    primary_changes: EventCounter,
    membership_changes: EventCounter,
    exclusions: EventCounter,
    retries: EventCounter,
    position_timeouts: EventCounter,
    stale_reads: EventCounter,
    unknown_outcomes: EventCounter,
    unserved: EventCounter,
}

#[derive(Default)]
struct MemberCounters {
    requests: AtomicU64,
    in_flight: AtomicUsize,
}

/// Counts a request as in flight at a member until it is dropped.
pub(super) struct InFlightGuard<'a>(&'a AtomicUsize);

/// Counts the events of one kind, and limits the rate of their messages.
#[derive(Default)]
struct EventCounter(Mutex<EventCounts>);

#[derive(Default)]
struct EventCounts {
    total: u64,
    window_start: Option<Instant>,
    logged_in_window: u64,
    omitted: u64,
}

/// Permission to log an event.
struct LogPermit {
    /// The number of events since the last message that were not logged, if there are any.
    omitted: Option<u64>,
}

impl ForwarderTelemetry {
    pub(super) fn new(member_count: usize, tls: Option<Arc<ReloadingTlsAcceptor>>) -> Self {
        Self {
            tls,
            members: (0..member_count).map(|_| MemberCounters::default()).collect(),
            ..Self::default()
        }
    }

    pub(super) fn count_request(&self, member: usize) {
        self.members[member].requests.fetch_add(1, Relaxed);
    }

    pub(super) fn start_attempt(&self, member: usize) -> InFlightGuard<'_> {
        let in_flight = &self.members[member].in_flight;
        in_flight.fetch_add(1, Relaxed);
        InFlightGuard(in_flight)
    }

    pub(super) fn in_flight(&self, member: usize) -> usize {
        self.members[member].in_flight.load(Relaxed)
    }

    /// Reports an attempt without a response, which is repeated or has an unknown outcome.
    pub(super) fn report_abandoned(&self, member: &str, is_repeated: bool) {
        if !is_repeated {
            self.report_unknown_outcome(member);
        } else if let Some(LogPermit { omitted }) = self.retries.record(Instant::now()) {
            tracing::info!(
                member,
                omitted,
                "the cluster address will retry a request that this member did not serve"
            );
        }
    }

    pub(super) fn report_behind(&self, member: &str) {
        if let Some(LogPermit { omitted }) = self.position_timeouts.record(Instant::now()) {
            tracing::info!(
                member,
                omitted,
                "the cluster address will retry a request, because this member is behind"
            );
        }
    }

    pub(super) fn report_stale_read(&self, member: &str) {
        if let Some(LogPermit { omitted }) = self.stale_reads.record(Instant::now()) {
            tracing::warn!(
                member,
                omitted,
                "the cluster address serves a read from a member that is behind, because of --allow-stale-reads"
            );
        }
    }

    /// Reports a request that no member has served. `receiver` may have executed its write.
    pub(super) fn report_unserved(&self, receiver: Option<&str>) {
        if let Some(member) = receiver {
            self.report_unknown_outcome(member);
        } else if let Some(LogPermit { omitted }) = self.unserved.record(Instant::now()) {
            tracing::warn!(
                omitted,
                "the cluster address found no member for a request; see `blockraft status`"
            );
        }
    }

    pub(super) fn report_routing(&self, event: &RoutingEvent) {
        if let RoutingEvent::Discovered(member, _) = event {
            self.members[*member].requests.store(0, Relaxed);
        }

        let counter = match event {
            RoutingEvent::PrimaryChanged { .. } => &self.primary_changes,
            RoutingEvent::Excluded(..) | RoutingEvent::AddressesWithheld(_) => &self.exclusions,
            _ => &self.membership_changes,
        };
        let Some(LogPermit { omitted }) = counter.record(Instant::now()) else { return };
        match event {
            RoutingEvent::ClusterChanged => tracing::warn!(
                omitted,
                "the cluster address now serves a different cluster, because that one was restored or recovered, or has a majority of the addresses"
            ),
            RoutingEvent::PositionLost { index } => tracing::warn!(
                index,
                omitted,
                "the cluster has lost log entries that the cluster address has shown, as after a rollback of its disks; reads go back, and WebSockets and filters end"
            ),
            RoutingEvent::AccessRulesAdopted { differences } => tracing::warn!(
                %differences, omitted,
                "the cluster address now follows the access rules of the voters, because no given member is left; update its list of members"
            ),
            RoutingEvent::PrimaryChanged { from, to, reason } => tracing::info!(
                %from, %to, reason, omitted,
                "the cluster address now forwards requests to a different member"
            ),
            RoutingEvent::Discovered(_, address) => {
                tracing::info!(%address, omitted, "the cluster address has discovered a member");
            }
            RoutingEvent::Forgotten(address) => {
                tracing::info!(%address, omitted, "the cluster address no longer probes a discovered member");
            }
            RoutingEvent::AddressesWithheld(address) => tracing::warn!(
                %address, omitted,
                "this member names the others only to known machines, so --discover finds none through it: add this machine to its --operator-networks, or use --forwarder-tls"
            ),
            RoutingEvent::Excluded(
                address,
                reason @ (Exclusion::NestedForwarder | Exclusion::OtherSettings(_)),
            ) => tracing::info!(
                %address, omitted,
                "the cluster address gives this member no share of the requests, because {reason}"
            ),
            RoutingEvent::Excluded(address, reason) => tracing::warn!(
                %address, omitted,
                "the cluster address does not use this address, because {reason}"
            ),
        }
    }

    /// Returns the status page.
    pub(super) fn render_status(&self, routing: &ForwarderRouting) -> String {
        let describe = |(index, member): (usize, &RoutedMember)| {
            json!({
                "id": member.number,
                "url": format!("http://{}", member.address),
                "primary": index == routing.primary,
                "running": member.is_running(),
                "block": member.block(),
                "ready": member.is_ready(),
                "sharesLoad": member.shares_load,
                "excluded": member.exclusion.as_ref().map(Exclusion::to_string),
                "requests": self.members[index].requests.load(Relaxed),
            })
        };
        let members: Vec<_> = listed_members(routing).map(describe).collect();
        let seconds = |kind| routing.outage_since(kind).map(|since| since.elapsed().as_secs());
        json!({
            "balancing": routing.balances,
            "allowsStaleReads": routing.allows_stale_reads,
            "chainOutageSeconds": seconds(ReadKind::Chain),
            "poolOutageSeconds": seconds(ReadKind::Pool),
            "members": members,
        })
        .to_string()
    }

    /// Returns the metrics in Prometheus' text format.
    pub(super) fn render_metrics(&self, routing: &ForwarderRouting) -> String {
        let mut page = String::new();
        for (name, help, counter) in [
            ("primary_changes_total", "Changes of the primary.", &self.primary_changes),
            ("retries_total", "Attempts that failed and were repeated.", &self.retries),
            (
                "position_timeouts_total",
                "Attempts at a member that was behind.",
                &self.position_timeouts,
            ),
            ("stale_reads_total", "Reads that were allowed to go back.", &self.stale_reads),
            ("unknown_outcomes_total", "Writes with an unknown outcome.", &self.unknown_outcomes),
            ("unserved_total", "Requests that found no member.", &self.unserved),
        ] {
            page += &metric_header(name, help);
            page += &format!("blockraft_forwarder_{name} {}\n", counter.0.lock().total);
        }

        if let Some(expires_at) = self.tls.as_ref().and_then(|tls| tls.expires_at()) {
            let name = "certificate_expiry_timestamp_seconds";
            page += &metric_header(name, "When the certificate for HTTPS expires.");
            page += &format!("blockraft_forwarder_{name} {expires_at}\n");
        }

        let mut by_member = |name: &str, help: &str, value: &dyn Fn(usize) -> u64| {
            page += &metric_header(name, help);
            for (index, member) in listed_members(routing) {
                let label = json!(&*member.address);
                page += &format!("blockraft_forwarder_{name}{{member={label}}} {}\n", value(index));
            }
        };
        by_member("requests_total", "Requests served.", &|it| {
            self.members[it].requests.load(Relaxed)
        });
        by_member("requests_in_flight", "HTTP requests in progress.", &|it| {
            self.in_flight(it) as u64
        });
        by_member("member_primary", "1 for the primary.", &|it| (it == routing.primary).into());
        by_member("member_ready", "1 if it is ready.", &|it| routing.members[it].is_ready().into());
        by_member("member_shares_load", "1 if it may get divided requests.", &|it| {
            routing.members[it].shares_load.into()
        });
        page
    }

    fn report_unknown_outcome(&self, member: &str) {
        if let Some(LogPermit { omitted }) = self.unknown_outcomes.record(Instant::now()) {
            tracing::warn!(
                member,
                omitted,
                "a write at the cluster address has an unknown outcome, because this member did not respond"
            );
        }
    }
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

impl EventCounter {
    /// Counts an event, and returns `None` if too many have been logged recently.
    fn record(&self, now: Instant) -> Option<LogPermit> {
        let mut counts = self.0.lock();
        counts.total += 1;
        if counts.window_start.is_none_or(|start| now - start >= LOG_WINDOW) {
            counts.window_start = Some(now);
            counts.logged_in_window = 0;
        }

        if counts.logged_in_window == LOG_LINE_COUNT_MAX {
            counts.omitted += 1;
            return None;
        }
        counts.logged_in_window += 1;
        Some(LogPermit { omitted: Some(take(&mut counts.omitted)).filter(|count| *count > 0) })
    }
}

fn listed_members(routing: &ForwarderRouting) -> impl Iterator<Item = (usize, &RoutedMember)> {
    routing.members.iter().enumerate().filter(|(_, member)| !member.is_vacant)
}

fn metric_header(name: &str, help: &str) -> String {
    let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
    format!("# HELP blockraft_forwarder_{name} {help}\n# TYPE blockraft_forwarder_{name} {kind}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_beyond_the_rate_are_counted_and_named_by_the_next() {
        let counter = EventCounter::default();
        let start = Instant::now();
        assert_eq!((0..100).filter_map(|_| counter.record(start)).count(), 10);
        assert_eq!(counter.record(start + LOG_WINDOW).unwrap().omitted, Some(90));
        assert_eq!(counter.0.lock().total, 101);
    }
}
