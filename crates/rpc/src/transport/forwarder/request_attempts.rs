//! The rules for the attempts of one client request, which HTTP and WebSocket share.
//!
//! The forwarder abandons an attempt when it stops waiting for the response. A slow or cut-off
//! member may still execute it, so:
//!
//! - Every attempt that writes has a deadline, after which no leader appends it.
//! - A test method waits until the deadlines of all abandoned attempts have passed. Otherwise a
//!   late copy of a transaction could return after `evm_revert`.
//! - Once a write was abandoned, no error says that nothing happened.
//! - The later polls of a filter name its abandoned ones.
//! - A request that finds no member ends after [`FAILOVER_TIMEOUT`].

use super::{
    FAILOVER_TIMEOUT, NO_MEMBER_MESSAGE,
    idempotency_keys::{RequestDeadlineLease, RequestIdDeadlineIssuer},
};
use crate::{
    context::proxy_retry::idempotency_key::{
        ForwardedRequestId, RequestStamp, unknown_outcome_advice,
    },
    dispatch::idempotent_requests::{RequestEffect, fail_all_calls},
};
use tokio::time::Instant;

/// The error message for signed transactions that one member may have executed, and no other has
/// served.
const UNCONFIRMED_TRANSACTION_MESSAGE: &str = "outcome unknown: the member failed before it \
    responded, and no other member is available; send the same signed transaction again";

/// The state of a client's request, from its arrival until its response.
pub(super) struct RequestAttempts {
    id: ForwardedRequestId,
    effect: RequestEffect,
    /// Keeps the deadline of the running attempt extended, if the request writes.
    lease: Option<RequestDeadlineLease>,
    /// The members at which an attempt was abandoned.
    abandoned_members: Vec<usize>,
    /// The time at which the request arrived, or at which its first attempt was abandoned.
    waiting_since: Instant,
}

impl RequestAttempts {
    pub(super) fn new(issuer: &RequestIdDeadlineIssuer, effect: RequestEffect) -> Self {
        Self {
            id: issuer.next_id(),
            effect,
            lease: None,
            abandoned_members: Vec::new(),
            waiting_since: Instant::now(),
        }
    }

    /// Returns the request's sequence number, which increases in the order of arrival.
    pub(super) fn sequence(&self) -> u64 {
        self.id.sequence
    }

    pub(super) fn is_write(&self) -> bool {
        self.effect != RequestEffect::Read
    }

    pub(super) fn may_repeat(&self) -> bool {
        self.effect.is_repeatable()
    }

    /// Returns whether an earlier attempt may have reached a member.
    pub(super) fn is_retry(&self) -> bool {
        self.id.attempt > 0
    }

    /// Returns the last member that may have executed an abandoned attempt of this write.
    pub(super) fn unconfirmed_receiver(&self) -> Option<usize> {
        self.abandoned_members.last().copied().filter(|_| self.is_write())
    }

    /// Returns whether the request is a test method that must wait for an abandoned write.
    pub(super) fn is_held(&self, issuer: &RequestIdDeadlineIssuer) -> bool {
        self.effect == RequestEffect::Command && issuer.has_abandoned_write()
    }

    /// Returns the time from which no further attempt starts.
    pub(super) fn gives_up_at(&self) -> Instant {
        self.waiting_since + FAILOVER_TIMEOUT
    }

    /// Restarts the timeout, after the request has waited for an earlier one and not for a member.
    pub(super) fn restart_timeout(&mut self) {
        self.waiting_since = Instant::now();
    }

    /// Starts an attempt, and returns the stamp to send with it.
    pub(super) fn start(
        &mut self,
        issuer: &RequestIdDeadlineIssuer,
        member: usize,
        body: &[u8],
    ) -> RequestStamp {
        let (stamp, lease) = issuer.stamp(member, self.id, self.is_write(), body);
        self.lease = lease;
        stamp
    }

    /// Ends the running attempt, whose response has arrived.
    pub(super) fn finish(&mut self, issuer: &RequestIdDeadlineIssuer, member: usize) {
        // An extension names only the request, so it may have reached an abandoned attempt too.
        if self.lease.take().is_some() && self.abandoned_members.contains(&member) {
            issuer.record_abandoned_write();
        }
    }

    /// Records that the last attempt may have run, and that its client gets an error instead.
    pub(super) fn discard_response(&self, issuer: &RequestIdDeadlineIssuer, body: &[u8]) {
        issuer.abandoned_polls.record(self.id, body);
        issuer.record_lost_response(body);
    }

