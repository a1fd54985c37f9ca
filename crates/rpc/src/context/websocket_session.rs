//! The state of one WebSocket that its calls and subscriptions share.

use crate::error::{RpcError, RpcResult, TOO_MANY_SUBSCRIPTIONS_CODE};
use alloy_primitives::{B128, U128};
use blockraft_api::{HeadHistoryCursor, RpcBackend};
use blockraft_primitives::limits::{RPC_SUBSCRIPTION_COUNT_MAX, RPC_WEBSOCKET_READ_COUNT_MAX};
use blockraft_rpc_transport::{
    connections::MemoryReservation,
    protocol::{
        CONTROL_LINE_BYTES_MAX, MemberControlLine, ResumableSubscription, SubscriptionChanges,
        prepend_control_line,
    },
    websocket::{CAPACITY_POLL_INTERVAL, OutgoingFrame, WebSocketSender},
};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::{collections::BTreeMap, mem::take, sync::Arc, time::Duration};
use tokio::{
    sync::{Mutex as AsyncMutex, OnceCell, OwnedSemaphorePermit, Semaphore, mpsc},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

/// How long a notification waits for a client to read the ones before it.
const NOTIFICATION_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of one WebSocket connection: its outgoing queue, read permits and subscriptions.
pub(crate) struct WebSocketSession {
    pub(crate) sender: WebSocketSender,
    /// Whether the client is a forwarder, with which the member speaks the protocol of
    /// resumable WebSockets.
    is_resumable: bool,
    /// The source of the notifications' log positions; `None` for a direct client.
    position_source: Option<Arc<dyn RpcBackend>>,
    /// Held while a request waits for its log position, so that later requests do not overtake it.
    pub(crate) position_wait: AsyncMutex<()>,
    /// One permit for each WebSocket message that may run a read method at the same time. A message
    /// keeps it until its response is queued.
    read_permits: Arc<Semaphore>,
    subscriptions: Mutex<BTreeMap<U128, CancellationToken>>,
}

/// The state of one WebSocket message while it is handled. Its calls carry it in their extensions.
pub(crate) struct WebSocketMessageContext {
    session: Arc<WebSocketSession>,
    read_permit: OnceCell<OwnedSemaphorePermit>,
    /// Tasks of new subscriptions. They start after the response, so that the client knows their
    /// ids.
    subscription_tasks: Mutex<Vec<BoxFuture<'static, ()>>>,
    /// The subscriptions that this message added and removed, which the forwarder gets with
    /// the response.
    subscription_changes: Mutex<SubscriptionChanges>,
}

/// The sending side of a subscription.
pub(crate) struct SubscriptionSender {
    session: Arc<WebSocketSession>,
    id: U128,
    unsubscribed: CancellationToken,
}

/// Why a subscription ended.
pub(crate) enum SubscriptionEndReason {
    /// The client disconnected or unsubscribed.
    ClientClosed,
    /// The client did not read its notifications fast enough.
    ClientTooSlow,
    /// Events were missed: a state transfer brought too many blocks to notify one by one, or the
    /// changes since its cursor are no longer known.
    MissedEvents,
}

impl WebSocketSession {
    pub(crate) fn new(sender: WebSocketSender) -> Self {
        let read_permits = Arc::new(Semaphore::new(RPC_WEBSOCKET_READ_COUNT_MAX));
        Self {
            sender,
            is_resumable: false,
            position_source: None,
            position_wait: AsyncMutex::default(),
            read_permits,
            subscriptions: Mutex::default(),
        }
    }

    /// Marks the client as a forwarder, whose subscriptions can be resumed on another
    /// member.
    pub(crate) fn into_resumable(self, backend: &Arc<dyn RpcBackend>) -> Self {
        Self { is_resumable: true, position_source: Some(backend.clone()), ..self }
    }
}

impl WebSocketMessageContext {
    pub(crate) fn new(session: Arc<WebSocketSession>) -> Self {
        Self {
            session,
            read_permit: OnceCell::new(),
            subscription_tasks: Mutex::default(),
            subscription_changes: Mutex::default(),
        }
    }

    /// Returns whether the message came from a forwarder, on a WebSocket whose subscriptions
    /// can be resumed on another member.
    pub(crate) fn is_resumable(&self) -> bool {
        self.session.is_resumable
    }

    /// Waits for a permit to run a read method, and until the client has read enough of its earlier
    /// responses.
    pub(crate) async fn acquire_read_permit(&self) {
        let permit = async {
            let permit = self.session.read_permits.clone().acquire_owned().await;
            while !self.session.sender.connection.has_response_capacity() {
                sleep(CAPACITY_POLL_INTERVAL).await;
            }
            permit.expect("the semaphore is never closed")
        };
        self.read_permit.get_or_init(|| permit).await;
    }

    /// Adds a subscription with the task that `make_task` creates, and returns its id.
    pub(crate) fn subscribe(
        &self,
        make_task: impl FnOnce(SubscriptionSender) -> BoxFuture<'static, ()>,
    ) -> RpcResult<U128> {
        let id = U128::from_be_bytes(B128::random().0);
        self.subscribe_with_id(id, make_task).map(|()| id)
    }

    /// Adds a subscription under a given id.
    pub(crate) fn subscribe_with_id(
        &self,
        id: U128,
        make_task: impl FnOnce(SubscriptionSender) -> BoxFuture<'static, ()>,
    ) -> RpcResult<()> {
        let unsubscribed = CancellationToken::new();
        let mut subscriptions = self.session.subscriptions.lock();
        if subscriptions.len() >= RPC_SUBSCRIPTION_COUNT_MAX {
            let text = format!(
                "too many subscriptions on the connection: at most {RPC_SUBSCRIPTION_COUNT_MAX}"
            );
            return Err(RpcError::new(TOO_MANY_SUBSCRIPTIONS_CODE, text));
        }
        if subscriptions.contains_key(&id) {
            return Err(RpcError::server("the subscription already exists"));
        }
        subscriptions.insert(id, unsubscribed.clone());
        self.session.sender.connection.set_has_subscriptions(true);
        self.subscription_tasks.lock().push(make_task(SubscriptionSender {
            session: self.session.clone(),
            id,
            unsubscribed,
        }));
        Ok(())
    }

    /// Records that this message added a subscription, for [`Self::take_subscription_changes`].
    pub(crate) fn record_subscription(&self, subscription: ResumableSubscription) {
        self.subscription_changes.lock().added.push(subscription);
    }

    /// Returns the subscriptions that this message has added and removed.
    pub(crate) fn take_subscription_changes(&self) -> SubscriptionChanges {
        take(&mut self.subscription_changes.lock())
    }

    /// Ends a subscription; returns whether it existed.
    pub(crate) fn unsubscribe(&self, id: &U128) -> bool {
        let unsubscribed = self.session.subscriptions.lock().remove(id);
        self.subscription_changes.lock().removed.push(*id);
        unsubscribed.inspect(CancellationToken::cancel).is_some()
    }

    /// Returns the tasks of the subscriptions that this message added.
    pub(crate) fn take_subscription_tasks(&self) -> Vec<BoxFuture<'static, ()>> {
        take(&mut self.subscription_tasks.lock())
    }
}

