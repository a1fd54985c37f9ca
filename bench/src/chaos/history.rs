//! One client per member that polls the latest block, and the history of the responses.

use crate::{http::Endpoint, rpc::Client};
use alloy_primitives::{B256, U64};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, UNIX_EPOCH},
};
use tokio::{sync::watch, task::JoinSet};

const PAUSE: Duration = Duration::from_millis(50);
const HEADER: &str = "x-blockraft-consistency: linearizable\r\n";
const HEIGHTS_PER_REQUEST: usize = 200;

/// Running clients, one per member, that poll the latest block.
#[derive(Debug)]
pub(crate) struct Readers {
    history: watch::Sender<History>,
    _tasks: JoinSet<()>,
}

/// The blocks that clients have seen.
#[derive(Debug, Default)]
pub(crate) struct History {
    hashes: BTreeMap<u64, BTreeSet<B256>>,
    /// Whether all members support the header that requests linearizable reads.
    is_linearizable: bool,
    report: ReadReport,
}

/// Results of the consistency checks on the blocks that clients have read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ReadReport {
    /// Number of linearizable reads that got a response.
    pub(crate) reads: u64,
    /// Number of reads that returned an older block than one that a client had seen before the
    /// call.
    pub(crate) reads_went_back: u64,
    /// Number of heights at which clients saw more than one block, during the run or at its end.
    pub(crate) heights_with_two_hashes: usize,
    /// The largest amount by which a block's timestamp was ahead of real time, in seconds.
    pub(crate) time_ahead_s: u64,
}

#[derive(Debug, Deserialize)]
struct Block {
    number: U64,
    hash: B256,
    timestamp: U64,
}

impl Readers {
    /// Starts a client for each member.
    pub(crate) fn start(endpoints: &[Endpoint]) -> Self {
        let history = watch::Sender::new(History::default());
        let tasks = endpoints.iter().map(|endpoint| read(endpoint.clone(), history.clone()));
        Self { _tasks: tasks.collect(), history }
    }

    /// Checks the order of reads from now on. Release 850412d has no linearizable reads.
    pub(crate) fn expect_linearizable(&self) {
        self.history.send_modify(|history| history.is_linearizable = true);
    }

    /// Returns the highest block number that any client has seen so far.
    pub(crate) fn height(&self) -> u64 {
        self.history.borrow().height()
    }

    /// Stops the clients and returns the blocks that they have seen.
    pub(crate) fn stop(self) -> History {
        self.history.send_replace(History::default())
    }
}

impl History {
    /// Returns the highest block number in the history.
    pub(crate) fn height(&self) -> u64 {
        self.hashes.last_key_value().map_or(0, |(height, _)| *height)
    }

    /// Compares every block that was seen with a member's final chain.
    pub(crate) async fn finish(mut self, endpoint: &Endpoint) -> anyhow::Result<ReadReport> {
        let mut client = Client::new(endpoint.clone());
        let params: Vec<_> = self.hashes.keys().map(|n| json!([U64::from(*n), false])).collect();
        for params in params.chunks(HEIGHTS_PER_REQUEST) {
            for block in client.batch("eth_getBlockByNumber", params.to_vec()).await? {
                self.record(&block, None, unix_s());
            }
        }
        Ok(self.report)
    }

    /// Returns the lowest height that a read which begins now may return, if reads are
    /// linearizable.
    fn floor(&self) -> Option<u64> {
        self.is_linearizable.then(|| self.height())
    }

    fn record(&mut self, block: &Block, height_min: Option<u64>, now_s: u64) {
        let report = &mut self.report;
        let height = block.number.to();
        let hashes = self.hashes.entry(height).or_default();
        report.heights_with_two_hashes +=
            usize::from(hashes.insert(block.hash) && hashes.len() == 2);
        let ahead_s = block.timestamp.to::<u64>().saturating_sub(now_s);
        report.time_ahead_s = report.time_ahead_s.max(ahead_s);
        if let Some(height_min) = height_min {
            report.reads += 1;
            report.reads_went_back += u64::from(height < height_min);
        }
    }
}

async fn read(endpoint: Endpoint, history: watch::Sender<History>) {
    let mut client = Client::new(endpoint).with_header(HEADER);
    loop {
        let height_min = history.borrow().floor();
        // A member that is down or partitioned does not respond.
        if let Ok(block) = client.call("eth_getBlockByNumber", json!(["latest", false])).await {
            history.send_modify(|history| history.record(&block, height_min, unix_s()));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

fn unix_s() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_checker_counts_stale_reads_conflicting_block_hashes_and_future_timestamps() {
        let block = |number: u64, hash, timestamp: u64| Block {
            number: U64::from(number),
            hash: B256::with_last_byte(hash),
            timestamp: U64::from(timestamp),
        };
        let mut history = History { is_linearizable: true, ..History::default() };
        let concurrent = history.floor();
        history.record(&block(5, 5, 100), concurrent, 100);
        history.record(&block(4, 4, 99), concurrent, 100);
        assert_eq!(history.report, ReadReport { reads: 2, ..ReadReport::default() });

        history.record(&block(4, 4, 99), history.floor(), 100);
        history.record(&block(5, 6, 170), history.floor(), 100);
        let expected = ReadReport {
            reads: 4,
            reads_went_back: 1,
            heights_with_two_hashes: 1,
            time_ahead_s: 70,
        };
        assert_eq!(history.report, expected);
    }
}
