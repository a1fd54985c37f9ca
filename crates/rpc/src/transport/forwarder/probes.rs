//! Probes the members. A probe also reads a member's membership and clock, and extends the
//! deadlines of its running requests.

use super::{
    identity::{MEMBERSHIP, Membership},
    members::{Link, Members, is_closing, own_call},
    routing::Health,
};
use crate::{
    context::retry::stamp::{CLOCK, EXTENSION, from_header, to_header},
    transport::filter::REQUEST_LIMIT,
};
use http::{Request, StatusCode};
use serde_json::Value;
use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};

/// Interval between probes of a member.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// A member that does not respond to a probe within this time is considered down.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);
/// The call from which the membership of an earlier release is read.
const STATUS_CALL: &str = r#"{"jsonrpc":"2.0","id":0,"method":"blockraft_status"}"#;

impl Members {
    pub(super) async fn keep_probing(self: Arc<Self>, member: usize) {
        let mut reusable = None;
        loop {
            reusable =
                timeout(PROBE_TIMEOUT, self.probe_any(member, reusable)).await.ok().flatten();
            if reusable.is_none() {
                self.record(member, Health::Down, None);
            }
            tokio::select! {
                () = sleep(PROBE_INTERVAL) => {}
                () = self.members[member].suspected.notified() => {}
            }
        }
    }

    /// Probes on the connection of the last probe, or else on a new one. Returns the connection
    /// that worked.
    async fn probe_any(&self, member: usize, reusable: Option<Link>) -> Option<Link> {
        if let Some(mut connection) = reusable
            && self.probe(member, &mut connection).await.is_some()
        {
            return Some(connection);
        }
        let mut connection = self.open(member).await?;
        self.probe(member, &mut connection).await?;
        Some(connection)
    }

    /// Probes the process at the other end of a connection, and records the result. Returns whether
    /// it is a member of the cluster and takes requests; `None` if it does not respond like a node.
    pub(super) async fn probe(&self, member: usize, connection: &mut Link) -> Option<bool> {
        let mut request = Request::get("/readyz");
        if let Some(extension) = self.stamps.extension(member) {
            request = request.header(EXTENSION, to_header(&extension));
        }
        let response = connection.fetch(request, "").await?;
        let headers = response.headers();
        self.stamps.record_clock(member, from_header(headers, CLOCK));
        let report: Value = serde_json::from_slice(response.body()).unwrap_or_default();
        let health = if response.status() == StatusCode::OK {
            Health::Ready
        } else if is_closing(headers) {
            Health::Stopping
        } else {
            Health::Unready { block: report["block"].as_u64()? }
        };
        let membership = match (report["nodeId"].as_u64(), headers.get(MEMBERSHIP)) {
            (None, _) => None,
            (Some(number), Some(header)) => Membership::from_header(number, header),
            (Some(number), None) if health == Health::Stopping => voters(number, &report),
            (Some(number), None) => {
                let status = connection.fetch(own_call(), STATUS_CALL).await?;
                listed_members(number, status.body()).or_else(|| voters(number, &report))
            }
        };
        let generation = self.record(member, health, membership);
        connection.generation = generation;
        let limit = headers.get(REQUEST_LIMIT).filter(|_| generation.is_some());
        if let Some(limit) = limit.and_then(|limit| limit.to_str().ok()?.parse().ok()) {
            self.request_bytes_max.store(limit, Relaxed);
        }
        Some(generation.is_some() && health != Health::Stopping)
    }

    /// Updates the routing with the result of a probe. Returns the cluster's generation if the
    /// process belongs to the cluster.
    fn record(&self, member: usize, health: Health, membership: Option<Membership>) -> Option<u64> {
        let address = &self.members[member].address;
        let mut generation = None;
        self.routing.send_if_modified(|routing| {
            let previous = routing.current;
            let previous_generation = routing.identity.generation;
            let was_foreign = routing.is_foreign(member);
            let changed = routing.record_probe(member, health, membership, Instant::now());
            if routing.identity.generation != previous_generation {
                tracing::warn!(
                    "the cluster address now serves a different cluster, because a majority of its addresses belong to it"
                );
            } else if routing.is_foreign(member) && !was_foreign {
                tracing::warn!(
                    %address,
                    "the cluster address does not use this address, because its process is not a member of the cluster"
                );
            }
            if routing.current != previous {
                let [from, to] = [previous, routing.current].map(|it| &self.members[it].address);
                tracing::info!(
                    %from, %to, reason = ?routing.health[previous],
                    "the cluster address now forwards requests to a different member"
                );
            }
            let is_member = routing.identity.recognizes(member) == Some(true);
            generation = is_member.then_some(routing.identity.generation);
            changed
        });
        generation
    }
}

/// Returns the membership in a response to [`STATUS_CALL`]. A member may not serve that namespace.
fn listed_members(reporter_number: u64, response: &[u8]) -> Option<Membership> {
    let response: Value = serde_json::from_slice(response).ok()?;
    let members = response["result"]["members"].as_array()?.iter();
    let members = members.filter_map(|it| Some((it["id"].as_u64()?, it["raftAddr"].as_str())));
    Membership::without_ids(reporter_number, members)
}

/// Returns the membership in the body of `/readyz`, which has only the voters' numbers.
fn voters(reporter_number: u64, report: &Value) -> Option<Membership> {
    let numbers = report["voters"].as_array()?.iter().filter_map(Value::as_u64);
    Membership::without_ids(reporter_number, numbers.map(|number| (number, None)))
}
