//! How a member serves the forwarder behind the cluster address: stamped requests, and
//! [resumable](blockraft_rpc_transport::protocol) WebSockets.

use super::RpcPort;
use crate::{
    context::{
        access::ClientGrant,
        websocket_session::{WebSocketMessageContext, WebSocketSession},
    },
    methods::{method_groups::subscribe_call_group, pubsub},
};
use blockraft_api::{FilterCursorExchange, RequestContext};
use blockraft_rpc_transport::{
    connections::ClientConnection,
    idempotent_requests::{fail_all_calls, filters_with_failed_polls},
    protocol::{
        ForwarderControlLine, MemberControlLine, RequestStamp, ResumableSubscription,
        ReturnedCursors, prepend_control_line, take_control_line,
    },
    request_body::RequestBuffer,
};
use futures::{FutureExt, future::BoxFuture};
use parking_lot::Mutex;
use std::{mem::take, sync::Arc};
use tokio::time::Instant;

impl RpcPort {
    /// Responds to a request that came through the forwarder, within the deadline that the
    /// proxy attached. Also returns the cursors of the filters that it has installed or polled.
    pub(super) async fn respond_stamped(
        &self,
        mut context: RequestContext,
        stamp: RequestStamp,
        text: &[u8],
        grant: &ClientGrant,
        connection: &Arc<ClientConnection>,
        message: Option<&Arc<WebSocketMessageContext>>,
    ) -> (Option<String>, ReturnedCursors) {
        if let Some(granted) = &stamp.polls {
            context.cursors = Some(Arc::new(Mutex::new(FilterCursorExchange {
                unclaimed: granted.clone(),
                filters: stamp.filters.clone(),
                returned: ReturnedCursors::new(),
            })));
        }
        let exchange = context.cursors.clone();

        let expired = if stamp.id.attempt == 0 {
            "the request reached the member after its deadline, and was not executed"
        } else {
            "outcome unknown: an earlier attempt had no response, and this one reached the member \
             after its deadline; send the same signed transaction again"
        };
        let calls = |context| self.respond(context, text, grant, connection, message);
        let response = self.filter.deadlines.run(&stamp, context, calls).await;
        let response = response.unwrap_or_else(|| Some(fail_all_calls(text, expired)));
        let (Some(granted), Some(exchange)) = (&stamp.polls, exchange) else {
            return (response, ReturnedCursors::new());
        };

        let mut cursors = take(&mut exchange.lock().returned);
        if !cursors.is_empty() {
            let failed = filters_with_failed_polls(text, response.as_deref().unwrap_or_default());
            cursors.retain(|filter, _| !failed.contains(filter));
        }
        // The forwarder drops a cursor that is not returned.
        for (filter, brought) in granted {
            if let Some(brought) = brought {
                cursors.entry(*filter).or_insert(*brought);
            }
        }
        (response, cursors)
    }
}

/// Returns the task that serves a WebSocket message from the forwarder. A resumed
/// subscription exists when this returns, so that a later message can end it.
pub(super) fn accept_forwarder_message(
    port: &Arc<RpcPort>,
    session: &Arc<WebSocketSession>,
    mut text: RequestBuffer,
) -> BoxFuture<'static, ()> {
    let port = port.clone();
    let session = session.clone();
    match take_control_line(&mut text.bytes) {
        Some(ForwarderControlLine::Request(stamp)) => {
            respond_to_forwarded_request(port, session, stamp, text).boxed()
        }
        Some(ForwarderControlLine::RequestAt(stamp, min)) => async move {
            let arrived_at = Instant::now();
            let turn = session.position_wait.lock().await;
            let caught_up = port.filter.api.backend.catch_up_to(min, arrived_at).await;
            drop(turn);
            if let Err(miss) = caught_up {
                let line = MemberControlLine::Behind { sequence: stamp.id.sequence, miss };
                session.sender.send(prepend_control_line(&line, String::new())).await;
            } else {
                respond_to_forwarded_request(port, session, stamp, text).await;
            }
        }
        .boxed(),
        Some(ForwarderControlLine::Resume { id, cursor }) => {
            let params = String::from_utf8(take(&mut text.bytes)).unwrap_or_default();
            let grant = port.websocket_grant(&session.sender.connection);
            if !grant.allows(subscribe_call_group(Some(&params))) {
                grant.count_refused_group();
                let reason = "this member does not allow the client's subscription".to_owned();
                return async move { send_subscription_end(&session, reason).await }.boxed();
            }

            let message = WebSocketMessageContext::new(session.clone());
            let resumed = pubsub::resume_subscription(
                &port.filter.api,
                &message,
                &ResumableSubscription { id, params, cursor },
            );
            for subscription in message.take_subscription_tasks() {
                port.tasks.spawn(subscription);
            }
            async move {
                if let Err(error) = resumed {
                    send_subscription_end(&session, error.to_string()).await;
                }
            }
            .boxed()
        }
        Some(ForwarderControlLine::Ping {}) => async move {
            let pong = MemberControlLine::Pong {};
            session.sender.send(prepend_control_line(&pong, String::new())).await;
        }
        .boxed(),
        None => {
            async move { send_subscription_end(&session, "malformed message".to_owned()).await }
                .boxed()
        }
    }
}

/// Responds to a client's WebSocket message that came through the forwarder, then starts the
/// subscriptions that it requested.
async fn respond_to_forwarded_request(
    port: Arc<RpcPort>,
    session: Arc<WebSocketSession>,
    stamp: RequestStamp,
    text: RequestBuffer,
) {
    let _busy = session.sender.connection.start_call();
    let message = Arc::new(WebSocketMessageContext::new(session.clone()));
    let id = stamp.id;
    let context = RequestContext { is_retry: id.attempt > 0, ..RequestContext::default() };
    let connection = &session.sender.connection;
    let grant = port.websocket_grant(connection);
    let calls =
        port.respond_stamped(context, stamp, &text.bytes, &grant, connection, Some(&message));
    let (response, cursors) = tokio::select! {
        () = session.sender.queue.closed() => return,
        response = calls => response,
    };
    drop(text);
    let line = MemberControlLine::Response {
        sequence: id.sequence,
        changes: message.take_subscription_changes(),
        position: port.filter.api.backend.visible_position(),
        cursors,
    };
    session.sender.send(prepend_control_line(&line, response.unwrap_or_default())).await;
    for subscription in message.take_subscription_tasks() {
        port.tasks.spawn(subscription);
    }
}

async fn send_subscription_end(session: &WebSocketSession, reason: String) {
    session
        .sender
        .send(prepend_control_line(&MemberControlLine::End { reason }, String::new()))
        .await;
}
