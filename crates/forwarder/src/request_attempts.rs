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
//! - A request that finds no member with its position ends after [`FAILOVER_TIMEOUT`], and a
//!   read also once the outage has lasted that long.

use super::{
    FAILOVER_TIMEOUT, NO_MEMBER_MESSAGE,
    filter_cursors::FilterLease,
    idempotency_keys::{RequestDeadlineLease, RequestIdDeadlineIssuer},
    member_connections::RpcForwarderBackends,
    routing::{ForwarderRouting, Placement, ReadRequirement},
};
use blockraft_rpc_transport::{
    idempotent_requests::{ReadScope, RequestClass, RequestEffect, fail_all_calls},
    protocol::{
        ForwardedRequestId, MinPosition, PositionMiss, RequestStamp, VisibleLogPosition,
        unknown_outcome_advice,
    },
};
use tokio::time::Instant;

/// The error message for signed transactions that one member may have executed, and no other has
/// served.
const UNCONFIRMED_TRANSACTION_MESSAGE: &str = "outcome unknown: the member failed before it \
    responded, and no other member is available; send the same signed transaction again";

/// The error message for a request that only members without its position could have served.
const BEHIND_MESSAGE: &str = "no member of the cluster is available that has everything this \
    address has shown: try again, or bring back a majority of the members; to read older data, use \
    a member's own port or --allow-stale-reads";

/// Why an attempt has no response for the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AttemptFailure {
    NotSent,
    /// The member does not meet the attempt's requirement, and has run no call.
    Missed(PositionMiss),
    /// A member other than the primary has refused the request, and has run no call.
    Refused,
    /// The member has failed or was replaced, and may have executed the request.
    Lost,
    /// The member hangs, no other has taken its place in time, and it may execute the request.
    TimedOut,
}

/// The state of a client's request, from its arrival until its response.
pub(super) struct RequestAttempts {
    id: ForwardedRequestId,
    effect: RequestEffect,
    scope: ReadScope,
    /// The rule that selects the member of the next attempt.
    pub(super) placement: Placement,
    /// The requirement of the running attempt.
    requirement: Option<ReadRequirement>,
    /// The generation of the running attempt's connection.
    pub(super) generation: Option<u64>,
    /// The last member that has missed the requirement after the longest wait.
    overdue_member: Option<usize>,
    /// Keeps the deadline of the running attempt extended, if the request writes.
    lease: Option<RequestDeadlineLease>,
    /// `None` if the request has no filter method.
    pub(super) filters: Option<FilterLease>,
    /// The members at which an attempt was abandoned.
    abandoned_members: Vec<usize>,
    /// The time at which the request arrived, or at which its first attempt was abandoned.
    waiting_since: Instant,
}

