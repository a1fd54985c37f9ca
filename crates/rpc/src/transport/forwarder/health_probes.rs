//! Probes the members. A probe also reads a member's membership and clock, and extends the
//! deadlines of its running requests.

use super::{
    cluster_identity::{MEMBERSHIP_HEADER, MembershipReport},
    member_connections::{
        MemberHttpConnection, RpcForwarderBackends, has_connection_close, json_rpc_post,
    },
    routing::ProbedMemberHealth,
};
use crate::{
    context::proxy_retry::idempotency_key::{
        CLOCK_HEADER, DEADLINE_EXTENSION_HEADER, from_json_header, to_json_header,
    },
    transport::http_middleware::REQUEST_LIMIT_HEADER,
};
use http::{Request, StatusCode};
use serde_json::Value;
use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};

/// Interval between the forwarding proxy's health probes of a member.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// A member that does not respond to a probe within this time is considered down.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);
/// A probe that ends this long after its timeout shows that the forwarder itself was paused.
const PROBE_OVERRUN_MAX: Duration = Duration::from_millis(250);
/// The `blockraft_status` request with which the membership is read from a node of an earlier
/// release.
const STATUS_CALL: &str = r#"{"jsonrpc":"2.0","id":0,"method":"blockraft_status"}"#;

impl RpcForwarderBackends {
    pub(super) async fn run_probe_loop(self: Arc<Self>, member: usize) {
        let mut reusable = None;
        loop {
            let started_at = Instant::now();
            reusable = timeout(PROBE_TIMEOUT, self.probe_or_reconnect(member, reusable))
                .await
                .ok()
                .flatten();
            let was_paused = started_at.elapsed() > PROBE_TIMEOUT + PROBE_OVERRUN_MAX;
            if reusable.is_none() && !was_paused {
                self.record_probe(member, ProbedMemberHealth::Down, None);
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
        let mut request = Request::get("/readyz");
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
        let membership = match (report["nodeId"].as_u64(), headers.get(MEMBERSHIP_HEADER)) {
            (None, _) => None,
            (Some(number), Some(header)) => MembershipReport::from_header(number, header),
            (Some(number), None) if health == ProbedMemberHealth::Stopping => {
                membership_from_readyz(number, &report)
            }
            (Some(number), None) => {
                let status = connection.fetch(json_rpc_post(), STATUS_CALL).await?;
                membership_from_status(number, status.body())
                    .or_else(|| membership_from_readyz(number, &report))
            }
        };
        let generation = self.record_probe(member, health, membership);
        connection.generation = generation;
        let limit = headers.get(REQUEST_LIMIT_HEADER).filter(|_| generation.is_some());
        if let Some(limit) = limit.and_then(|limit| limit.to_str().ok()?.parse().ok()) {
            self.request_bytes_max.store(limit, Relaxed);
        }
        Some(generation.is_some() && health != ProbedMemberHealth::Stopping)
    }

    /// Updates the choice of member with the result of a health probe. Returns the number of times
    /// that the forwarder has switched clusters, or `None` unless the process belongs to the
    /// current one.
    fn record_probe(
        &self,
        member: usize,
        health: ProbedMemberHealth,
        membership: Option<MembershipReport>,
    ) -> Option<u64> {
        let address = &self.endpoints[member].address;
        let mut generation = None;
        self.routing.send_if_modified(|routing| {
            let previous = routing.current_member;
            let previous_generation = routing.identity.generation;
            let was_foreign = routing.is_foreign_process(member);
            let changed = routing.record_probe(member, health, membership, Instant::now());
            if routing.identity.generation != previous_generation {
                tracing::warn!(
                    "the cluster address now serves a different cluster, because a majority of its addresses belong to it"
                );
            } else if routing.is_foreign_process(member) && !was_foreign {
                tracing::warn!(
                    %address,
                    "the cluster address does not use this address, because its process is not a member of the cluster"
                );
            }
            if routing.current_member != previous {
                self.close_idle_connections(previous);
                let [from, to] = [previous, routing.current_member].map(|it| &self.endpoints[it].address);
                tracing::info!(
                    %from, %to, reason = ?routing.health[previous],
                    "the cluster address now forwards requests to a different member"
                );
            }
            let is_member = routing.identity.is_member(member) == Some(true);
            generation = is_member.then_some(routing.identity.generation);
            changed
        });
        generation
    }
}

/// Returns the membership in a response to [`STATUS_CALL`]. A member may not serve that namespace.
fn membership_from_status(reporter_number: u64, response: &[u8]) -> Option<MembershipReport> {
    let response: Value = serde_json::from_slice(response).ok()?;
    let members = response["result"]["members"].as_array()?.iter();
    let members = members.filter_map(|it| Some((it["id"].as_u64()?, it["raftAddr"].as_str())));
    MembershipReport::without_raft_ids(reporter_number, members)
}

/// Returns the membership in the body of `/readyz`, which has only the voters' numbers.
fn membership_from_readyz(reporter_number: u64, report: &Value) -> Option<MembershipReport> {
    let numbers = report["voters"].as_array()?.iter().filter_map(Value::as_u64);
    MembershipReport::without_raft_ids(reporter_number, numbers.map(|number| (number, None)))
}
