//! Subscriptions on a [resumable](crate::context::websocket_session::resumption) WebSocket, which
//! can continue on another member.
//!
//! A subscription to heads, logs or receipts has a cursor in the member's [`HeadHistory`]. It first
//! sends the changes after that cursor, and then follows new ones. Other kinds start afresh.

use super::{
    BlockSubscription, SubscriptionKind, TOO_SLOW_MESSAGE, notify_head_change, subscription_task,
};
use crate::{
    context::{
        head_event::HeadEvent,
        shared_state::RpcApi,
        subscription_events::next_event,
        websocket_session::{
            SubscriptionEndReason, SubscriptionSender, WebSocketMessageContext,
            resumption::ResumableSubscription,
        },
    },
    error::{RpcError, RpcResult},
};
use alloy_eips::BlockNumHash;
use alloy_primitives::U128;
use blockraft_api::{HeadChange, HeadHistory, HeadHistoryCursor};
use blockraft_primitives::SealedBlock;
use futures::{FutureExt, future::BoxFuture};
use jsonrpsee::types::Params;
use std::{convert::Infallible, sync::Arc, time::Duration};

/// The error message for a subscription that ends because it has missed events.
const MISSED_EVENTS_MESSAGE: &str =
    "missed events are no longer available: subscribe again, and fetch what is missing";
/// The interval in blocks at which a subscription without matching logs still reports its position
/// to the forwarding proxy.
const CHECKPOINT_BLOCK_INTERVAL: u64 = 64;
/// The number of attempts to read a block for a subscription. While it is being unwound, it is
/// briefly neither in the store nor in the history.
const BLOCK_READ_ATTEMPT_COUNT: usize = 20;
/// The delay between two attempts to read a block for a subscription.
const BLOCK_READ_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Serves `eth_subscribe` for the forwarding proxy, and records the subscription so that it can be
/// resumed on another member.
pub(super) fn subscribe(
    api: &Arc<RpcApi>,
    message: &WebSocketMessageContext,
    params: &Params<'_>,
) -> RpcResult<U128> {
    let kind = SubscriptionKind::parse(api, params)?;
    let follows_head = matches!(kind, SubscriptionKind::Blocks(_));
    let cursor =
        api.backend.head_history().filter(|_| follows_head).map(HeadHistory::latest_cursor);
    let id = message.subscribe(|subscriber| {
        resumable_subscription_task(api.clone(), subscriber, kind, cursor)
    })?;
    let params = params.as_str().unwrap_or_default().to_owned();
    message.record_subscription(ResumableSubscription { id, params, cursor });
    Ok(id)
}

/// Continues a subscription that was made on another member, under the same id.
pub(crate) fn resume_subscription(
    api: &Arc<RpcApi>,
    message: &WebSocketMessageContext,
    subscription: &ResumableSubscription,
) -> RpcResult<()> {
    if !api.serves_namespace("eth") {
        return Err(RpcError::server(
            "this member does not serve subscriptions, because its --http.api does not include `eth`",
        ));
    }
    let kind = SubscriptionKind::parse(api, &Params::new(Some(&subscription.params)))?;
    message.subscribe_with_id(subscription.id, |subscriber| {
        resumable_subscription_task(api.clone(), subscriber, kind, subscription.cursor)
    })
}

fn resumable_subscription_task(
    api: Arc<RpcApi>,
    subscriber: SubscriptionSender,
    kind: SubscriptionKind,
    cursor: Option<HeadHistoryCursor>,
) -> BoxFuture<'static, ()> {
    let (content, cursor) = match (kind, cursor) {
        (SubscriptionKind::Blocks(content), Some(cursor)) => (content, cursor),
        (kind, _) => return subscription_task(api, subscriber, kind),
    };
    async move {
        let mut subscription = ResumableHeadSubscription { api, subscriber, content, cursor };
        let Err(end_reason) = subscription.run().await;
        match end_reason {
            SubscriptionEndReason::ClientClosed => {}
            SubscriptionEndReason::ClientTooSlow => {
                subscription.subscriber.close_with_error(TOO_SLOW_MESSAGE).await
            }
            SubscriptionEndReason::MissedEvents => {
                subscription.subscriber.close_with_error(MISSED_EVENTS_MESSAGE).await
            }
        }
    }
    .boxed()
}

