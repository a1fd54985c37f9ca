//! The wire format of votes, leadership transfers and their responses. All releases share these
//! bytes, so the types here define them rather than openraft's messages. `codec.rs` pins the bytes
//! of a vote and of a log id.

use crate::{
    codec::{RaftCodecError, decode_postcard, encode_postcard},
    types::{LogId, TypeConfig, Vote},
};
use blockraft_primitives::NodeId;
use bytes::Bytes;
use openraft::raft::{
    AppendError, AppendResult, TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// An openraft message that is sent as the postcard encoding of its wire form.
pub(super) trait RaftWireMessage: Sized {
    type Form: Serialize + DeserializeOwned;

    fn into_form(self) -> Self::Form;

    fn from_form(form: Self::Form) -> Self;

    fn into_bytes(self) -> Bytes {
        encode_postcard(&self.into_form()).into()
    }

    fn from_bytes(bytes: &[u8]) -> Result<Self, RaftCodecError> {
        decode_postcard(bytes).map(Self::from_form)
    }
}

/// A request for a vote or a pre-vote.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct WireVoteRequest {
    vote: Vote,
    last_log_id: Option<LogId>,
    /// Whether the leader of the preceding term is transferring its leadership to the candidate.
    is_leadership_transfer: bool,
}

impl WireVoteRequest {
    pub(super) fn new(request: &VoteRequest<TypeConfig>) -> Self {
        Self {
            vote: request.vote,
            last_log_id: request.last_log_id,
            is_leadership_transfer: request.leadership_transfer_from.is_some(),
        }
    }

    /// Converts the message into openraft's request, for a voter whose current vote is
    /// `local_vote`.
    ///
    /// The message does not name the leader that transfers its leadership. The candidate campaigns
    /// in the term after that leader's, and a term has one leader, so the term identifies it.
    pub(super) fn into_request(self, local_vote: Vote) -> VoteRequest<TypeConfig> {
        let is_next_term =
            local_vote.leader_id().term.checked_add(1) == Some(self.vote.leader_id().term);
        let is_authorized = self.is_leadership_transfer && local_vote.committed && is_next_term;
        VoteRequest {
            vote: self.vote,
            last_log_id: self.last_log_id,
            leadership_transfer_from: is_authorized.then_some(local_vote),
        }
    }
}

impl RaftWireMessage for VoteResponse<TypeConfig> {
    type Form = (Vote, bool, Option<LogId>);

    fn into_form(self) -> Self::Form {
        (self.vote, self.vote_granted, self.last_log_id)
    }

    fn from_form(form: Self::Form) -> Self {
        let (vote, vote_granted, last_log_id) = form;
        Self { vote, vote_granted, last_log_id }
    }
}

impl RaftWireMessage for TransferLeaderRequest<TypeConfig> {
    type Form = (Vote, NodeId, Option<LogId>);

    fn into_form(self) -> Self::Form {
        (*self.from_leader(), *self.to_node_id(), self.last_log_id().copied())
    }

    fn from_form(form: Self::Form) -> Self {
        let (from, to, last_log_id) = form;
        Self::new(from, to, last_log_id)
    }
}

/// The reason why a member refuses a leadership transfer, with the expected and the actual value.
#[derive(Serialize, Deserialize)]
pub(super) enum LeadershipTransferRefusal {
    VoteChanged(Vote, Vote),
    LogNotFlushed(Option<LogId>, Option<LogId>),
}

impl RaftWireMessage for TransferLeaderResponse<TypeConfig> {
    type Form = Result<(), LeadershipTransferRefusal>;

    fn into_form(self) -> Self::Form {
        self.map_err(|error| match error {
            TransferLeaderError::VoteChanged { expected, actual } => {
                LeadershipTransferRefusal::VoteChanged(expected, actual)
            }
            TransferLeaderError::LogNotFlushed { expected, actual } => {
                LeadershipTransferRefusal::LogNotFlushed(expected, actual)
            }
        })
    }

    fn from_form(form: Self::Form) -> Self {
        form.map_err(|refusal| match refusal {
            LeadershipTransferRefusal::VoteChanged(expected, actual) => {
                TransferLeaderError::VoteChanged { expected, actual }
            }
            LeadershipTransferRefusal::LogNotFlushed(expected, actual) => {
                TransferLeaderError::LogNotFlushed { expected, actual }
            }
        })
    }
}

