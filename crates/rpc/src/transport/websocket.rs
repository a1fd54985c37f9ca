//! One WebSocket from its handshake to its close. Calls run side by side, as far as the client reads their answers.

use super::{
    body::{AnswerBody, HttpRequest, HttpResponse, RequestText, page},
    connections::{Connection, MemoryReservation},
    frames::{ClientMessage, FrameReader},
    port::Port,
};
use crate::{
    context::api::Api,
    dispatch::calls::refusal,
    error::{REQUEST_TOO_BIG, RpcError, TOO_MANY_SUBSCRIPTIONS},
    methods::{
        pubsub::{self, EndReason},
        registry::{Answer, json},
    },
};
use alloy_primitives::{B128, U128};
use blockraft_primitives::limits::{
    RPC_RESPONSE_BYTES_MAX, RPC_SOCKET_MESSAGE_COUNT_MAX, RPC_SOCKET_READ_COUNT_MAX,
    RPC_SUBSCRIPTION_COUNT_MAX,
};
use futures::future::BoxFuture;
use http::StatusCode;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::value::RawValue;
use soketto::base::{Codec, Header, OpCode};
use std::{collections::BTreeMap, io, pin::pin, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncWrite, AsyncWriteExt, BufWriter},
    sync::{OnceCell, Semaphore, SemaphorePermit, mpsc},
    task::JoinSet,
    time::{Instant, interval_at, sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// How often a client is asked whether it is there. One that is silent until the next time is gone.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// How long a notification waits for a client to read the ones before it.
const NOTIFICATION_WAIT: Duration = Duration::from_secs(5);
/// Pause between two looks at whether a client has read.
const ROOM_RETRY: Duration = Duration::from_millis(10);
/// How long calls under way and the client's farewell may hold up a close.
const CLOSE_TIME: Duration = Duration::from_secs(1);
/// Close code 1012: the service restarts, and the client should connect again.
const SERVICE_RESTART: [u8; 2] = 1012_u16.to_be_bytes();

/// What is sent to a client.
enum ServerMessage {
    Text(String, MemoryReservation),
    Ping,
    Pong(Vec<u8>),
    /// The last frame, with its code.
    Close(Vec<u8>),
}

/// What the calls and subscriptions of one WebSocket share.
struct Session {
    connection: Arc<Connection>,
    queue: mpsc::Sender<ServerMessage>,
    /// Messages that may read at a time. Each keeps its turn until its answer is queued.
    turns: Semaphore,
    subscriptions: Mutex<BTreeMap<U128, CancellationToken>>,
    tasks: TaskTracker,
}

/// One message while it is answered.
pub(crate) struct Message<'a> {
    session: &'a Arc<Session>,
    turn: OnceCell<SemaphorePermit<'a>>,
    /// Subscriptions that begin once the client knows their ids.
    accepted: Mutex<Vec<BoxFuture<'static, ()>>>,
}

/// A subscription's way to its client.
pub(crate) struct Subscriber {
    session: Arc<Session>,
    id: U128,
    ended: CancellationToken,
}

/// Answers a request for a WebSocket. The connection's task goes on with [`serve`].
pub(crate) fn upgrade(connection: &Connection, mut request: HttpRequest) -> HttpResponse {
    match soketto::handshake::http::Server::new().receive_request(&request) {
        Ok(response) => {
            *connection.upgrade.lock() = Some(hyper::upgrade::on(&mut request));
            response.map(|()| AnswerBody::default())
        }
        Err(error) => {
            let text = format!("cannot become a WebSocket: {error}\n");
            page(StatusCode::BAD_REQUEST, "text/plain", text)
        }
    }
}

