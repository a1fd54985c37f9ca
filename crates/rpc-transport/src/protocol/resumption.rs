//! The protocol of a resumable WebSocket, which connects the cluster address to a member (decision
//! 0030).
//!
//! Both sides agree on it with the header [`RESUMABLE_HEADER`] in the handshake. Each message is
//! then a control line of JSON, followed by a body. The lines carry the ids and cursors with which
//! the forwarder continues on another member, so it never interprets a subscription.

use super::{
    HeadHistoryCursor, MinPosition, PositionMiss, RequestStamp, ReturnedCursors, VisibleLogPosition,
};
use alloy_primitives::U128;
use blockraft_primitives::limits::{RPC_BATCH_LEN_MAX, RPC_FORWARDER_FILTER_BYTES_MAX};
use http::HeaderName;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// The handshake header that requests and confirms a WebSocket whose subscriptions can be resumed
/// on another member. An incompatible change needs another name.
pub const RESUMABLE_HEADER: HeaderName = HeaderName::from_static("x-blockraft-resumable");
/// The value of [`RESUMABLE_HEADER`] that both sides send.
pub const RESUMABLE_WITH_POSITIONS: &str = "2";
/// An upper bound on the encoded size of a control line without filter cursors, in bytes.
pub const CONTROL_LINE_BYTES_MAX: usize = 1024;
/// An upper bound on the encoded size of a [`ForwarderControlLine`] with a cursor for each call of
/// a batch, in bytes.
pub const FORWARDER_LINE_BYTES_MAX: usize =
    CONTROL_LINE_BYTES_MAX + 300 * RPC_BATCH_LEN_MAX as usize + RPC_FORWARDER_FILTER_BYTES_MAX;

/// The JSON line that starts each WebSocket message from the forwarder to a member.
#[derive(Debug, Serialize, Deserialize)]
pub enum ForwarderControlLine {
    /// The rest of the WebSocket message is a client's JSON-RPC request.
    Request(RequestStamp),
    /// A request that the member serves only once it has applied a position.
    RequestAt(RequestStamp, MinPosition),
    /// Continues a subscription of another member. The body holds the parameters of its
    /// `eth_subscribe`.
    Resume {
        /// The subscription's id.
        id: U128,
        /// The point up to which notifications have been sent.
        cursor: Option<HeadHistoryCursor>,
    },
    /// Requests a [`MemberControlLine::Pong`]. Without its braces, it would not be a JSON object.
    Ping {},
}

/// The JSON line that starts each WebSocket message from a member to the forwarder.
#[derive(Debug, Serialize, Deserialize)]
pub enum MemberControlLine {
    /// The rest of the WebSocket message is the response to a request, and is empty if that had
    /// only notifications.
    Response {
        /// The request's sequence number.
        sequence: u64,
        /// The subscriptions that the request has added and removed.
        changes: SubscriptionChanges,
        /// The member's position after the request.
        position: Option<VisibleLogPosition>,
        /// The cursors of the filters that the request has installed or polled.
        #[serde(default, skip_serializing_if = "ReturnedCursors::is_empty")]
        cursors: ReturnedCursors,
    },
    /// The member has not reached the position of a request in time, and has run no call.
    Behind {
        /// The request's sequence number.
        sequence: u64,
        /// The reason.
        miss: PositionMiss,
    },
    /// The rest of the WebSocket message is a notification of this subscription.
    Notification(U128),
    /// A notification with the member's position.
    NotificationAt(U128, VisibleLogPosition),
    /// All notifications of a subscription up to this cursor have been sent.
    Checkpoint {
        /// The subscription's id.
        id: U128,
        /// The point up to which notifications have been sent.
        cursor: HeadHistoryCursor,
        /// The member's position, which covers the cursor.
        position: Option<VisibleLogPosition>,
    },
    /// The subscription cannot continue. The body is its last notification.
    End {
        /// The reason for the client's close frame.
        reason: String,
    },
    /// The response to a [`ForwarderControlLine::Ping`].
    Pong {},
}

/// The subscriptions that a request has added and removed. They travel with its response, so the
/// forwarder and its client learn of them together or not at all.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SubscriptionChanges {
    /// The new subscriptions.
    pub added: Vec<ResumableSubscription>,
    /// The ids of the ended subscriptions.
    pub removed: Vec<U128>,
}

/// The data from which any member can continue a subscription.
#[derive(Debug, Serialize, Deserialize)]
pub struct ResumableSubscription {
    /// The id that the client knows.
    pub id: U128,
    /// The JSON parameters of the `eth_subscribe` call that created the subscription.
    pub params: String,
    /// The position from which notifications continue; `None` unless the subscription follows the
    /// head.
    pub cursor: Option<HeadHistoryCursor>,
}

/// Returns a message that consists of the JSON-encoded control line and `body`.
pub fn prepend_control_line(line: &impl Serialize, mut body: String) -> String {
    let line = serde_json::to_string(line).expect("plain fields serialise") + "\n";
    body.insert_str(0, &line);
    body
}

/// Removes the control line from a message, and returns it decoded.
pub fn take_control_line<T: DeserializeOwned>(message: &mut Vec<u8>) -> Option<T> {
    let end = message.iter().position(|byte| *byte == b'\n')?;
    let line = serde_json::from_slice(&message[..end]).ok()?;
    message.drain(..=end);
    Some(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ping_and_pong_are_objects_and_may_have_further_fields() {
        let ping = prepend_control_line(&ForwarderControlLine::Ping {}, String::new());
        assert_eq!(ping, "{\"Ping\":{}}\n");
        let pong = prepend_control_line(&MemberControlLine::Pong {}, String::new());
        assert_eq!(pong, "{\"Pong\":{}}\n");

        let ping = take_control_line(&mut b"{\"Ping\":{\"barrier\":false}}\n".to_vec());
        std::assert_matches!(ping, Some(ForwarderControlLine::Ping {}));
        let pong = take_control_line(&mut b"{\"Pong\":{\"passed_barrier\":false}}\n".to_vec());
        std::assert_matches!(pong, Some(MemberControlLine::Pong {}));
    }
}