/// The response to an append or a heartbeat. It omits the log ids that the request implies.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum WireAppendResponse {
    Success,
    /// An append that succeeded in part. No member sends this variant, but it fixes the tags of the
    /// variants below.
    PartialSuccess(Option<LogId>),
    Conflict,
    HigherVote(Vote),
}

impl WireAppendResponse {
    pub(super) fn new(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { log_id: _, hint: _ }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }

    /// Converts the response to a request whose entries follow `prev` and end at `last`. Returns
    /// `None` for a conflict with the start of the log, which a correct member never reports.
    pub(super) fn into_result(
        self,
        prev: Option<LogId>,
        last: Option<LogId>,
    ) -> Option<AppendResult<TypeConfig>> {
        Some(match self {
            Self::Success => Ok(last),
            Self::PartialSuccess(matched) => Ok(matched),
            Self::Conflict => Err(AppendError::Conflict { log_id: prev?, hint: None }),
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

/// Implements [`RaftWireMessage`] for types that are their own wire form.
macro_rules! impl_wire_as_self {
    ($($message:ty),*) => {$(
        impl RaftWireMessage for $message {
            type Form = Self;

            fn into_form(self) -> Self {
                self
            }

            fn from_form(form: Self) -> Self {
                form
            }
        }
    )*};
}

impl_wire_as_self!(WireVoteRequest, WireAppendResponse);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{network::HealthProbeResponse, types::CommittedLeaderId};
    use alloy_primitives::hex;
    use std::fmt::Debug;

    #[track_caller]
    fn check<T: RaftWireMessage + Debug>(message: T, golden: &str) {
        let text = format!("{message:?}");
        let bytes = message.into_bytes();
        assert_eq!(hex::encode(&bytes), golden);
        assert_eq!(format!("{:?}", T::from_bytes(&bytes).unwrap()), text);
    }

    #[test]
    fn raft_message_encoding_matches_released_versions() {
        let vote = Vote::new(3, 2);
        let last_log_id = LogId::new(CommittedLeaderId::new(2), 9);
        let last = Some(last_log_id);
        let leadership_transfer_from = Some(Vote::new_committed(2, 1));
        let transfer = VoteRequest { vote, last_log_id: last, leadership_transfer_from };
        check(WireVoteRequest::new(&transfer), "0301020001020901");
        check(WireVoteRequest::new(&VoteRequest::new(vote, None)), "030102000000");
        check(VoteResponse { vote, vote_granted: true, last_log_id: last }, "0301020001010209");
        check(TransferLeaderRequest::new(vote, 5, last), "0301020005010209");
        check(Ok(()), "00");
        check(
            Err(TransferLeaderError::VoteChanged { expected: vote, actual: vote }),
            "01000301020003010200",
        );
        check(
            Err(TransferLeaderError::LogNotFlushed { expected: last, actual: None }),
            "010101020900",
        );
        check(WireAppendResponse::new(Ok(last)), "00");
        check(WireAppendResponse::PartialSuccess(last), "01010209");
        let conflict = AppendError::Conflict { log_id: last_log_id, hint: None };
        check(WireAppendResponse::new(Err(conflict)), "02");
        check(WireAppendResponse::new(Err(AppendError::HigherVote(vote))), "0303010200");
    }

    #[test]
    fn leadership_transfer_overrides_only_the_lease_of_the_preceding_term() {
        let leader = Vote::new_committed(2, 1);
        let rows = [
            (Some(leader), leader, Some(leader)),
            (None, leader, None),
            (Some(leader), Vote::new(2, 4), None),
            (Some(leader), Vote::new_committed(1, 4), None),
            (Some(leader), Vote::new_committed(3, 4), None),
        ];
        for (leadership_transfer_from, local_vote, expected) in rows {
            let vote = Vote::new(3, 2);
            let sent = VoteRequest { vote, last_log_id: None, leadership_transfer_from };
            let received = WireVoteRequest::new(&sent).into_request(local_vote);
            assert_eq!(received.leadership_transfer_from, expected, "{local_vote}");
        }
    }

    #[test]
    fn peer_report_encoding_is_stable() {
        let report =
            HealthProbeResponse { is_stalled: true, applied_index: Some(9), unreached: [5].into() };
        assert_eq!(hex::encode(encode_postcard(&report)), "0101090105");
    }
}
