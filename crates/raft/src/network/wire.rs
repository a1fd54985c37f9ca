//! The wire format of votes, leadership transfers and their responses. All releases share these bytes, so the types here define
//! them rather than openraft's messages. `codec.rs` pins the bytes of a vote and of a log id.

use crate::{
    codec::{CodecError, decode, encode},
    types::{LogId, TypeConfig, Vote},
};
use blockraft_primitives::NodeId;
use bytes::Bytes;
use openraft::raft::{
    AppendEntriesResponse, TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// An openraft message that is sent as the postcard encoding of its wire form.
pub(super) trait Wire: Sized {
    type Form: Serialize + DeserializeOwned;

    fn into_form(self) -> Self::Form;

    fn from_form(form: Self::Form) -> Self;

    fn into_bytes(self) -> Bytes {
        encode(&self.into_form()).into()
    }

    fn from_bytes(bytes: &[u8]) -> Result<Self, CodecError> {
        decode(bytes).map(Self::from_form)
    }
}

impl Wire for VoteRequest<TypeConfig> {
    type Form = (Vote, Option<LogId>, bool);

    fn into_form(self) -> Self::Form {
        (self.vote, self.last_log_id, self.leadership_transfer)
    }

    fn from_form((vote, last_log_id, leadership_transfer): Self::Form) -> Self {
        Self { vote, last_log_id, leadership_transfer }
    }
}

impl Wire for VoteResponse<TypeConfig> {
    type Form = (Vote, bool, Option<LogId>);

    fn into_form(self) -> Self::Form {
        (self.vote, self.vote_granted, self.last_log_id)
    }

    fn from_form((vote, vote_granted, last_log_id): Self::Form) -> Self {
        Self { vote, vote_granted, last_log_id }
    }
}

impl Wire for TransferLeaderRequest<TypeConfig> {
    type Form = (Vote, NodeId, Option<LogId>);

    fn into_form(self) -> Self::Form {
        (*self.from_leader(), *self.to_node_id(), self.last_log_id().copied())
    }

    fn from_form((from, to, last_log_id): Self::Form) -> Self {
        Self::new(from, to, last_log_id)
    }
}

/// The reason why a member refuses a leadership transfer, with the expected and the actual value.
#[derive(Serialize, Deserialize)]
pub(super) enum TransferRefusal {
    VoteChanged(Vote, Vote),
    LogNotFlushed(Option<LogId>, Option<LogId>),
}

impl Wire for TransferLeaderResponse<TypeConfig> {
    type Form = Result<(), TransferRefusal>;

    fn into_form(self) -> Self::Form {
        self.map_err(|error| match error {
            TransferLeaderError::VoteChanged { expected, actual } => {
                TransferRefusal::VoteChanged(expected, actual)
            }
            TransferLeaderError::LogNotFlushed { expected, actual } => {
                TransferRefusal::LogNotFlushed(expected, actual)
            }
        })
    }

    fn from_form(form: Self::Form) -> Self {
        form.map_err(|refusal| match refusal {
            TransferRefusal::VoteChanged(expected, actual) => {
                TransferLeaderError::VoteChanged { expected, actual }
            }
            TransferRefusal::LogNotFlushed(expected, actual) => {
                TransferLeaderError::LogNotFlushed { expected, actual }
            }
        })
    }
}

/// The response to an append or a heartbeat.
#[derive(Serialize, Deserialize)]
pub(super) enum AppendOutcome {
    Success,
    PartialSuccess(Option<LogId>),
    Conflict,
    HigherVote(Vote),
}

impl Wire for AppendEntriesResponse<TypeConfig> {
    type Form = AppendOutcome;

    fn into_form(self) -> Self::Form {
        match self {
            Self::Success => AppendOutcome::Success,
            Self::PartialSuccess(matched) => AppendOutcome::PartialSuccess(matched),
            Self::Conflict => AppendOutcome::Conflict,
            Self::HigherVote(vote) => AppendOutcome::HigherVote(vote),
        }
    }

    fn from_form(form: Self::Form) -> Self {
        match form {
            AppendOutcome::Success => Self::Success,
            AppendOutcome::PartialSuccess(matched) => Self::PartialSuccess(matched),
            AppendOutcome::Conflict => Self::Conflict,
            AppendOutcome::HigherVote(vote) => Self::HigherVote(vote),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{network::Report, types::CommittedLeaderId};
    use alloy_primitives::hex;
    use std::fmt::Debug;

    #[track_caller]
    fn check<T: Wire + Debug>(message: T, golden: &str) {
        let text = format!("{message:?}");
        let bytes = message.into_bytes();
        assert_eq!(hex::encode(&bytes), golden);
        assert_eq!(format!("{:?}", T::from_bytes(&bytes).unwrap()), text);
    }

    #[test]
    fn raft_message_encoding_matches_released_versions() {
        let (vote, last) = (Vote::new(3, 2), Some(LogId::new(CommittedLeaderId::new(2), 9)));
        check(
            VoteRequest { vote, last_log_id: last, leadership_transfer: true },
            "0301020001020901",
        );
        check(VoteRequest { vote, last_log_id: None, leadership_transfer: false }, "030102000000");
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
        check(AppendEntriesResponse::Success, "00");
        check(AppendEntriesResponse::PartialSuccess(last), "01010209");
        check(AppendEntriesResponse::Conflict, "02");
        check(AppendEntriesResponse::HigherVote(vote), "0303010200");
    }

    #[test]
    fn peer_report_encoding_is_stable() {
        let report = Report { is_stalled: true, applied_index: Some(9), unreached: [5].into() };
        assert_eq!(hex::encode(encode(&report)), "0101090105");
    }
}