/// Serves a WebSocket until one of the two sides ends it.
pub(crate) async fn serve(port: Arc<Port>, socket: Upgraded, connection: Arc<Connection>) {
    let (reader, writer) = tokio::io::split(TokioIo::new(socket));
    let (queue, queued) = mpsc::channel(RPC_SOCKET_MESSAGE_COUNT_MAX);
    let session = Arc::new(Session {
        connection: connection.clone(),
        queue,
        turns: Semaphore::new(RPC_SOCKET_READ_COUNT_MAX),
        subscriptions: Mutex::default(),
        tasks: port.tasks.clone(),
    });
    let mut frames = FrameReader::new(reader, connection.clone(), port.request_bytes_max);
    let mut writing = pin!(write(BufWriter::new(writer), queued));
    let mut running = JoinSet::new();
    let mut pings = interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
    let mut is_heard = true;
    let code = loop {
        let may_ask = running.is_empty()
            || running.len() < RPC_SOCKET_MESSAGE_COUNT_MAX && connection.may_ask();
        let incoming = tokio::select! {
            // The client is gone, or takes nothing.
            _ = &mut writing => return,
            () = port.stop.sockets.cancelled() => break SERVICE_RESTART.to_vec(),
            Some(_) = running.join_next() => continue,
            () = sleep(ROOM_RETRY), if !may_ask => continue,
            _ = pings.tick() => {
                if !is_heard && connection.idle_time() > PING_INTERVAL {
                    return;
                }
                is_heard = false;
                let _full_or_gone = session.queue.try_send(ServerMessage::Ping);
                continue;
            }
            incoming = frames.next(), if may_ask => incoming,
        };
        is_heard = true;
        match incoming {
            Ok(Some(ClientMessage::Message(text))) => {
                connection.record_request();
                running.spawn(answer(port.clone(), session.clone(), text));
            }
            Ok(Some(ClientMessage::TooLong)) => {
                let (session, error) =
                    (session.clone(), RpcError::new(REQUEST_TOO_BIG, "request is too big"));
                running.spawn(async move { session.send(refusal("null", &error)).await });
            }
            Ok(Some(ClientMessage::Ping(payload))) => {
                let _full_or_gone = session.queue.try_send(ServerMessage::Pong(payload));
            }
            Ok(Some(ClientMessage::Pong)) => {}
            Ok(Some(ClientMessage::Close(code))) => break code.map(Vec::from).unwrap_or_default(),
            Ok(None) => return,
            Err(error) => {
                tracing::debug!(%error, "a WebSocket ends");
                return;
            }
        }
    };
    let finish = async {
        while running.join_next().await.is_some() {}
        let _gone = session.queue.send(ServerMessage::Close(code)).await;
        // Until the client has read it and closes, too.
        while let Ok(Some(_)) = frames.next().await {}
    };
    let _cut = timeout(CLOSE_TIME, async { tokio::join!(writing, finish) }).await;
}

/// Writes what is queued, until the last frame.
async fn write(
    mut writer: impl AsyncWrite + Unpin,
    mut queued: mpsc::Receiver<ServerMessage>,
) -> io::Result<()> {
    let mut codec = Codec::new();
    while let Some(next) = queued.recv().await {
        let (opcode, payload) = match &next {
            ServerMessage::Text(text, _held) => (OpCode::Text, text.as_bytes()),
            ServerMessage::Ping => (OpCode::Ping, [].as_slice()),
            ServerMessage::Pong(payload) => (OpCode::Pong, payload.as_slice()),
            ServerMessage::Close(code) => (OpCode::Close, code.as_slice()),
        };
        let mut header = Header::new(opcode);
        header.set_payload_len(payload.len());
        writer.write_all(codec.encode_header(&header)).await?;
        writer.write_all(payload).await?;
        if opcode == OpCode::Close {
            return writer.shutdown().await;
        }
        if queued.is_empty() {
            writer.flush().await?;
        }
    }
    Ok(())
}

/// Answers one message, then begins the subscriptions that it asked for.
async fn answer(port: Arc<Port>, session: Arc<Session>, text: RequestText) {
    let _busy = session.connection.begin_call();
    let message =
        Message { session: &session, turn: OnceCell::new(), accepted: Mutex::new(Vec::new()) };
    let answer = tokio::select! {
        () = session.queue.closed() => return,
        answer = port.calls.answer(&text.bytes, Some(&session.connection), Some(&message)) => answer,
    };
    drop(text);
    if let Some(answer) = answer {
        session.send(answer).await;
    }
    for subscription in message.accepted.into_inner() {
        session.tasks.spawn(subscription);
    }
}

