//! Carries the [`Deadline`] of a client's request to the leader, and enforces it there.
//!
//! The sender first reads the leader's clock, and then wraps its request with the deadline on that
//! clock. A leader of an earlier release refuses the first message, and gets the plain request.

use super::{Kind, Malformed, PeerError, PeerRequest, Peers};
use blockraft_api::{ClockSample, Deadline, ProcessTime};
use blockraft_primitives::NodeId;
use blockraft_raft::{Output, Plane, ProposeError, RaftNode};
use bytes::{Buf, Bytes};
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::sync::watch;

/// How long a leader may take to report its clock.
const CLOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// A message of [`Kind::Deadline`], as its receiver sees it.
#[derive(Debug)]
pub(crate) enum DeadlineMessage {
    /// A request for the receiver's clock; the response is [`clock_response`].
    ReadClock,
    /// A request of another kind, which is to be served with this deadline.
    Request { deadline: Deadline, kind: Kind, payload: Bytes },
}

impl DeadlineMessage {
    pub(crate) fn decode(mut payload: Bytes) -> Result<Self, Malformed> {
        if payload.is_empty() {
            return Ok(Self::ReadClock);
        }
        let deadline = Deadline::at(ProcessTime(payload.try_get_u64().map_err(Malformed::new)?));
        match Kind::try_from(payload.try_get_u8().map_err(Malformed::new)?)? {
            Kind::Deadline => Err(Malformed::new("a request has two deadlines")),
            kind => Ok(Self::Request { deadline, kind, payload }),
        }
    }
}

/// Returns the response to [`DeadlineMessage::ReadClock`].
pub(crate) fn clock_response() -> Bytes {
    Bytes::copy_from_slice(&ProcessTime::now().0.to_be_bytes())
}

/// A request for the leader's clock, to which a deadline is then converted.
struct ReadClock;

impl PeerRequest for ReadClock {
    const KIND: Kind = Kind::Deadline;
    type Response = ProcessTime;

    fn timeout(&self) -> Duration {
        CLOCK_TIMEOUT
    }

    fn encode(&self) -> Bytes {
        Bytes::new()
    }

    fn decode_response(mut bytes: Bytes) -> Result<ProcessTime, Malformed> {
        bytes.try_get_u64().map(ProcessTime).map_err(Malformed::new)
    }
}

/// A request with a deadline on the receiver's clock.
struct WithDeadline<'a, R> {
    deadline: ProcessTime,
    request: &'a R,
}

impl<R: PeerRequest> PeerRequest for WithDeadline<'_, R> {
    const KIND: Kind = Kind::Deadline;
    type Response = R::Response;

    fn timeout(&self) -> Duration {
        self.request.timeout()
    }

    fn plane(&self) -> Plane {
        self.request.plane()
    }

    fn encode(&self) -> Bytes {
        let deadline = self.deadline.0.to_be_bytes();
        [deadline.as_slice(), &[R::KIND as u8], &self.request.encode()].concat().into()
    }

    fn decode_response(bytes: Bytes) -> Result<R::Response, Malformed> {
        R::decode_response(bytes)
    }
}

impl Peers {
    /// Sends a request to the leader, with its deadline if it has one.
    pub(crate) async fn ask_before<R: PeerRequest>(
        &self,
        leader: NodeId,
        request: &R,
        deadline: Option<&Deadline>,
    ) -> Result<R::Response, PeerError> {
        let Some(deadline) = deadline else { return self.ask(leader, request).await };
        match self.ask(leader, &ReadClock).await {
            Ok(remote) => {
                let sample = ClockSample { remote, local: ProcessTime::now() };
                let deadline = sample.to_remote(deadline.time());
                self.ask(leader, &WithDeadline { deadline, request }).await
            }
            Err(PeerError::Refused(_)) => self.ask(leader, request).await,
            Err(PeerError::NoResponse(error)) => Err(PeerError::NotSent(error)),
            Err(error) => Err(error),
        }
    }
}

/// The writes with a deadline that this member has accepted as leader, until their outcome is
/// known.
///
/// An entry that was appended in time can commit after its deadline. A read barrier waits for such
/// entries, so that a client which has waited for the deadline reads the final outcome.
#[derive(Clone, Debug, Default)]
pub(crate) struct PendingWrites {
    deadlines: watch::Sender<BTreeMap<u64, Deadline>>,
    next_id: Arc<AtomicU64>,
}

/// A guard for one write in [`PendingWrites`]. Dropping it removes the write.
#[derive(Debug)]
pub(crate) struct PendingWrite {
    writes: PendingWrites,
    id: u64,
    pub(crate) deadline: Deadline,
}

impl PendingWrites {
    /// Adds a write. The caller checks the deadline afterwards, so that no barrier misses a write
    /// that passes the check.
    pub(crate) fn register(&self, deadline: Deadline) -> PendingWrite {
        let id = self.next_id.fetch_add(1, Relaxed);
        self.deadlines.send_modify(|deadlines| drop(deadlines.insert(id, deadline.clone())));
        PendingWrite { writes: self.clone(), id, deadline }
    }

    /// Returns whether any write is past its deadline.
    pub(crate) fn has_overdue(&self) -> bool {
        self.deadlines.borrow().values().any(Deadline::is_expired)
    }

    /// Completes when no write is past its deadline.
    pub(crate) async fn settle(&self) {
        let mut changes = self.deadlines.subscribe();
        while self.has_overdue() && changes.changed().await.is_ok() {}
    }

    /// Proposes an entry like [`RaftNode::propose`], unless the [current](Deadline::current)
    /// deadline has passed. In that case it fails as on a follower: nothing is written, and the
    /// caller may try again if the deadline was extended.
    pub(crate) async fn propose(
        &self,
        raft: &RaftNode,
        entry: Bytes,
    ) -> Result<Output, ProposeError> {
        let Some(deadline) = Deadline::current() else { return raft.propose(entry).await };
        let write = self.register(deadline);
        if write.deadline.is_expired() {
            return Err(ProposeError::NotLeader { leader: None });
        }
        let proposal = raft.propose_ff(entry).await?;
        #[expect(clippy::disallowed_methods, reason = "the write outlives a caller that gives up")]
        let outcome = tokio::spawn(async move {
            let _write = write;
            proposal.await
        });
        outcome.await.unwrap_or(Err(ProposeError::Unknown))
    }
}

impl Drop for PendingWrite {
    fn drop(&mut self) {
        self.writes.deadlines.send_modify(|deadlines| drop(deadlines.remove(&self.id)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::wire::golden;
    use blockraft_scheduler::Request;
    use futures::FutureExt;

    #[test]
    fn deadline_wire_format_is_stable() {
        let bytes = WithDeadline { deadline: ProcessTime(7), request: &Request::Barrier }.encode();
        golden(Kind::Deadline, "request", &bytes);
        let Ok(DeadlineMessage::Request { deadline, kind, payload }) =
            DeadlineMessage::decode(bytes)
        else {
            panic!("the request does not decode");
        };
        assert!(deadline.is_expired());
        assert_eq!((kind, payload), (Kind::Protocol, PeerRequest::encode(&Request::Barrier)));
    }

    #[test]
    fn barrier_waits_for_overdue_writes() {
        let writes = PendingWrites::default();
        let overdue = writes.register(Deadline::at(ProcessTime(0)));
        let mut settled = writes.settle().boxed();
        assert!((&mut settled).now_or_never().is_none());
        drop(overdue);
        assert!(settled.now_or_never().is_some());
    }
}
