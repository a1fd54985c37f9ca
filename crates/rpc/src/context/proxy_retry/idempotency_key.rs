//! The identity and the deadline that the cluster address gives each request (decision 0030).
//!
//! Each attempt of a request that writes has a short deadline. The forwarder extends it with each
//! probe for as long as it waits for the response, so a slow attempt succeeds, and an abandoned one
//! soon becomes unable to write.

use super::cursor_exchange::GrantedPolls;
use blockraft_api::{ProcessClockTime, RequestDeadline};
use blockraft_primitives::{ClusterVersion, limits::RPC_FORWARDER_DEADLINE_MS};
use blockraft_storage::Store;
use http::{HeaderMap, HeaderName, HeaderValue};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::{Instant, sleep};

/// The HTTP header in which a forwarder sends a request's id and deadline, as a [`RequestStamp`].
pub(crate) const STAMP_HEADER: HeaderName = HeaderName::from_static("x-blockraft-stamp");
/// The HTTP header in which a forwarder's health probe extends request deadlines, as a
/// [`DeadlineExtension`].
pub(crate) const DEADLINE_EXTENSION_HEADER: HeaderName =
    HeaderName::from_static("x-blockraft-extension");
/// The `/readyz` response header in which a member reports its clock, as a [`ClockReport`].
pub(crate) const CLOCK_HEADER: HeaderName = HeaderName::from_static("x-blockraft-clock");

/// How long a forwarded request that arrives after its deadline, such as a large one, waits for the
/// next probe to extend it.
const DEADLINE_EXTENSION_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval between checks of whether an expired deadline has been extended.
const DEADLINE_CHECK_INTERVAL: Duration = Duration::from_millis(20);

tokio::task_local! {
    static HAS_ENFORCED_DEADLINE: bool;
}

/// Identifies one attempt of a client's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ForwardedRequestId {
    /// A random number that identifies one run of a forwarder, the proxy in front of the members.
    pub(crate) forwarder: u64,
    /// The request's sequence number within the forwarder's run.
    pub(crate) sequence: u64,
    /// The number of earlier attempts that may have reached a member.
    pub(crate) attempt: u32,
    /// Unused, and sent as 0. Members before release 0.6.0 require it.
    pub(crate) lost_poll_count: u64,
}

/// The id and deadline that a forwarder (the proxy in front of the members) attaches to a request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RequestStamp {
    pub(crate) id: ForwardedRequestId,
    /// The deadline on the member's clock; `None` if the request only reads.
    pub(crate) deadline: Option<ProcessClockTime>,
    /// `None` if the request has no filter method, or if its forwarder holds no cursors, as before
    /// release 0.6.0. Members of those releases ignore it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) polls: Option<GrantedPolls>,
}

/// A message that extends the deadlines of the requests for which a forwarder still waits.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DeadlineExtension {
    pub(crate) forwarder: u64,
    pub(crate) sequences: Vec<u64>,
    pub(crate) until: ProcessClockTime,
}

/// A member's report of its clock, from which the forwarding proxy computes request deadlines.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct ClockReport {
    pub(crate) now: ProcessClockTime,
    /// Whether every member that can become the leader checks the deadlines of forwarded requests.
    pub(crate) are_deadlines_enforced: bool,
}

/// The deadlines of a port's running requests, by forwarder, sequence number and attempt.
#[derive(Debug, Default)]
pub(crate) struct RequestDeadlines(Mutex<BTreeMap<(u64, u64, u32), RequestDeadline>>);

/// Removes a deadline from [`RequestDeadlines`] when it is dropped.
struct DeadlineRegistration<'a> {
    deadlines: &'a RequestDeadlines,
    key: (u64, u64, u32),
}

impl RequestDeadlines {
    /// Runs the calls of a forwarded request under its deadline. They must not leave this task.
    /// Returns `None`, and runs nothing, if its deadline has passed.
    pub(crate) async fn run<T>(
        &self,
        store: &Store,
        stamp: &RequestStamp,
        calls: impl Future<Output = T> + Send,
    ) -> Option<T> {
        let RequestStamp { id, deadline, .. } = *stamp;
        let has_enforced_deadline = deadline.is_some() && are_deadlines_enforced(store);
        let calls = HAS_ENFORCED_DEADLINE.scope(has_enforced_deadline, calls);
        let Some(deadline) = deadline.map(RequestDeadline::expiring_at) else {
            return Some(calls.await);
        };
        let registration =
            DeadlineRegistration { deadlines: self, key: (id.forwarder, id.sequence, id.attempt) };
        self.0.lock().insert(registration.key, deadline.clone());
        let arrived_at = Instant::now();
        while deadline.is_expired() {
            if arrived_at.elapsed() > DEADLINE_EXTENSION_TIMEOUT {
                return None;
            }
            sleep(DEADLINE_CHECK_INTERVAL).await;
        }
        Some(deadline.scope(calls).await)
    }

    pub(crate) fn extend(&self, extension: &DeadlineExtension) {
        let deadlines = self.0.lock();
        for sequence in &extension.sequences {
            let key = |attempt| (extension.forwarder, *sequence, attempt);
            if let Some((_, deadline)) = deadlines.range(key(0)..=key(u32::MAX)).next_back() {
                deadline.extend_to(extension.until);
            }
        }
    }
}

impl Drop for DeadlineRegistration<'_> {
    fn drop(&mut self) {
        self.deadlines.0.lock().remove(&self.key);
    }
}

/// Returns whether every member that can become the leader checks the deadlines of forwarded
/// requests.
pub(crate) fn are_deadlines_enforced(store: &Store) -> bool {
    store.settings().cluster_version() >= ClusterVersion::V5
}

/// Returns the error message's advice to the client of a request that must not run twice and whose
/// outcome is unknown.
pub(crate) fn unknown_outcome_advice(has_enforced_deadline: bool) -> String {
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

/// Returns the advice to the client of the running request if its outcome is unknown; see
/// [`unknown_outcome_advice`].
pub(crate) fn current_unknown_outcome_advice() -> String {
    unknown_outcome_advice(HAS_ENFORCED_DEADLINE.try_with(|it| *it).unwrap_or(false))
}

/// Encodes a message between forwarder and member as a JSON header value.
pub(crate) fn to_json_header(value: &impl Serialize) -> HeaderValue {
    let json = serde_json::to_string(value).expect("plain fields serialise");
    HeaderValue::try_from(json).expect("these messages have only printable ASCII")
}

/// Decodes the JSON value of a header; `None` if it is missing or malformed.
pub(crate) fn from_json_header<T: DeserializeOwned>(
    headers: &HeaderMap,
    name: HeaderName,
) -> Option<T> {
    serde_json::from_slice(headers.get(name)?.as_bytes()).ok()
}
