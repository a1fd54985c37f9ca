//! Follows the head for a subscription to heads, logs or receipts.
//!
//! The subscription has a cursor in the member's [`HeadHistory`]. It first sends the changes after
//! that cursor, and then follows new ones. The cursor is valid on every member, so a subscription
//! on a [resumable](blockraft_rpc_transport::protocol) WebSocket can move to another.

use super::{BlockSubscription, notify_head_change};
use crate::context::{
    RpcApi,
    head_event::HeadEvent,
    subscription_events::next_event,
    websocket_session::{SubscriptionEndReason, SubscriptionSender},
};
use blockraft_api::{HeadChange, HeadChangeNotification, HeadHistory, HeadHistoryCursor};
use futures::FutureExt;
use std::{convert::Infallible, sync::Arc, time::Duration};

/// The interval in blocks at which a subscription without matching logs still advances its cursor.
const CHECKPOINT_BLOCK_INTERVAL: u64 = 64;
/// The number of attempts to read the history for a subscription. The workers may be busy, and a
/// block that is being unwound is briefly neither in the store nor in the history.
const READ_ATTEMPT_COUNT: usize = 20;
/// The delay between two attempts to read the history.
const READ_RETRY_DELAY: Duration = Duration::from_millis(50);

/// A subscription to heads, logs or receipts, with the point up to which it has been notified.
pub(super) struct HeadSubscription<'a> {
    pub(super) api: &'a Arc<RpcApi>,
    pub(super) subscriber: &'a SubscriptionSender,
    pub(super) content: Arc<BlockSubscription>,
    pub(super) cursor: HeadHistoryCursor,
}

impl HeadSubscription<'_> {
    /// Sends the notifications of every head change after the cursor, until the subscription ends.
    pub(super) async fn run(mut self) -> Result<Infallible, SubscriptionEndReason> {
        loop {
            let content = self.content.clone();
            let mut events = self.api.head_relay.subscribe(move |event| {
                event.cursor.head.number % CHECKPOINT_BLOCK_INTERVAL == 0
                    || content.may_match(event)
            });
            self.catch_up().await?;
            // An overflow of the queue or a state transfer ends this loop, and the history fills
            // the gap.
            loop {
                let event = tokio::select! {
                    () = self.subscriber.wait_for_close() => return Err(SubscriptionEndReason::ClientClosed),
                    event = next_event(&mut events) => event,
                };
                let Some(event) = event else { break };
                if matches!(event.change, HeadChange::StateTransferred) {
                    break;
                }
                if event.cursor.position > self.cursor.position {
                    self.notify(&event).await?;
                }
            }
        }
    }

    /// Notifies the subscriber of the head changes between its cursor and this member's head. The
    /// cursor may also be ahead of that head.
    async fn catch_up(&mut self) -> Result<(), SubscriptionEndReason> {
        while self.cursor.position < self.api.head_history.latest_cursor().position {
            let cursor = self.cursor;
            let records = self
                .read_history(move |api, history| history.changes_after(&api.store, cursor))
                .await?;
            for record in records {
                if self.subscriber.wait_for_close().now_or_never().is_some() {
                    return Err(SubscriptionEndReason::ClientClosed);
                }
                let head = record.cursor.head;
                let change = match record.unwound_blocks {
                    Some(blocks) => HeadChange::BlocksUnwound(blocks),
                    None => HeadChange::BlockAdded(
                        self.read_history(move |api, history| history.find_block(&api.store, head))
                            .await?,
                    ),
                };
                let event =
                    HeadEvent::new(HeadChangeNotification { change, cursor: record.cursor });
                self.notify(&event).await?;
            }
        }
        Ok(())
    }

    async fn notify(&mut self, event: &HeadEvent) -> Result<(), SubscriptionEndReason> {
        if matches!(*self.content, BlockSubscription::Logs { .. })
            && matches!(event.change, HeadChange::BlocksUnwound(_))
            && self.api.head_history.is_partial_unwind(event.cursor)
        {
            return Err(SubscriptionEndReason::MissedEvents);
        }

        notify_head_change(self.api, self.subscriber, &self.content, event).await?;
        self.cursor = event.cursor;
        self.subscriber.send_checkpoint(event.cursor).await
    }

    /// Reads the history of head changes on a worker thread, until `read` has a result.
    async fn read_history<T: Send + 'static>(
        &self,
        read: impl FnOnce(&RpcApi, &HeadHistory) -> Option<T> + Copy + Send + 'static,
    ) -> Result<T, SubscriptionEndReason> {
        for _ in 0..READ_ATTEMPT_COUNT {
            let api = self.api.clone();
            let work = move || Ok(read(&api, &api.head_history));
            if let Ok(Some(result)) = self.api.workers.run_read(work).await {
                return Ok(result);
            }
            tokio::time::sleep(READ_RETRY_DELAY).await;
        }
        Err(SubscriptionEndReason::MissedEvents)
    }
}
