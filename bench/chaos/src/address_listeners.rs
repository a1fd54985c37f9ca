//! The clients whose filters and subscriptions `event_streams.rs` checks.

use super::{
    address_connection::RecordedClient,
    address_history::{
        event_streams::{ChainEvent, EventStream, StreamEnd},
        read_order::{MonotonicValue, ObservationSource},
        stream_failures::StreamFailure,
    },
    feature_selection::LOGGER_CONTRACT,
};
use alloy_primitives::{B256, U64};
use jsonrpsee::core::client::SubscriptionClientT;
use serde::Deserialize;
use serde_json::{Value, json};
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// The interval between the polls of a filter, and before a listener tries again.
const POLL_INTERVAL: Duration = Duration::from_millis(150);
/// How long a socket may stay open after one of its subscriptions has ended.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The fields of a header, a block or a log that identify it.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct EventFields {
    #[serde(alias = "blockHash")]
    hash: B256,
    #[serde(alias = "blockNumber", default)]
    number: U64,
    log_index: Option<U64>,
    #[serde(default)]
    removed: bool,
}

impl EventFields {
    pub(crate) fn to_event(&self) -> ChainEvent {
        (self.hash, self.log_index.map(|index| index.to()))
    }
}

/// A listener's stream in the history.
struct RecordedStream {
    client: RecordedClient,
    index: usize,
    /// The time of the last successful poll or notification.
    served_at: Instant,
    reached_block: u64,
}

impl RecordedStream {
    fn new(client: &RecordedClient, is_filter: bool, has_logs: bool, sent_at: Instant) -> Self {
        let kind = if is_filter { "filter" } else { "subscription" };
        let events = if has_logs { "logs" } else { "blocks" };
        let stream = EventStream {
            name: format!("{kind} of {events} over {}", client.transport_name()),
            is_filter,
            has_logs,
            creation: sent_at..Instant::now(),
            events: Vec::new(),
            end: None,
        };
        let index = client.history.borrow().streams.len();
        client.history.send_modify(|history| history.streams.push(stream));
        let reached_block = client.history.borrow().block_shown_before(sent_at);
        Self { client: client.clone(), index, served_at: sent_at, reached_block }
    }

    /// Records a successful poll, which has reached every block that was shown before it.
    fn record_poll(&mut self, events: Vec<Value>, sent_at: Instant) {
        self.served_at = sent_at;
        self.reached_block = self.client.history.borrow().block_shown_before(sent_at);
        for event in events {
            self.record(event, sent_at);
        }
    }

    /// Records a block hash, a header or a log. Anything else becomes an event of no block.
    fn record(&mut self, event: Value, requested_at: Instant) {
        let fields = if event.is_string() { json!({ "hash": event }) } else { event };
        let fields: EventFields = serde_json::from_value(fields).unwrap_or_default();
        let span = requested_at..Instant::now();
        self.client.history.send_modify(|history| {
            history.streams[self.index].record(fields.to_event(), fields.removed, span);
        });

        self.served_at = requested_at;
        if !fields.removed && !fields.number.is_zero() {
            self.reached_block = fields.number.to();
            let source = ObservationSource::Event;
            self.client.observe(
                MonotonicValue::BlockNumber,
                self.reached_block,
                source,
                requested_at,
            );
        }
    }

    fn failure(&self, at: Instant, error: String) -> StreamEnd {
        let silence = self.served_at..at;
        StreamEnd::Failed(StreamFailure { error, silence, reached_block: self.reached_block })
    }

    fn end(&self, end: StreamEnd) {
        self.client.history.send_modify(|history| history.streams[self.index].end = Some(end));
    }
}

/// Polls a filter of logs or blocks. Installs a new one when it is lost, or has returned
/// `event_count_max` events.
pub(crate) async fn poll_filter(
    mut client: RecordedClient,
    has_logs: bool,
    event_count_max: usize,
) {
    loop {
        sleep(POLL_INTERVAL).await;
        let sent_at = Instant::now();
        let installed = if has_logs {
            client.call::<Value>("eth_newFilter", vec![json!({ "address": LOGGER_CONTRACT })]).await
        } else {
            client.call("eth_newBlockFilter", Vec::new()).await
        };
        let Ok(id) = installed else { continue };

        let mut stream = RecordedStream::new(&client, true, has_logs, sent_at);
        let mut event_count = 0;
        let mut end = StreamEnd::Replaced;
        while event_count < event_count_max {
            sleep(POLL_INTERVAL).await;
            let sent_at = Instant::now();
            let polled = client.call::<Vec<Value>>("eth_getFilterChanges", vec![id.clone()]).await;
            match polled.map_err(|error| format!("{error:#}")) {
                Ok(events) => {
                    event_count += events.len();
                    stream.record_poll(events, sent_at);
                }
                Err(error) if error.contains("filter not found") || error.contains("pruned") => {
                    end = stream.failure(Instant::now(), error);
                    break;
                }
                Err(_) => {}
            }
        }
        stream.end(end);
    }
}

/// Follows a subscription to logs or heads, and subscribes again when its socket is closed.
pub(crate) async fn follow_subscription(client: RecordedClient, has_logs: bool) {
    loop {
        sleep(POLL_INTERVAL).await;
        let params = if has_logs {
            vec![json!("logs"), json!({ "address": LOGGER_CONTRACT })]
        } else {
            vec![json!("newHeads")]
        };
        let mut sent_at = Instant::now();
        let Ok(socket) = client.websocket(&mut sent_at).await else { continue };
        let subscribed = socket.subscribe::<Value, _>("eth_subscribe", params, "eth_unsubscribe");
        let Ok(mut subscription) = subscribed.await else { continue };

        let mut stream = RecordedStream::new(&client, false, has_logs, sent_at);
        while let Some(Ok(event)) = subscription.next().await {
            stream.record(event, Instant::now());
        }
        let at = Instant::now();
        let error = match timeout(CLOSE_TIMEOUT, socket.on_disconnect()).await {
            Ok(error) => error.to_string(),
            Err(_) => "ended on an open socket".to_owned(),
        };
        stream.end(stream.failure(at, error));
    }
}
