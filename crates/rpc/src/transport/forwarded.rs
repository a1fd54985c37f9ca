//! How a member serves the forwarder behind the cluster address: stamped requests, and
//! [resumable](crate::context::session::resumption) WebSockets.

use super::{body::RequestText, port::Port};
use crate::{
    context::{
        connections::Connection,
        retry::run_as_retry,
        retry::stamp::RequestStamp,
        session::resumption::{NewSubscription, ToForwarder, ToMember, encode, take_line},
        session::{Message, Session},
    },
    dispatch::repeatable::fail_calls,
    methods::pubsub,
};
use futures::{FutureExt, future::BoxFuture};
use std::{mem::take, sync::Arc};

impl Port {
    /// Responds to a request that came through the cluster address, within the deadline of its
    /// stamp.
    pub(super) async fn respond_stamped(
        &self,
        stamp: RequestStamp,
        text: &[u8],
        connection: &Arc<Connection>,
        message: Option<&Arc<Message>>,
    ) -> Option<String> {
        let calls = self.respond(text, connection, message);
        let response = self.filter.deadlines.run(&self.filter.api.store, stamp, calls).await;
        let expired = "the request reached the member after its deadline, and was not executed";
        response.unwrap_or_else(|| Some(fail_calls(text, expired)))
    }
}

/// Returns the task that serves a forwarder's message. A resumed subscription exists when this
/// returns, so that a later message can end it.
pub(super) fn accept(
    port: &Arc<Port>,
    session: &Arc<Session>,
    mut text: RequestText,
) -> BoxFuture<'static, ()> {
    let port = port.clone();
    let session = session.clone();
    match take_line(&mut text.bytes) {
        Some(ToMember::Request(stamp)) => respond(port, session, stamp, text).boxed(),
        Some(ToMember::Resume { id, cursor }) => {
            let params = String::from_utf8(take(&mut text.bytes)).unwrap_or_default();
            let message = Message::new(session.clone());
            let resumed =
                pubsub::resume(&port.filter.api, &message, &NewSubscription { id, params, cursor });
            for subscription in message.take_subscriptions() {
                port.tasks.spawn(subscription);
            }
            async move {
                if let Err(error) = resumed {
                    end(&session, error.to_string()).await;
                }
            }
            .boxed()
        }
        Some(ToMember::Ping { barrier }) => async move {
            let passed_barrier = barrier && port.filter.api.backend.read_barrier().await.is_ok();
            session.send(encode(&ToForwarder::Pong { passed_barrier }, String::new())).await;
        }
        .boxed(),
        None => async move { end(&session, "malformed message".to_owned()).await }.boxed(),
    }
}

/// Responds to a client's message, then starts the subscriptions that it requested.
async fn respond(port: Arc<Port>, session: Arc<Session>, stamp: RequestStamp, text: RequestText) {
    let _busy = session.connection.begin_call();
    let message = Arc::new(Message::new(session.clone()));
    let calls = port.respond_stamped(stamp, &text.bytes, &session.connection, Some(&message));
    let calls =
        if stamp.id.attempt > 0 { run_as_retry(calls).left_future() } else { calls.right_future() };
    let response = tokio::select! {
        () = session.queue.closed() => return,
        response = calls => response,
    };
    drop(text);
    let line =
        ToForwarder::Response { sequence: stamp.id.sequence, changes: message.take_changes() };
    session.send(encode(&line, response.unwrap_or_default())).await;
    for subscription in message.take_subscriptions() {
        port.tasks.spawn(subscription);
    }
}

async fn end(session: &Session, reason: String) {
    session.send(encode(&ToForwarder::End { reason }, String::new())).await;
}
