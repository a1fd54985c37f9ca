//! The rules for the attempts of one client request, which HTTP and WebSocket share.
//!
//! The forwarder abandons an attempt when it stops waiting for the response. A slow or cut-off
//! member may still execute it, so:
//!
//! - Every attempt that writes has a deadline, after which no leader appends it.
//! - A test method waits until the deadlines of all abandoned attempts have passed. Otherwise a
//!   late copy of a transaction could return after `evm_revert`.
//! - Once a write was abandoned, no error says that nothing happened.
//! - Every attempt of a filter poll starts from the same cursor.
//! - A request that finds no member ends after [`FAILOVER_TIMEOUT`].

use super::{
    FAILOVER_TIMEOUT, NO_MEMBER_MESSAGE,
    filter_cursors::{FilterCursors, PollLease},
    idempotency_keys::{RequestDeadlineLease, RequestIdDeadlineIssuer},
};
use blockraft_rpc_transport::{
    idempotent_requests::{RequestClass, RequestEffect, fail_all_calls},
    protocol::{ForwardedRequestId, RequestStamp, ReturnedCursors, unknown_outcome_advice},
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
    /// `None` if the request has no filter method.
    polls: Option<PollLease>,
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
            polls: None,
            abandoned_members: Vec::new(),
            waiting_since: Instant::now(),
        }
    }

    /// Leases the cursors of the filters that the request polls.
    pub(super) fn with_cursors(self, cursors: &FilterCursors, class: &RequestClass) -> Self {
        Self { polls: (!class.is_balanced).then(|| cursors.lease(&class.polled_filters)), ..self }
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
    ) -> RequestStamp {
        let (stamp, lease) = issuer.stamp(member, self.id, self.is_write());
        self.lease = lease;
        RequestStamp { polls: self.polls.as_ref().map(|it| it.granted.clone()), ..stamp }
    }

    /// Ends the running attempt, whose response has arrived.
    pub(super) fn finish(&mut self, issuer: &RequestIdDeadlineIssuer, member: usize) {
        // An extension names only the request, so it may have reached an abandoned attempt too.
        if self.lease.take().is_some() && self.abandoned_members.contains(&member) {
            issuer.record_abandoned_write();
        }
    }

    /// Records the filter cursors of the response that the client gets.
    pub(super) fn deliver(&mut self, cursors: ReturnedCursors) {
        if let Some(polls) = self.polls.take() {
            polls.deliver(cursors);
        }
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
        if !self.may_repeat() {
            self.polls = None;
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
    pub(super) fn give_up(&self) -> &'static str {
        if self.unconfirmed_receiver().is_some() {
            UNCONFIRMED_TRANSACTION_MESSAGE
        } else {
            NO_MEMBER_MESSAGE
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{RequestEffect::*, *};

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
            assert_eq!(served.give_up(), NO_MEMBER_MESSAGE);
            served.start(&issuer, 0);
            served.finish(&issuer, 0);
            assert_eq!(held(), [false; 4], "{effect:?}");

            let mut attempts = RequestAttempts::new(&issuer, effect);
            attempts.start(&issuer, 0);
            let response = attempts.abandon(&issuer, 0, body);
            assert_eq!(response.is_none(), effect.is_repeatable(), "{effect:?}");
            let error = response.unwrap_or_else(|| attempts.give_up().to_owned());
            assert_eq!(error.contains("unknown"), effect != Read, "{error}");
            assert_eq!(held(), [false, false, false, effect != Read], "{effect:?}");
        }
    }
}
