//! The tasks that poll the forwarder and the members for `cluster_samples.rs`.

use super::{
    address_connection::RecordedClient,
    address_history::AddressHistory,
    cluster_samples::{ForwarderState, MemberState, SAMPLE_GAP_MAX},
};
use alloy_primitives::U64;
use blockraft_harness::{cluster_harness::metrics_scraper::fetch_page, http_client::HttpEndpoint};
use serde::Deserialize;
use serde_json::json;
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// The content of `/forwarder/metrics`.
#[derive(Debug, Default, PartialEq, Eq)]
struct ForwarderMetrics {
    state: ForwarderState,
    /// The number of served requests, by node id.
    requests: BTreeMap<u64, u64>,
}

/// Records the states of member `id`. The client keeps its connection, so that every restart fails
/// a request. It does not probe `/readyz`, which would lengthen the member's drain.
pub(crate) async fn sample_member(mut client: RecordedClient, id: u64) {
    loop {
        let now = Instant::now();
        let known_head = client.history.borrow().samples.highest_head(&(now..now));
        sleep(SAMPLE_INTERVAL).await;

        let sent_at = Instant::now();
        let state = timeout(SAMPLE_GAP_MAX, fetch_member_state(&mut client, known_head)).await;
        client.history.send_modify(|history| {
            let member = history.samples.members.entry(id).or_default();
            member.states.push(sent_at..Instant::now(), state.ok().flatten());
        });
    }
}

/// Records the forwarder's states, and counts the requests that it sends to other members than its
/// primary. It reaches node 1 at `first_link_port`.
pub(crate) async fn sample_forwarder(
    address: HttpEndpoint,
    first_link_port: u16,
    history: watch::Sender<AddressHistory>,
) {
    let mut previous = ForwarderMetrics::default();
    loop {
        sleep(SAMPLE_INTERVAL).await;
        let sent_at = Instant::now();
        let page = fetch_page(&address, "/forwarder/metrics").await.unwrap_or_default();
        let metrics = ForwarderMetrics::parse(&page, first_link_port);

        history.send_modify(|history| {
            let state = metrics.as_ref().map(|metrics| metrics.state.clone());
            history.samples.forwarder.push(sent_at..Instant::now(), state);
            if let Some(metrics) = metrics {
                history.report.read_order.divided_requests += metrics.divided_since(&previous);
                previous = metrics;
            }
        });
    }
}

async fn fetch_member_state(client: &mut RecordedClient, known_head: u64) -> Option<MemberState> {
    let earliest = vec![json!("earliest"), json!(false)];
    let block = client.post("eth_getBlockByNumber", earliest).await.ok()?;
    let status = client.post("blockraft_status", Vec::new()).await.ok()?;

    let first_block = U64::deserialize(&block["number"]).ok()?.to();
    let head = status["blockNumber"].as_u64()?;
    let is_ready =
        status["leader"].is_u64() && status["fault"].is_null() && status["syncing"].is_null();
    Some(MemberState { is_in_sync: is_ready && head >= known_head, first_block, head })
}

impl ForwarderMetrics {
    /// Parses a page of metrics. Returns `None` if it names no primary.
    fn parse(page: &str, first_link_port: u16) -> Option<Self> {
        let mut metrics = Self::default();
        for line in page.lines().filter_map(|line| line.strip_prefix("blockraft_forwarder_")) {
            if let Some(count) = line.strip_prefix("primary_changes_total ") {
                metrics.state.primary_changes = count.parse().ok()?;
            }
            let Some((name, rest)) = line.split_once("{member=\"127.0.0.1:") else { continue };
            let (port, value) = rest.split_once("\"} ")?;
            let id = port.parse::<u64>().ok()?.checked_sub(first_link_port.into())? + 1;
            match (name, value) {
                ("member_primary", "1") => metrics.state.primary = id,
                ("member_ready", "1") => _ = metrics.state.ready.insert(id),
                ("requests_total", _) => _ = metrics.requests.insert(id, value.parse().ok()?),
                _ => {}
            }
        }
        (metrics.state.primary != 0).then_some(metrics)
    }

    fn divided_since(&self, earlier: &Self) -> u64 {
        let primaries = [earlier.state.primary, self.state.primary];
        self.requests
            .iter()
            .filter(|(id, _)| !primaries.contains(id))
            .filter_map(|(id, count)| count.checked_sub(*earlier.requests.get(id)?))
            .sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_name_members_by_the_ports_of_their_links() {
        let page = r#"# TYPE blockraft_forwarder_primary_changes_total counter
blockraft_forwarder_primary_changes_total 7
blockraft_forwarder_requests_total{member="127.0.0.1:300"} 5
blockraft_forwarder_requests_total{member="127.0.0.1:303"} 9
blockraft_forwarder_member_primary{member="127.0.0.1:300"} 0
blockraft_forwarder_member_primary{member="127.0.0.1:303"} 1
blockraft_forwarder_member_ready{member="127.0.0.1:300"} 1
blockraft_forwarder_member_ready{member="127.0.0.1:303"} 0
"#;
        let metrics = ForwarderMetrics::parse(page, 300).unwrap();
        let state = ForwarderState { primary: 4, primary_changes: 7, ready: [1].into() };
        assert_eq!(metrics.state, state);

        let earlier = ForwarderMetrics { state, requests: [(1, 2), (4, 1)].into() };
        assert_eq!(metrics.divided_since(&earlier), 3);
        assert_eq!(ForwarderMetrics::parse("", 300), None);
    }
}
