//! The state of one WebSocket that its calls and subscriptions share.

pub(crate) mod resumption;

use super::{
    connections::{Connection, MemoryReservation},
    head_event::CursorRelay,
};
use crate::error::{RpcError, RpcResult, TOO_MANY_SUBSCRIPTIONS};
use alloy_primitives::{B128, U128};
use blockraft_api::HeadCursor;
use blockraft_primitives::limits::{RPC_SOCKET_READ_COUNT_MAX, RPC_SUBSCRIPTION_COUNT_MAX};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use resumption::{LINE_BYTES_MAX, NewSubscription, SubscriptionChanges, ToForwarder, encode};
use std::{collections::BTreeMap, mem::take, sync::Arc, time::Duration};
use tokio::{
    sync::{OnceCell, OwnedSemaphorePermit, Semaphore, mpsc},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

/// Interval between checks of whether a client has read its responses.
pub(crate) const ROOM_RETRY: Duration = Duration::from_millis(10);
/// How long a notification waits for a client to read the ones before it.
const NOTIFICATION_WAIT: Duration = Duration::from_secs(5);

/// A frame that is queued for a client.
pub(crate) enum ServerMessage {
    Text(String, MemoryReservation),
    Ping,
    Pong(Vec<u8>),
    /// The close frame, whose payload starts with the close code.
    Close(Vec<u8>),
}

/// The state of one WebSocket connection: its outgoing queue, read permits and subscriptions.
pub(crate) struct Session {
    pub(crate) connection: Arc<Connection>,
    /// The queue of outgoing frames. The connection's task holds the receiver, and writes the
    /// frames.
    pub(crate) queue: mpsc::Sender<ServerMessage>,
    /// The source of subscriptions if the client is a forwarder, with which the member speaks the
    /// protocol of [`resumption`].
    cursor_relay: Option<Arc<CursorRelay>>,
    /// One permit for each message that may read at a time. A message keeps it until its response
    /// is queued.
    permits: Arc<Semaphore>,
    subscriptions: Mutex<BTreeMap<U128, CancellationToken>>,
}

/// The state of one WebSocket message while it is handled. Its calls carry it in their extensions.
pub(crate) struct Message {
    session: Arc<Session>,
    permit: OnceCell<OwnedSemaphorePermit>,
    /// Tasks of new subscriptions. They start after the response, so that the client knows their
    /// ids.
    accepted: Mutex<Vec<BoxFuture<'static, ()>>>,
    /// The subscriptions that this message added and removed, which a forwarder gets with the
    /// response.
    changes: Mutex<SubscriptionChanges>,
}

/// The sending side of a subscription.
pub(crate) struct Subscriber {
    session: Arc<Session>,
    id: U128,
    ended: CancellationToken,
}

/// Why a subscription ended.
pub(crate) enum EndReason {
    /// The client disconnected or unsubscribed.
    Gone,
    /// The client did not read its notifications fast enough.
    TooSlow,
    /// Events were missed: a snapshot brought too many blocks to notify one by one, or the changes
    /// since a failover are not known.
    Missed,
}

impl Session {
    pub(crate) fn new(connection: Arc<Connection>, queue: mpsc::Sender<ServerMessage>) -> Self {
        let permits = Arc::new(Semaphore::new(RPC_SOCKET_READ_COUNT_MAX));
        Self { connection, queue, cursor_relay: None, permits, subscriptions: Mutex::default() }
    }

    /// Marks the client as a forwarder, whose subscriptions can be resumed on another member.
    pub(crate) fn resumable(self, relay: Arc<CursorRelay>) -> Self {
        Self { cursor_relay: Some(relay), ..self }
    }

    /// Queues a response. Without memory for it the connection is closed, or the client would wait
    /// for ever.
    pub(crate) async fn send(&self, text: String) {
        match self.connection.hold_answer(text.len()).await {
            // The client may be gone.
            Some(reservation) => {
                drop(self.queue.send(ServerMessage::Text(text, reservation)).await)
            }
            None => self.connection.cut.cancel(),
        }
    }
}

impl Message {
    pub(crate) fn new(session: Arc<Session>) -> Self {
        Self {
            session,
            permit: OnceCell::new(),
            accepted: Mutex::default(),
            changes: Mutex::default(),
        }
    }

    /// Returns whether the message came from a forwarder, on a resumable WebSocket.
    pub(crate) fn is_resumable(&self) -> bool {
        self.session.cursor_relay.is_some()
    }

    /// Waits for a permit to read, and until the client has read enough of its earlier responses.
    pub(crate) async fn acquire_permit(&self) {
        let permit = async {
            let permit = self.session.permits.clone().acquire_owned().await;
            while !self.session.connection.has_room() {
                sleep(ROOM_RETRY).await;
            }
            permit.expect("the semaphore is never closed")
        };
        self.permit.get_or_init(|| permit).await;
    }

    /// Adds a subscription with the task that `make_task` creates, and returns its id.
    pub(crate) fn subscribe(
        &self,
        make_task: impl FnOnce(Subscriber) -> BoxFuture<'static, ()>,
    ) -> RpcResult<U128> {
        let id = U128::from_be_bytes(B128::random().0);
        self.subscribe_as(id, make_task).map(|()| id)
    }

    /// Adds a subscription under a given id.
    pub(crate) fn subscribe_as(
        &self,
        id: U128,
        make_task: impl FnOnce(Subscriber) -> BoxFuture<'static, ()>,
    ) -> RpcResult<()> {
        let unsubscribed = CancellationToken::new();
        let mut subscriptions = self.session.subscriptions.lock();
        if subscriptions.len() >= RPC_SUBSCRIPTION_COUNT_MAX {
            let text = format!(
                "too many subscriptions on the connection: at most {RPC_SUBSCRIPTION_COUNT_MAX}"
            );
            return Err(RpcError::new(TOO_MANY_SUBSCRIPTIONS, text));
        }
        if subscriptions.contains_key(&id) {
            return Err(RpcError::server("the subscription already exists"));
        }
        subscriptions.insert(id, unsubscribed.clone());
        self.session.connection.set_has_subscriptions(true);
        self.accepted.lock().push(make_task(Subscriber {
            session: self.session.clone(),
            id,
            ended: unsubscribed,
        }));
        Ok(())
    }

    /// Adds a subscription to the result of [`Self::take_changes`].
    pub(crate) fn record_subscription(&self, subscription: NewSubscription) {
        self.changes.lock().added.push(subscription);
    }

    /// Returns the subscriptions that this message has added and removed.
    pub(crate) fn take_changes(&self) -> SubscriptionChanges {
        take(&mut self.changes.lock())
    }

    /// Ends a subscription; returns whether it existed.
    pub(crate) fn unsubscribe(&self, id: &U128) -> bool {
        let unsubscribed = self.session.subscriptions.lock().remove(id);
        self.changes.lock().removed.push(*id);
        unsubscribed.inspect(CancellationToken::cancel).is_some()
    }

    /// Returns the tasks of the subscriptions that this message added.
    pub(crate) fn take_subscriptions(&self) -> Vec<BoxFuture<'static, ()>> {
        take(&mut self.accepted.lock())
    }
}

