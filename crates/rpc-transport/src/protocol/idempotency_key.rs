//! The identity and the deadline that the cluster address gives each request (decision 0030).
//!
//! Each attempt of a request that writes has a short deadline. The forwarder extends it with each
//! probe for as long as it waits for the response, so a slow attempt succeeds, and an abandoned one
//! soon becomes unable to write.

use super::{ForwardedFilters, GrantedPolls, ProcessClockTime};
use blockraft_primitives::limits::RPC_FORWARDER_DEADLINE_MS;
use http::HeaderName;
use serde::{Deserialize, Serialize};

/// The HTTP header in which a forwarder sends a request's id and deadline, as a [`RequestStamp`].
pub const STAMP_HEADER: HeaderName = HeaderName::from_static("x-blockraft-stamp");
/// The HTTP header in which a forwarder's health probe extends request deadlines, as a
/// [`DeadlineExtension`].
pub const DEADLINE_EXTENSION_HEADER: HeaderName = HeaderName::from_static("x-blockraft-extension");
/// The `/readyz` response header in which a member reports its clock, as a [`ClockReport`].
pub const CLOCK_HEADER: HeaderName = HeaderName::from_static("x-blockraft-clock");

/// Identifies one attempt of a client's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardedRequestId {
    /// A random number that identifies one run of a forwarder.
    pub forwarder: u64,
    /// The request's sequence number within the forwarder's run.
    pub sequence: u64,
    /// The number of earlier attempts that may have reached a member.
    pub attempt: u32,
}

/// The id and deadline that a forwarder attaches to a request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RequestStamp {
    /// The attempt that this stamp belongs to.
    pub id: ForwardedRequestId,
    /// The deadline on the member's clock; `None` if the request only reads.
    pub deadline: Option<ProcessClockTime>,
    /// `None` if the request has no filter method.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub polls: Option<GrantedPolls>,
    /// The filters that the request names.
    #[serde(default, skip_serializing_if = "ForwardedFilters::is_empty")]
    pub filters: ForwardedFilters,
}

/// A message that extends the deadlines of the requests for which a forwarder still waits.
#[derive(Debug, Serialize, Deserialize)]
pub struct DeadlineExtension {
    /// The run of the forwarder, as in [`ForwardedRequestId`].
    pub forwarder: u64,
    /// The sequence numbers of the requests.
    pub sequences: Vec<u64>,
    /// The new deadline on the member's clock.
    pub until: ProcessClockTime,
}

/// A member's report of its clock, from which the forwarder computes request deadlines.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ClockReport {
    /// The time of the report.
    pub now: ProcessClockTime,
}

/// Returns the error message's advice to the client of a request that must not run twice and whose
/// outcome is unknown.
pub fn unknown_outcome_advice(has_enforced_deadline: bool) -> String {
    // An admitted transaction is invisible at `latest` until a block includes it.
    let check = "check the chain with a read that has the header `x-blockraft-consistency: linearizable` \
                 before repeating it. A transaction may still be in the pool, so read its sender's \
                 `pending` nonce";
    if has_enforced_deadline {
        let seconds = RPC_FORWARDER_DEADLINE_MS.div_ceil(1000);
        format!("wait {seconds} s for the request's deadline, then {check}")
    } else {
        format!("the request may still take effect later, so {check}")
    }
}
