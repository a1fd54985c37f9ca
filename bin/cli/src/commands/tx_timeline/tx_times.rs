//! The times at which a transaction was received and included.

use alloy_primitives::U64;
use blockraft_api::TxTimeline;
use blockraft_storage::state_transfer::backup::format_utc_time;
use jsonrpsee::{core::client::ClientT, http_client::HttpClient};
use serde::{Deserialize, Serialize};

/// The times of an included transaction. A field is `None` if no member knows it any more, or if
/// the client may not read it.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct TxTimes {
    /// The time at which the gateway received the transaction.
    received_unix_ms: Option<u64>,
    /// The time at which its block became visible: at the gateway, or else at the first member.
    applied_unix_ms: Option<u64>,
    /// The timestamp of its block, in Unix seconds.
    block_time: Option<u64>,
}

#[derive(Deserialize)]
struct BlockTimestamp {
    timestamp: U64,
}

impl TxTimes {
    /// Takes both times from the gateway's clock, if its timeline is known.
    pub(super) fn from_timelines(gateway: Option<&TxTimeline>, all: &[TxTimeline]) -> Self {
        let applied = |timeline: &TxTimeline| unix_ms(timeline, timeline.stages.applied);
        Self {
            received_unix_ms: gateway.and_then(|it| unix_ms(it, it.stages.received)),
            applied_unix_ms: gateway
                .and_then(applied)
                .or_else(|| all.iter().filter_map(applied).min()),
            block_time: None,
        }
    }

    /// Adds the timestamp of the transaction's block, if the node serves it.
    pub(super) async fn fetch_block_time(&mut self, client: &HttpClient, number: U64) {
        let block: Result<Option<BlockTimestamp>, _> =
            client.request("eth_getBlockByNumber", (number, false)).await;
        self.block_time = block.ok().flatten().map(|block| block.timestamp.to());
    }

    /// Returns a line with the known times, if there are any.
    pub(super) fn line(&self) -> Option<String> {
        let mut steps = Vec::new();
        if let Some(received) = self.received_unix_ms {
            steps.push(format!("received at {}", format_utc_time(received / 1000)));
        }
        if let Some(applied) = self.applied_unix_ms {
            steps.push(match self.received_unix_ms {
                Some(received) => format!("applied {} ms later", applied.saturating_sub(received)),
                None => format!("applied at {}", format_utc_time(applied / 1000)),
            });
        }
        if let Some(time) = self.block_time {
            steps.push(format!("block time {}", format_utc_time(time)));
        }
        (!steps.is_empty()).then(|| steps.join(" · "))
    }
}

/// Returns the time of one of a timeline's stages, in Unix milliseconds.
fn unix_ms(timeline: &TxTimeline, stage_micros: Option<u64>) -> Option<u64> {
    Some(timeline.start_unix_micros.saturating_add(stage_micros?) / 1000)
}

#[cfg(test)]
mod tests {
    use super::*;
    use blockraft_api::TxStageTimes;

    #[test]
    fn duration_is_measured_on_the_gateways_clock() {
        let timeline = |start_ms: u64, received| TxTimeline {
            start_unix_micros: (1_799_547_644_000 + start_ms) * 1000,
            stages: TxStageTimes { received, applied: Some(212_000), ..TxStageTimes::default() },
            ..TxTimeline::default()
        };
        let all = [timeline(0, None), timeline(5000, Some(0))];

        let times = TxTimes::from_timelines(Some(&all[1]), &all);
        assert_eq!(
            times.line().unwrap(),
            "received at 2027-01-10T02:20:49Z · applied 212 ms later"
        );
        let times = TxTimes::from_timelines(None, &all);
        assert_eq!(times.line().unwrap(), "applied at 2027-01-10T02:20:44Z");
        assert_eq!(TxTimes::from_timelines(None, &[]).line(), None);
    }
}
