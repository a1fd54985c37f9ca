//! The clients whose reads `read_order.rs` checks. They read in bursts, so that a light load has
//! enough requests in flight for the forwarder to divide them.

use super::{
    address_connection::RecordedClient, address_history::AddressHistory, read_order::MonotonicValue,
};
use crate::{cluster_harness::metrics_scraper::fetch_page, http_client::HttpEndpoint};
use alloy_primitives::U64;
use serde::Deserialize;
use serde_json::json;
use std::time::{Duration, Instant};
use tokio::{
    sync::watch,
    time::{MissedTickBehavior, interval_at, sleep},
};

/// The number of readers that use HTTP. The forwarder divides beyond four requests in flight.
pub(crate) const HTTP_READER_COUNT: usize = 12;
/// The interval between bursts. It is no multiple of the block time, so bursts meet every phase.
const BURST_INTERVAL: Duration = Duration::from_millis(430);
/// The number of consecutive reads of one reader in a burst.
const READS_PER_BURST: usize = 3;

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

/// Reads one of `values` in each burst. Readers with the same `origin` read the same value at the
/// same time.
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
        let value = values[burst as usize % values.len()];
        let nonce = |sender, tag| ("eth_getTransactionCount", vec![json!(sender), json!(tag)]);
        let (method, params) = match value {
            MonotonicValue::BlockNumber => ("eth_blockNumber", Vec::new()),
            MonotonicValue::LatestNonce(sender) => nonce(sender, "latest"),
            MonotonicValue::PendingNonce(sender) => nonce(sender, "pending"),
        };

        for _ in 0..READS_PER_BURST {
            let read = client.history.borrow().order.start_read(value, Instant::now());
            let Ok(result) = client.call::<U64>(method, params.clone()).await else { break };
            let now = Instant::now();
            client.history.send_modify(|it| it.order.complete_read(read, result.to(), now));
        }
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
        // The forwarder may be paused.
        let Some(status) = fetch_status(&address).await else { continue };
        for (before, now) in previous.members.iter().zip(&status.members) {
            if !before.primary && !now.primary {
                let added = now.requests.saturating_sub(before.requests);
                history.send_modify(|history| history.order.divided_requests += added);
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
