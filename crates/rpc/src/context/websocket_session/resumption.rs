//! The protocol of a resumable WebSocket, which connects the cluster address to a member (decision
//! 0030).
//!
//! Both sides agree on it with the header [`RESUMABLE_HEADER`] in the handshake. Each message is
//! then a control line of JSON, followed by a body. The lines carry the ids and cursors with which
//! the forwarder continues on another member, so it never interprets a subscription.

use crate::context::proxy_retry::{
    cursor_exchange::ReturnedCursors, idempotency_key::RequestStamp, min_position::MinPosition,
};
use alloy_primitives::U128;
use blockraft_api::{HeadHistoryCursor, VisibleLogPosition};
use blockraft_primitives::limits::RPC_BATCH_LEN_MAX;
use http::HeaderName;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// The handshake header that requests and confirms a WebSocket whose subscriptions can be resumed
/// on another member. An incompatible change needs another name.
pub(crate) const RESUMABLE_HEADER: HeaderName = HeaderName::from_static("x-blockraft-resumable");
/// The value of [`RESUMABLE_HEADER`] with which each side says that it knows log positions.
/// Releases before 0.6.0 send `1`, and ignore the value.
pub(crate) const RESUMABLE_WITH_POSITIONS: &str = "2";
/// An upper bound on the encoded size of a control line without filter cursors, in bytes.
pub(crate) const CONTROL_LINE_BYTES_MAX: usize = 1024;
/// An upper bound on the encoded size of a [`ForwarderControlLine`] with a cursor for each call of
/// a batch, in bytes.
pub(crate) const FORWARDER_LINE_BYTES_MAX: usize =
    CONTROL_LINE_BYTES_MAX + 300 * RPC_BATCH_LEN_MAX as usize;

/// The JSON line that starts each WebSocket message from the forwarding proxy to a member.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ForwarderControlLine {
    /// The rest of the WebSocket message is a client's JSON-RPC request.
    Request(RequestStamp),
    /// A request that the member serves only once it has applied a position.
    RequestAt(RequestStamp, MinPosition),
    /// Continues a subscription of another member. The body holds the parameters of its
    /// `eth_subscribe`.
    Resume { id: U128, cursor: Option<HeadHistoryCursor> },
    /// Requests a [`MemberControlLine::Pong`], optionally after a read barrier.
    Ping { barrier: bool },
}

/// The JSON line that starts each WebSocket message from a member to the forwarding proxy.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum MemberControlLine {
    /// The rest of the WebSocket message is the response to a request, and is empty if that had
    /// only notifications.
    Response {
        sequence: u64,
        changes: SubscriptionChanges,
        position: Option<VisibleLogPosition>,
        #[serde(default, skip_serializing_if = "ReturnedCursors::is_empty")]
        cursors: ReturnedCursors,
    },
    /// The member has not reached the position of a request in time, and has run no call.
    Behind {
        sequence: u64,
    },
    /// The rest of the WebSocket message is a notification of this subscription.
    Notification(U128),
    /// A notification with the member's position, for a forwarder that knows positions.
    NotificationAt(U128, VisibleLogPosition),
    /// All notifications of a subscription up to this cursor have been sent.
    Checkpoint {
        id: U128,
        cursor: HeadHistoryCursor,
    },
    /// The subscription cannot continue. The body is its last notification.
    End {
        reason: String,
    },
    Pong {
        passed_barrier: bool,
    },
}

/// The subscriptions that a request has added and removed. They travel with its response, so the
/// forwarder and its client learn of them together or not at all.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct SubscriptionChanges {
    pub(crate) added: Vec<ResumableSubscription>,
    pub(crate) removed: Vec<U128>,
}

/// The data from which any member can continue a subscription.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ResumableSubscription {
    pub(crate) id: U128,
    /// The JSON parameters of the `eth_subscribe` call that created the subscription.
    pub(crate) params: String,
    /// The position from which notifications continue; `None` unless the subscription follows the
    /// head.
    pub(crate) cursor: Option<HeadHistoryCursor>,
}

/// Returns a message that consists of the JSON-encoded control line and `body`.
pub(crate) fn prepend_control_line(line: &impl Serialize, mut body: String) -> String {
    let line = serde_json::to_string(line).expect("plain fields serialise") + "\n";
    body.insert_str(0, &line);
    body
}

/// Removes the control line from a message, and returns it decoded.
pub(crate) fn take_control_line<T: DeserializeOwned>(message: &mut Vec<u8>) -> Option<T> {
    let end = message.iter().position(|byte| *byte == b'\n')?;
    let line = serde_json::from_slice(&message[..end]).ok()?;
    message.drain(..=end);
    Some(line)
}
