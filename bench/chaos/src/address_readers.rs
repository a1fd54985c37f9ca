//! The clients whose reads `read_order.rs` checks. They read in bursts, so that a light load has
//! enough requests in flight for the forwarder to divide them.

use super::{
    address_connection::RecordedClient,
    address_history::{AddressHistory, read_order::MonotonicValue},
};
use std::time::{Duration, Instant};
use tokio::time::{MissedTickBehavior, interval_at};

/// The number of readers that use HTTP. The forwarder divides beyond four requests in flight.
pub(crate) const HTTP_READER_COUNT: usize = 12;
/// The interval between bursts. It is no multiple of the block time, so bursts meet every phase.
const BURST_INTERVAL: Duration = Duration::from_millis(430);
/// The number of consecutive reads of one reader in a burst.
const READS_PER_BURST: usize = 3;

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