impl SubscriptionSender {
    /// Completes when the client has unsubscribed or disconnected.
    pub(crate) async fn wait_for_close(&self) {
        tokio::select! {
            () = self.unsubscribed.cancelled() => {}
            () = self.session.sender.queue.closed() => {}
        }
    }

    /// Sends a notification. `result` encodes it once its estimated `bytes` are reserved.
    pub(crate) async fn notify(
        &self,
        bytes: usize,
        result: impl FnOnce() -> String,
    ) -> Result<(), SubscriptionEndReason> {
        let reservation = self.reserve(bytes).await?;
        let mut text = self.encode_notification("result", &result());
        if self.session.is_resumable {
            let source = self.session.position_source.as_ref();
            let line = match source.and_then(|backend| backend.visible_position()) {
                Some(position) => MemberControlLine::NotificationAt(self.id, position),
                None => MemberControlLine::Notification(self.id),
            };
            text = prepend_control_line(&line, text);
        }
        self.send(text, reservation).await
    }

    /// Notifies the forwarder that all notifications up to `cursor` have been sent.
    pub(crate) async fn send_checkpoint(
        &self,
        cursor: HeadHistoryCursor,
    ) -> Result<(), SubscriptionEndReason> {
        if !self.session.is_resumable {
            return Ok(());
        }
        let reservation = self.reserve(CONTROL_LINE_BYTES_MAX).await?;
        let source = self.session.position_source.as_ref();
        let position = source.and_then(|backend| backend.visible_position());
        let line = MemberControlLine::Checkpoint { id: self.id, cursor, position };
        self.send(prepend_control_line(&line, String::new()), reservation).await
    }

    /// Sends a last notification with the reason why the subscription ends.
    pub(crate) async fn close_with_error(self, reason: &str) {
        let text = self.encode_notification("error", &format!("{reason:?}"));
        if self.session.is_resumable {
            self.session
                .sender
                .send(prepend_control_line(
                    &MemberControlLine::End { reason: reason.to_owned() },
                    text,
                ))
                .await;
        } else if let Some(reservation) =
            self.session.sender.connection.try_reserve_response(reason.len())
        {
            let _gone = self.send(text, reservation).await;
        }
    }

    async fn reserve(&self, bytes: usize) -> Result<MemoryReservation, SubscriptionEndReason> {
        let connection = &self.session.sender.connection;
        let reserve_memory = async {
            loop {
                if connection.has_response_capacity()
                    && let Some(reservation) = connection.try_reserve_response(bytes)
                {
                    return reservation;
                }
                sleep(CAPACITY_POLL_INTERVAL).await;
            }
        };
        timeout(NOTIFICATION_TIMEOUT, reserve_memory)
            .await
            .map_err(|_| SubscriptionEndReason::ClientTooSlow)
    }

    fn encode_notification(&self, field: &str, value: &str) -> String {
        format!(
            r#"{{"jsonrpc":"2.0","method":"eth_subscription","params":{{"subscription":"{:#x}","{field}":{value}}}}}"#,
            self.id
        )
    }

    async fn send(
        &self,
        text: String,
        mut reservation: MemoryReservation,
    ) -> Result<(), SubscriptionEndReason> {
        reservation.shrink_to(text.len());
        let sent = self
            .session
            .sender
            .queue
            .send_timeout(OutgoingFrame::Text(text, reservation), NOTIFICATION_TIMEOUT);
        sent.await.map_err(|error| match error {
            mpsc::error::SendTimeoutError::Timeout(_) => SubscriptionEndReason::ClientTooSlow,
            mpsc::error::SendTimeoutError::Closed(_) => SubscriptionEndReason::ClientClosed,
        })
    }
}

impl Drop for SubscriptionSender {
    fn drop(&mut self) {
        let mut subscriptions = self.session.subscriptions.lock();
        subscriptions.remove(&self.id);
        self.session.sender.connection.set_has_subscriptions(!subscriptions.is_empty());
    }
}