impl Subscriber {
    /// Returns the source of head changes, if the WebSocket is resumable.
    pub(crate) fn cursor_relay(&self) -> Option<&CursorRelay> {
        self.session.cursor_relay.as_deref()
    }

    /// Completes when the client has unsubscribed or disconnected.
    pub(crate) async fn wait_for_close(&self) {
        tokio::select! {
            () = self.ended.cancelled() => {}
            () = self.session.queue.closed() => {}
        }
    }

    /// Sends a notification. `result` encodes it once its estimated `bytes` are reserved.
    pub(crate) async fn notify(
        &self,
        bytes: usize,
        result: impl FnOnce() -> String,
    ) -> Result<(), EndReason> {
        let reservation = self.reserve(bytes).await?;
        let mut text = self.notification("result", &result());
        if self.session.cursor_relay.is_some() {
            text = encode(&ToForwarder::Notification(self.id), text);
        }
        self.send(text, reservation).await
    }

    /// Notifies a forwarder that all notifications up to `cursor` have been sent.
    pub(crate) async fn checkpoint(&self, cursor: HeadCursor) -> Result<(), EndReason> {
        let reservation = self.reserve(LINE_BYTES_MAX).await?;
        let line = ToForwarder::Checkpoint { id: self.id, cursor };
        self.send(encode(&line, String::new()), reservation).await
    }

    /// Sends a last notification with the reason why the subscription ends.
    pub(crate) async fn end(self, reason: &str) {
        let text = self.notification("error", &format!("{reason:?}"));
        if self.session.cursor_relay.is_some() {
            self.session.send(encode(&ToForwarder::End { reason: reason.to_owned() }, text)).await;
        } else if let Some(reservation) = self.session.connection.hold(reason.len()) {
            let _gone = self.send(text, reservation).await;
        }
    }

    async fn reserve(&self, bytes: usize) -> Result<MemoryReservation, EndReason> {
        let connection = &self.session.connection;
        let reserve_memory = async {
            loop {
                if connection.has_room()
                    && let Some(reservation) = connection.hold(bytes)
                {
                    return reservation;
                }
                sleep(ROOM_RETRY).await;
            }
        };
        timeout(NOTIFICATION_WAIT, reserve_memory).await.map_err(|_| EndReason::TooSlow)
    }

    fn notification(&self, field: &str, value: &str) -> String {
        format!(
            r#"{{"jsonrpc":"2.0","method":"eth_subscription","params":{{"subscription":"{:#x}","{field}":{value}}}}}"#,
            self.id
        )
    }

    async fn send(
        &self,
        text: String,
        mut reservation: MemoryReservation,
    ) -> Result<(), EndReason> {
        reservation.shrink_to(text.len());
        let sent = self
            .session
            .queue
            .send_timeout(ServerMessage::Text(text, reservation), NOTIFICATION_WAIT);
        sent.await.map_err(|error| match error {
            mpsc::error::SendTimeoutError::Timeout(_) => EndReason::TooSlow,
            mpsc::error::SendTimeoutError::Closed(_) => EndReason::Gone,
        })
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        let mut subscriptions = self.session.subscriptions.lock();
        subscriptions.remove(&self.id);
        self.session.connection.set_has_subscriptions(!subscriptions.is_empty());
    }
}
