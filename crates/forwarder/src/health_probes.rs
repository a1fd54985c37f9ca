//! Probes the members. A probe also reads a member's membership and clock, and extends the
//! deadlines of its running requests.

use super::{
    member_connections::{MemberHttpConnection, RpcForwarderBackends, has_connection_close},
    routing::{ProbeResult, ProbedMemberHealth},
};
use blockraft_rpc_transport::protocol::{
    CLOCK_HEADER, DEADLINE_EXTENSION_HEADER, MEMBERSHIP_HEADER, MembershipReport, ORIGIN_HEADER,
    POSITION_HEADER, PROFILE_HEADER, REQUEST_LIMIT_HEADER, from_json_header, to_json_header,
};
use http::{Request, StatusCode};
use serde_json::Value;
use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};

/// Interval between the forwarder's health probes of a member.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// A member that does not respond to a probe within this time is considered down.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);
/// A probe that ends this long after its timeout shows that the forwarder itself was paused.
const PROBE_OVERRUN_MAX: Duration = Duration::from_millis(250);

impl RpcForwarderBackends {
    pub(super) async fn run_probe_loop(self: Arc<Self>, member: usize) {
        let mut reusable = None;
        loop {
            self.wait_for_routing(|routing| routing.address(member).is_some()).await;
            let address = self.address(member);
            reusable = reusable.filter(|connection| self.has_current_address(member, connection));

            let started_at = Instant::now();
            reusable = timeout(PROBE_TIMEOUT, self.probe_or_reconnect(member, reusable))
                .await
                .ok()
                .flatten();
            self.endpoints[member].dialler.report_probe(&address, reusable.is_some());
            let was_paused = started_at.elapsed() > PROBE_TIMEOUT + PROBE_OVERRUN_MAX;
            if reusable.is_none() && !was_paused {
                self.record_probe(member, &address, ProbeResult::DOWN);
            }
            tokio::select! {
                () = sleep(PROBE_INTERVAL) => {}
                () = self.endpoints[member].probe_requested.notified() => {}
            }
        }
    }

    /// Probes a member's health on the connection of the last probe, or else on a new one. Returns
    /// the connection that worked.
    async fn probe_or_reconnect(
        &self,
        member: usize,
        reusable: Option<MemberHttpConnection>,
    ) -> Option<MemberHttpConnection> {
        if let Some(mut connection) = reusable
            && self.probe(member, &mut connection).await.is_some()
        {
            return Some(connection);
        }
        let mut connection = self.connect_unverified(member).await?;
        self.probe(member, &mut connection).await?;
        Some(connection)
    }

    /// Probes the process at the other end of a connection, and records the result. Returns whether
    /// it is a member of the cluster and takes requests; `None` if it does not respond like a node.
    pub(super) async fn probe(
        &self,
        member: usize,
        connection: &mut MemberHttpConnection,
    ) -> Option<bool> {
        let mut request = Request::get("/readyz").header(PROFILE_HEADER, "1");
        if let Some(extension) = self.stamp_issuer.deadline_extension(member) {
            request = request.header(DEADLINE_EXTENSION_HEADER, to_json_header(&extension));
        }
        let response = connection.fetch(request, "").await?;
        let headers = response.headers();
        self.stamp_issuer.record_clock(member, from_json_header(headers, CLOCK_HEADER));
        let report: Value = serde_json::from_slice(response.body()).unwrap_or_default();
        let health = if response.status() == StatusCode::OK {
            ProbedMemberHealth::Ready
        } else if has_connection_close(headers) {
            ProbedMemberHealth::Stopping
        } else {
            ProbedMemberHealth::Unready { block: report["block"].as_u64()? }
        };
        let mut membership = headers.get(MEMBERSHIP_HEADER).and_then(MembershipReport::from_header);
        if let Some(membership) = &mut membership {
            membership.origin = from_json_header(headers, ORIGIN_HEADER).unwrap_or_default();
        }
        let result = ProbeResult {
            health,
            number: report["nodeId"].as_u64(),
            is_leader: report["role"] == "leader",
            has_leader: report["leader"].is_u64(),
            block: report["block"].as_u64().unwrap_or(0),
            voters: serde_json::from_value(report["voters"].clone()).unwrap_or_default(),
            membership,
            profile: from_json_header(headers, PROFILE_HEADER),
            position: from_json_header(headers, POSITION_HEADER),
        };

        connection.reports_positions = result.position.is_some();
        let generation = self.record_probe(member, &connection.address, result);
        connection.generation = generation;
        let limit = headers.get(REQUEST_LIMIT_HEADER).filter(|_| generation.is_some());
        if let Some(limit) = limit.and_then(|limit| limit.to_str().ok()?.parse().ok()) {
            self.request_bytes_max.store(limit, Relaxed);
        }
        Some(generation.is_some() && health != ProbedMemberHealth::Stopping)
    }

    /// Updates the choice of member with the result of a health probe. Returns the current
    /// generation, or `None` unless the process belongs to the cluster.
    fn record_probe(&self, member: usize, address: &Arc<str>, result: ProbeResult) -> Option<u64> {
        let mut generation = None;
        self.update_routing(|routing| {
            // A discovered member may have been replaced during the probe.
            if routing.address(member) != Some(address) {
                return false;
            }
            let changed = routing.record_probe(member, result, Instant::now());
            generation = routing.is_verified(member).then_some(routing.identity.generation);
            changed
        });
        self.close_unused_connections();
        generation
    }
}