impl Session {
    /// Queues an answer. One for which there is no memory ends the connection: a client would wait for it for ever.
    async fn send(&self, text: String) {
        match self.connection.hold_answer(text.len()).await {
            // The client may be gone.
            Some(held) => drop(self.queue.send(ServerMessage::Text(text, held)).await),
            None => self.connection.cut.cancel(),
        }
    }
}

impl Message<'_> {
    /// Waits until this message may read: until the client has read enough of what it asked for before.
    pub(crate) async fn take_turn(&self) {
        let turn = async {
            let turn = self.session.turns.acquire().await.expect("it is never closed");
            while !self.session.connection.has_room() {
                sleep(ROOM_RETRY).await;
            }
            turn
        };
        self.turn.get_or_init(|| turn).await;
    }

    /// `eth_subscribe`
    pub(crate) fn subscribe(&self, api: &Arc<Api>, params: Option<&RawValue>) -> Answer {
        let kind = pubsub::Kind::parse(params)?;
        let (id, ended) = (U128::from_be_bytes(B128::random().0), CancellationToken::new());
        let mut subscriptions = self.session.subscriptions.lock();
        if subscriptions.len() >= RPC_SUBSCRIPTION_COUNT_MAX {
            let text = "too many subscriptions on the connection";
            return Err(RpcError::new(TOO_MANY_SUBSCRIPTIONS, text));
        }
        subscriptions.insert(id, ended.clone());
        self.session.connection.set_has_subscriptions(true);
        let subscriber = Subscriber { session: self.session.clone(), id, ended };
        self.accepted.lock().push(pubsub::follow(api.clone(), subscriber, kind));
        json(&id, RPC_RESPONSE_BYTES_MAX)
    }

    /// `eth_unsubscribe`: whether there was such a subscription.
    pub(crate) fn unsubscribe(&self, id: &U128) -> bool {
        let ended = self.session.subscriptions.lock().remove(id);
        ended.inspect(CancellationToken::cancel).is_some()
    }
}

impl Subscriber {
    /// Completes when the client has unsubscribed or left.
    pub(crate) async fn wait_for_close(&self) {
        tokio::select! {
            () = self.ended.cancelled() => {}
            () = self.session.queue.closed() => {}
        }
    }

    /// Sends a notification. It is made only when there is room for its `bytes`, more or less.
    pub(crate) async fn notify(
        &self,
        bytes: usize,
        result: impl FnOnce() -> Answer,
    ) -> Result<(), EndReason> {
        let connection = &self.session.connection;
        let room = async {
            loop {
                if connection.has_room()
                    && let Some(held) = connection.hold(bytes)
                {
                    return held;
                }
                sleep(ROOM_RETRY).await;
            }
        };
        let held = timeout(NOTIFICATION_WAIT, room).await.map_err(|_| EndReason::TooSlow)?;
        // A log that no answer could hold is left out.
        let Ok(result) = result() else { return Ok(()) };
        self.tell(held, "result", &result).await
    }

    /// Tells the client why there are no more notifications.
    pub(crate) async fn end(self, reason: &str) {
        if let Some(held) = self.session.connection.hold(reason.len()) {
            let _gone = self.tell(held, "error", &format!("{reason:?}")).await;
        }
    }

    async fn tell(
        &self,
        mut held: MemoryReservation,
        field: &str,
        value: &str,
    ) -> Result<(), EndReason> {
        let text = format!(
            r#"{{"jsonrpc":"2.0","method":"eth_subscription","params":{{"subscription":"{:#x}","{field}":{value}}}}}"#,
            self.id
        );
        held.shrink_to(text.len());
        let sent =
            self.session.queue.send_timeout(ServerMessage::Text(text, held), NOTIFICATION_WAIT);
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