impl RequestAttempts {
    /// Begins a request, which stays at the primary unless `may_divide` is set.
    pub(super) fn new(
        members: &RpcForwarderBackends,
        class: RequestClass,
        may_divide: bool,
    ) -> Self {
        let placement = if !class.is_balanced || !may_divide {
            Placement::Primary
        } else if class.signed_transaction_count == 1 {
            Placement::Leader
        } else {
            Placement::LeastBusy
        };
        let now = Instant::now();
        let filters = (!class.is_balanced).then(|| members.cursors.lease(class.filters, now));
        let may_poll_pool = filters.as_ref().is_some_and(FilterLease::may_poll_pool);

        Self {
            id: members.stamp_issuer.next_id(),
            effect: class.effect,
            scope: if may_poll_pool { ReadScope::Pool } else { class.scope },
            placement,
            requirement: None,
            generation: None,
            overdue_member: None,
            lease: None,
            filters,
            abandoned_members: Vec::new(),
            waiting_since: now,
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

    /// Returns the request's scope if it only reads. An outage does not shorten a write's wait.
    pub(super) fn read_scope(&self) -> Option<ReadScope> {
        (!self.is_write()).then_some(self.scope)
    }

    /// Returns whether the request gets no further attempt.
    pub(super) fn is_overdue(&self, routing: &ForwarderRouting) -> bool {
        let now = Instant::now();
        now >= self.gives_up_at()
            || (!self.is_write() && routing.refuses_read(self.scope, self.overdue_member, now))
    }

    /// Restarts the timeout, after the request has waited for an earlier one and not for a member.
    pub(super) fn restart_timeout(&mut self) {
        self.waiting_since = Instant::now();
    }

    /// Prepares an attempt on a connection of `generation`, and returns the position that its
    /// member needs. A member that reports no positions must pass a read barrier instead.
    pub(super) fn prepare(
        &mut self,
        routing: &ForwarderRouting,
        generation: Option<u64>,
    ) -> Option<MinPosition> {
        let now = Instant::now();
        let wait_max = self.read_scope().and_then(|scope| routing.read_wait_max(scope, now));
        let requirement = routing
            .requirement(self.scope, self.placement.position_wait_ms(), now)
            .map(|requirement| requirement.with_wait_max(wait_max));

        self.generation = generation;
        self.requirement = requirement.filter(|requirement| {
            if self.scope == ReadScope::Member {
                return self.overdue_member.is_none();
            }
            self.is_write() || !routing.permits_stale_read(*requirement, self.overdue_member)
        });
        self.requirement.map(ReadRequirement::min_position)
    }

    /// Starts the prepared attempt, and returns the stamp to send with it.
    pub(super) fn start(
        &mut self,
        issuer: &RequestIdDeadlineIssuer,
        member: usize,
    ) -> RequestStamp {
        let (mut stamp, lease) = issuer.stamp(member, self.id, self.is_write());
        self.lease = lease;
        if let Some(filters) = &mut self.filters {
            let (polls, records) = filters.start_attempt(self.generation);
            stamp.polls = Some(polls);
            stamp.filters = records;
        }
        stamp
    }

    /// Records that a member has run the calls, before the client gets the response.
    pub(super) fn record_response(
        &mut self,
        members: &RpcForwarderBackends,
        member: usize,
        position: Option<VisibleLogPosition>,
    ) {
        self.finish(&members.stamp_issuer, member);
        members.record_position(member, self.generation, position, self.requirement);
        members.telemetry.count_request(member);
        if self.requirement.is_none() && self.scope != ReadScope::Member {
            members.telemetry.report_stale_read(&members.address(member));
        }
    }

    /// Ends a failed attempt, and decides on the next. Returns the client's response if the request
    /// must not be repeated.
    pub(super) fn record_failure(
        &mut self,
        members: &RpcForwarderBackends,
        member: usize,
        failure: AttemptFailure,
        body: &[u8],
    ) -> Option<String> {
        let RpcForwarderBackends { stamp_issuer: issuer, telemetry, .. } = members;
        let was_divisible = self.placement != Placement::Primary;
        self.placement = Placement::Primary;

        match failure {
            AttemptFailure::NotSent => {}
            AttemptFailure::Missed(miss) => {
                if let Some(missed) = self.requirement {
                    members.record_miss(member, self.generation, missed, miss);
                }
                if miss == PositionMiss::Behind
                    && self.requirement.is_none_or(ReadRequirement::has_longest_wait)
                {
                    self.overdue_member = Some(member);
                }
                if was_divisible {
                    self.placement = Placement::Freshest { except: member };
                }
            }
            AttemptFailure::Refused => telemetry.report_abandoned(&members.address(member), true),
            AttemptFailure::Lost | AttemptFailure::TimedOut => {
                telemetry.report_abandoned(&members.address(member), self.may_repeat());
                return self.abandon(issuer, member, body);
            }
        }
        self.finish(issuer, member);
        None
    }

    /// Ends the running attempt, whose response has arrived.
    pub(super) fn finish(&mut self, issuer: &RequestIdDeadlineIssuer, member: usize) {
        // An extension names only the request, so it may have reached an abandoned attempt too.
        if self.lease.take().is_some() && self.abandoned_members.contains(&member) {
            issuer.record_abandoned_write();
        }
    }

    fn abandon(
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
            self.filters = None;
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
    pub(super) fn give_up(&self, members: &RpcForwarderBackends) -> &'static str {
        let receiver = self.unconfirmed_receiver().map(|member| members.address(member));
        members.telemetry.report_unserved(receiver.as_deref());
        if receiver.is_some() {
            UNCONFIRMED_TRANSACTION_MESSAGE
        } else if self.overdue_member.is_some() {
            BEHIND_MESSAGE
        } else {
            NO_MEMBER_MESSAGE
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{AttemptFailure::*, RequestEffect::*, *};
    use crate::RpcForwarderConfig;
    use blockraft_rpc_transport::connection_draining::ShutdownTokens;

    const EFFECTS: [RequestEffect; 4] = [Read, SignedTransaction, NodeSignedTransaction, Command];

    #[tokio::test]
    async fn only_an_abandoned_write_holds_test_methods_and_has_an_unknown_outcome() {
        let body = br#"{"jsonrpc":"2.0","id":1,"method":"any"}"#;
        let config = RpcForwarderConfig::new(vec![String::new()], |_| None);
        let stopped = ShutdownTokens::default();
        stopped.connections.cancel();

        for effect in EFFECTS {
            for failure in [NotSent, Missed(PositionMiss::Behind), Refused, Lost, TimedOut] {
                let members = RpcForwarderBackends::start(&config, 1, None, &stopped);
                let begin = |effect| {
                    RequestAttempts::new(
                        &members,
                        RequestClass { effect, ..RequestClass::PAGE },
                        true,
                    )
                };
                let mut attempts = begin(effect);
                attempts.start(&members.stamp_issuer, 0);
                let response = attempts.record_failure(&members, 0, failure, body);

                let is_in_doubt = effect != Read && matches!(failure, Lost | TimedOut);
                let case = format!("{effect:?}, {failure:?}");
                assert_eq!(response.is_some(), is_in_doubt && !effect.is_repeatable(), "{case}");
                let error = response.unwrap_or_else(|| attempts.give_up(&members).to_owned());
                assert_eq!(error.contains("unknown"), is_in_doubt, "{case}");
                let held = EFFECTS.map(|effect| begin(effect).is_held(&members.stamp_issuer));
                assert_eq!(held, [false, false, false, is_in_doubt], "{case}");
            }
        }
    }
}
