//! The clients whose reads `read_order.rs` checks. They read in bursts, so that a light load has
//! enough requests in flight for the forwarder to divide them.

use super::{
    address_connection::RecordedClient,
    address_history::AddressHistory,
    read_order::MonotonicValue,
    timeline::{PROBE_DELAY, RunCondition},
};
use crate::{
    cluster_harness::metrics_scraper::fetch_page, http_client::HttpEndpoint, rpc::JsonRpcClient,
};
use serde::Deserialize;
use serde_json::{Value, json};
use std::time::{Duration, Instant};
use tokio::{
    sync::watch,
    time::{MissedTickBehavior, interval_at, sleep, timeout},
};

/// The number of readers that use HTTP. The forwarder divides beyond four requests in flight.
pub(crate) const HTTP_READER_COUNT: usize = 12;
/// The interval between bursts. It is no multiple of the block time, so bursts meet every phase.
const BURST_INTERVAL: Duration = Duration::from_millis(430);
/// The number of consecutive reads of one reader in a burst.
const READS_PER_BURST: usize = 3;
/// How long a healthy member may take to report its status: less than the forwarder allows a probe.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// The response of `/forwarder/status`.
#[derive(Debug, Default, Deserialize)]
struct ForwarderStatus {
    members: Vec<MemberShare>,
}

#[derive(Debug, Deserialize)]
struct MemberShare {
    primary: bool,
    requests: u64,
}

/// Reads one of `values`, the oldest receipt or the newest in each burst. Readers with the same
/// `origin` read the same value at the same time.
pub(crate) async fn read_in_bursts(
    mut client: RecordedClient,
    values: Vec<MonotonicValue>,
    origin: Instant,
) {
    let mut bursts = interval_at(origin.into(), BURST_INTERVAL);
    bursts.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        bursts.tick().await;
        let burst = origin.elapsed().as_millis() / BURST_INTERVAL.as_millis();
        let receipts = receipts_to_read(&client.history.borrow());
        let values = [&values[..], &receipts[..]].concat();
        let value = values[burst as usize % values.len()];

        for _ in 0..READS_PER_BURST {
            if client.read(value).await.is_err() {
                break;
            }
        }
    }
}

fn receipts_to_read(history: &AddressHistory) -> Vec<MonotonicValue> {
    let hashes = history.tx_hashes.first().into_iter().chain(history.tx_hashes.last());
    hashes.copied().map(MonotonicValue::ReceiptBlock).collect()
}

/// Records when a member is not ready although no fault is injected. It does not probe `/readyz`,
/// which would lengthen the member's drain.
pub(crate) async fn record_overload(member: HttpEndpoint, history: watch::Sender<AddressHistory>) {
    loop {
        sleep(BURST_INTERVAL).await;
        let sent_at = Instant::now();
        if !history.borrow().timeline.covers(RunCondition::Healthy, &(sent_at..sent_at)) {
            continue;
        }

        let mut client = JsonRpcClient::new(member.clone());
        let status =
            timeout(STATUS_TIMEOUT, client.call::<Value>("blockraft_status", json!([]))).await;
        if let Ok(Ok(status)) = status
            && status["leader"].is_u64()
            && status["fault"].is_null()
            && status["syncing"].is_null()
        {
            continue;
        }
        history.send_modify(|history| {
            history.timeline.begin(&[RunCondition::Overloaded], sent_at - BURST_INTERVAL);
            history.timeline.end(&[RunCondition::Overloaded], Instant::now() + PROBE_DELAY);
        });
    }
}

/// Counts the requests that the forwarder sends to other members than its primary.
pub(crate) async fn count_divided_requests(
    address: HttpEndpoint,
    history: watch::Sender<AddressHistory>,
) {
    let mut previous = ForwarderStatus::default();
    loop {
        sleep(BURST_INTERVAL).await;
        // The forwarder may be paused or restarting.
        let Some(status) = fetch_status(&address).await else { continue };
        for (before, now) in previous.members.iter().zip(&status.members) {
            if !before.primary && !now.primary {
                let added = now.requests.saturating_sub(before.requests);
                history.send_modify(|history| history.report.read_order.divided_requests += added);
            }
        }
        previous = status;
    }
}

async fn fetch_status(address: &HttpEndpoint) -> Option<ForwarderStatus> {
    let response = fetch_page(address, "/forwarder/status").await.ok()?;
    let (_, body) = response.split_once("\r\n\r\n")?;
    serde_json::from_str(body).ok()
}