    /// Abandons the running attempt. Returns the client's response if the request must not be
    /// repeated.
    pub(super) fn abandon(
        &mut self,
        issuer: &RequestIdDeadlineIssuer,
        member: usize,
        body: &[u8],
    ) -> Option<String> {
        let has_enforced_deadline = self.lease.take().is_some_and(|lease| lease.is_enforced);
        if self.is_write() {
            issuer.record_abandoned_write();
        }
        issuer.abandoned_polls.record(self.id, body);
        if !self.may_repeat() {
            issuer.record_lost_response(body);
            let advice = unknown_outcome_advice(has_enforced_deadline);
            let message = format!(
                "the member failed before it responded, and the outcome is unknown: {advice}"
            );
            return Some(fail_all_calls(body, &message));
        }

        if !self.is_retry() {
            self.restart_timeout();
        }
        self.id.attempt += 1;
        if !self.abandoned_members.contains(&member) {
            self.abandoned_members.push(member);
        }
        None
    }

    /// Ends a request that no member has served, and returns the error message for its client.
    pub(super) fn give_up(&self, issuer: &RequestIdDeadlineIssuer, body: &[u8]) -> &'static str {
        if !self.is_retry() {
            return NO_MEMBER_MESSAGE;
        }
        issuer.record_lost_response(body);
        if self.is_write() { UNCONFIRMED_TRANSACTION_MESSAGE } else { NO_MEMBER_MESSAGE }
    }
}

#[cfg(test)]
mod tests {
    use super::{RequestEffect::*, *};

    #[test]
    fn poll_names_the_last_abandoned_polls_of_its_own_filters() {
        let call = |method: &str, filter: &str| {
            format!(r#"{{"jsonrpc":"2.0","id":1,"method":"{method}","params":["{filter}"]}}"#)
        };
        let poll = |filter| call("eth_getFilterChanges", filter);
        let batch = format!("[{},{}]", poll("0xa"), poll("0xb"));
        let issuer = RequestIdDeadlineIssuer::new(1);
        let abandon = |body: &str, count: usize| {
            let mut attempts = RequestAttempts::new(&issuer, Read);
            for _ in 0..count {
                attempts.abandon(&issuer, 0, body.as_bytes());
            }
        };
        abandon(&batch, 2);
        abandon(&poll("0xb"), 1);
        abandon(&call("eth_getFilterLogs", "0xc"), 1);
        abandon(&poll("0xd"), 20);
        RequestAttempts::new(&issuer, Read).discard_response(&issuer, poll("0xe").as_bytes());
        for _ in 0..20 {
            abandon(&poll("0xf"), 2);
        }

        for (body, expected) in [
            (poll("0x0A"), vec![(0, 1)]),
            (batch, vec![(1, 0), (0, 1)]),
            (poll("0xc"), vec![]),
            (poll("0xd"), vec![(3, 19)]),
            (poll("0xe"), vec![(4, 0)]),
            (poll("0xf"), (9..25).rev().map(|sequence| (sequence, 1)).collect()),
            (poll("no id"), vec![]),
            (call("eth_getFilterLogs", "0xa"), vec![]),
            (String::new(), vec![]),
        ] {
            let stamp = RequestAttempts::new(&issuer, Read).start(&issuer, 0, body.as_bytes());
            assert_eq!(stamp.abandoned_polls, expected, "{body}");
        }
    }

    #[test]
    fn abandoned_write_holds_test_methods_and_is_never_reported_as_without_effect() {
        let body = br#"{"jsonrpc":"2.0","id":1,"method":"any"}"#;
        for effect in [Read, SignedTransaction, NodeSignedTransaction, Command] {
            let issuer = RequestIdDeadlineIssuer::new(2);
            let held = || {
                [Read, SignedTransaction, NodeSignedTransaction, Command]
                    .map(|effect| RequestAttempts::new(&issuer, effect).is_held(&issuer))
            };
            let mut served = RequestAttempts::new(&issuer, effect);
            assert_eq!(served.give_up(&issuer, body), NO_MEMBER_MESSAGE);
            served.start(&issuer, 0, body);
            served.finish(&issuer, 0);
            assert_eq!(held(), [false; 4], "{effect:?}");

            let mut attempts = RequestAttempts::new(&issuer, effect);
            attempts.start(&issuer, 0, body);
            let response = attempts.abandon(&issuer, 0, body);
            assert_eq!(response.is_none(), effect.is_repeatable(), "{effect:?}");
            let error = response.unwrap_or_else(|| attempts.give_up(&issuer, body).to_owned());
            assert_eq!(error.contains("unknown"), effect != Read, "{error}");
            assert_eq!(held(), [false, false, false, effect != Read], "{effect:?}");
        }
    }
}
