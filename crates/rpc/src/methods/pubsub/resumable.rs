//! Subscriptions on a [resumable](crate::context::session::resumption) WebSocket, which can
//! continue on another member.
//!
//! A subscription to heads or logs has a cursor in the member's [`HeadHistory`]. It first sends the
//! changes after that cursor, and then follows new ones. Other kinds of subscriptions start afresh.

use super::{Kind, LogSubscription, TOO_SLOW, follow, notify_head};
use crate::{
    context::{
        api::Api,
        head_event::HeadEvent,
        relay::next_event,
        session::resumption::NewSubscription,
        session::{EndReason, Message, Subscriber},
    },
    error::{RpcError, RpcResult},
};
use alloy_eips::BlockNumHash;
use alloy_primitives::U128;
use blockraft_api::{HeadChange, HeadCursor, HeadHistory};
use blockraft_primitives::SealedBlock;
use futures::{FutureExt, future::BoxFuture};
use jsonrpsee::types::Params;
use std::{convert::Infallible, sync::Arc, time::Duration};

/// The reason that a client gets for [`EndReason::Missed`].
const MISSED: &str =
    "missed events are no longer available: subscribe again, and read what is missing";
/// A subscription without matching logs advances its cursor at every block whose number is a
/// multiple of this.
const CHECKPOINT_BLOCK_INTERVAL: u64 = 64;
/// The number of attempts to read a block. While it is being unwound, it is briefly neither in the
/// store nor in the history.
const READ_ATTEMPT_COUNT: usize = 20;
/// The delay between two attempts to read a block.
const READ_PAUSE: Duration = Duration::from_millis(50);

/// Serves `eth_subscribe`, and adds the subscription to the changes that the forwarder gets with
/// the response.
pub(super) fn subscribe(api: &Arc<Api>, message: &Message, params: &Params<'_>) -> RpcResult<U128> {
    let kind = Kind::parse(api, params)?;
    let follows_head = matches!(kind, Kind::NewHeads | Kind::Logs(_));
    let cursor = api.backend.head_history().filter(|_| follows_head).map(HeadHistory::latest);
    let id = message.subscribe(|subscriber| task(api.clone(), subscriber, kind, cursor))?;
    let params = params.as_str().unwrap_or_default().to_owned();
    message.record_subscription(NewSubscription { id, params, cursor });
    Ok(id)
}

/// Continues a subscription that was made on another member, under the same id.
pub(crate) fn resume(
    api: &Arc<Api>,
    message: &Message,
    subscription: &NewSubscription,
) -> RpcResult<()> {
    if !api.serves("eth") {
        return Err(RpcError::server("this member serves no subscriptions"));
    }
    let kind = Kind::parse(api, &Params::new(Some(&subscription.params)))?;
    message.subscribe_as(subscription.id, |subscriber| {
        task(api.clone(), subscriber, kind, subscription.cursor)
    })
}

fn task(
    api: Arc<Api>,
    subscriber: Subscriber,
    kind: Kind,
    cursor: Option<HeadCursor>,
) -> BoxFuture<'static, ()> {
    let (logs, cursor) = match (kind, cursor) {
        (Kind::NewHeads, Some(cursor)) => (None, cursor),
        (Kind::Logs(filter), Some(cursor)) => (Some(LogSubscription::new(*filter)), cursor),
        (kind, _) => return follow(api, subscriber, kind),
    };
    async move {
        let mut subscription = HeadSubscription { api, subscriber, logs, cursor };
        let Err(end_reason) = subscription.run().await;
        match end_reason {
            EndReason::Gone => {}
            EndReason::TooSlow => subscription.subscriber.end(TOO_SLOW).await,
            EndReason::Missed => subscription.subscriber.end(MISSED).await,
        }
    }
    .boxed()
}

/// A subscription to heads or logs.
struct HeadSubscription {
    api: Arc<Api>,
    subscriber: Subscriber,
    /// The log filter; `None` for a subscription to heads.
    logs: Option<Arc<LogSubscription>>,
    cursor: HeadCursor,
}

impl HeadSubscription {
    async fn run(&mut self) -> Result<Infallible, EndReason> {
        loop {
            let logs = self.logs.clone();
            let relay = self.subscriber.cursor_relay().ok_or(EndReason::Missed)?;
            let mut updates = relay.subscribe(move |update| {
                update.cursor.head.number % CHECKPOINT_BLOCK_INTERVAL == 0
                    || logs.as_ref().is_none_or(|logs| logs.may_match(&update.event))
            });
            self.catch_up().await?;
            // An overflow of the queue or a state transfer ends this loop, and the history fills
            // the gap.
            loop {
                let update = tokio::select! {
                    () = self.subscriber.wait_for_close() => return Err(EndReason::Gone),
                    update = next_event(&mut updates) => update,
                };
                let Some(update) = update else { break };
                if matches!(update.event.change, HeadChange::Jumped { .. }) {
                    break;
                }
                if update.cursor.position > self.cursor.position {
                    self.notify(&update.event, update.cursor).await?;
                }
            }
        }
    }

    /// Notifies of the changes between the cursor and this member's head. The cursor may also be
    /// ahead of that head.
    async fn catch_up(&mut self) -> Result<(), EndReason> {
        let api = self.api.clone();
        let history = api.backend.head_history().ok_or(EndReason::Missed)?;
        while self.cursor.position < history.latest().position {
            let cursor = self.cursor;
            let records = self.read(move |api, history| history.replay(&api.store, cursor)).await;
            for record in records.ok_or(EndReason::Missed)? {
                if self.subscriber.wait_for_close().now_or_never().is_some() {
                    return Err(EndReason::Gone);
                }
                let change = match record.removed {
                    Some(blocks) => HeadChange::Removed(blocks),
                    None => HeadChange::Added(self.block(record.cursor.head).await?),
                };
                self.notify(&HeadEvent::new(change), record.cursor).await?;
            }
        }
        Ok(())
    }

    async fn notify(&mut self, event: &HeadEvent, cursor: HeadCursor) -> Result<(), EndReason> {
        notify_head(&self.api, &self.subscriber, self.logs.as_deref(), event).await?;
        self.cursor = cursor;
        self.subscriber.checkpoint(cursor).await
    }

    async fn block(&self, id: BlockNumHash) -> Result<Arc<SealedBlock>, EndReason> {
        for _ in 0..READ_ATTEMPT_COUNT {
            if let Some(block) = self.read(move |api, history| history.block(&api.store, id)).await
            {
                return Ok(block);
            }
            tokio::time::sleep(READ_PAUSE).await;
        }
        Err(EndReason::Missed)
    }

    /// Reads the history on a worker thread.
    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Api, &HeadHistory) -> Option<T> + Send + 'static,
    ) -> Option<T> {
        let api = self.api.clone();
        let work = move || Ok(api.backend.head_history().and_then(|history| read(&api, history)));
        self.api.workers.read(work).await.ok()?
    }
}