/// A subscription to heads, logs or receipts that can be resumed on another member.
struct ResumableHeadSubscription {
    api: Arc<RpcApi>,
    subscriber: SubscriptionSender,
    content: Arc<BlockSubscription>,
    cursor: HeadHistoryCursor,
}

impl ResumableHeadSubscription {
    async fn run(&mut self) -> Result<Infallible, SubscriptionEndReason> {
        loop {
            let content = self.content.clone();
            let relay =
                self.subscriber.cursor_relay().ok_or(SubscriptionEndReason::MissedEvents)?;
            let mut updates = relay.subscribe(move |update| {
                update.cursor.head.number % CHECKPOINT_BLOCK_INTERVAL == 0
                    || content.may_match(&update.event)
            });
            self.catch_up().await?;
            // An overflow of the queue or a state transfer ends this loop, and the history fills
            // the gap.
            loop {
                let update = tokio::select! {
                    () = self.subscriber.wait_for_close() => return Err(SubscriptionEndReason::ClientClosed),
                    update = next_event(&mut updates) => update,
                };
                let Some(update) = update else { break };
                if matches!(update.event.change, HeadChange::StateTransferred { .. }) {
                    break;
                }
                if update.cursor.position > self.cursor.position {
                    self.notify(&update.event, update.cursor).await?;
                }
            }
        }
    }

    /// Notifies the subscriber of the head changes between its cursor and this member's head. The
    /// cursor may also be ahead of that head.
    async fn catch_up(&mut self) -> Result<(), SubscriptionEndReason> {
        let api = self.api.clone();
        let history = api.backend.head_history().ok_or(SubscriptionEndReason::MissedEvents)?;
        while self.cursor.position < history.latest_cursor().position {
            let cursor = self.cursor;
            let records = self
                .read_history(move |api, history| history.changes_after(&api.store, cursor))
                .await;
            for record in records.ok_or(SubscriptionEndReason::MissedEvents)? {
                if self.subscriber.wait_for_close().now_or_never().is_some() {
                    return Err(SubscriptionEndReason::ClientClosed);
                }
                let change = match record.unwound_blocks {
                    Some(blocks) => HeadChange::BlocksUnwound(blocks),
                    None => HeadChange::BlockAdded(
                        self.read_block_with_retries(record.cursor.head).await?,
                    ),
                };
                self.notify(&HeadEvent::new(change), record.cursor).await?;
            }
        }
        Ok(())
    }

    async fn notify(
        &mut self,
        event: &HeadEvent,
        cursor: HeadHistoryCursor,
    ) -> Result<(), SubscriptionEndReason> {
        notify_head_change(&self.api, &self.subscriber, &self.content, event).await?;
        self.cursor = cursor;
        self.subscriber.send_checkpoint(cursor).await
    }

    async fn read_block_with_retries(
        &self,
        id: BlockNumHash,
    ) -> Result<Arc<SealedBlock>, SubscriptionEndReason> {
        for _ in 0..BLOCK_READ_ATTEMPT_COUNT {
            if let Some(block) =
                self.read_history(move |api, history| history.find_block(&api.store, id)).await
            {
                return Ok(block);
            }
            tokio::time::sleep(BLOCK_READ_RETRY_DELAY).await;
        }
        Err(SubscriptionEndReason::MissedEvents)
    }

    /// Reads the history of head changes on a worker thread.
    async fn read_history<T: Send + 'static>(
        &self,
        read: impl FnOnce(&RpcApi, &HeadHistory) -> Option<T> + Send + 'static,
    ) -> Option<T> {
        let api = self.api.clone();
        let work = move || Ok(api.backend.head_history().and_then(|history| read(&api, history)));
        self.api.workers.run_read(work).await.ok()?
    }
}
