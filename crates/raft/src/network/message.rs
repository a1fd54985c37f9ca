//! The encoding of append requests.

use crate::{
    codec::{RaftCodecError, decode_entry, decode_postcard, encode_entry_into, encode_postcard},
    types::{LogId, TypeConfig, Vote},
};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use openraft::raft::AppendEntriesRequest;
use serde::{Deserialize, Serialize};

/// An append request without its entries, which follow as `length u32, record`. Their indices count
/// on from `prev_log_id`.
#[derive(Serialize, Deserialize)]
struct AppendRequestHeader {
    vote: Vote,
    prev_log_id: Option<LogId>,
    leader_commit: Option<LogId>,
}

pub(crate) fn encode_append_request(request: &AppendEntriesRequest<TypeConfig>) -> Bytes {
    let header = encode_postcard(&AppendRequestHeader {
        vote: request.vote,
        prev_log_id: request.prev_log_id,
        leader_commit: request.leader_commit,
    });
    let entries: usize =
        request.entries.iter().map(|e| 4 + crate::codec::estimate_entry_bytes(e)).sum();
    let mut out = BytesMut::with_capacity(4 + header.len() + entries);
    out.put_u32(header.len() as u32);
    out.put_slice(&header);
    for entry in &request.entries {
        let at = out.len();
        out.put_u32(0);
        encode_entry_into(entry, &mut out);
        let length = (out.len() - at - 4) as u32;
        out[at..at + 4].copy_from_slice(&length.to_be_bytes());
    }
    out.freeze()
}

pub(crate) fn decode_append_request(
    mut bytes: Bytes,
) -> Result<AppendEntriesRequest<TypeConfig>, RaftCodecError> {
    let header: AppendRequestHeader = decode_postcard(&take_length_prefixed(&mut bytes)?)?;
    let mut index = header.prev_log_id.map_or(0, |id| id.index + 1);
    let mut entries = Vec::new();
    while !bytes.is_empty() {
        entries.push(decode_entry(index, &take_length_prefixed(&mut bytes)?)?);
        index += 1;
    }
    Ok(AppendEntriesRequest {
        vote: header.vote,
        prev_log_id: header.prev_log_id,
        entries,
        leader_commit: header.leader_commit,
    })
}

fn take_length_prefixed(bytes: &mut Bytes) -> Result<Bytes, RaftCodecError> {
    let got = bytes.len();
    let length = bytes.try_get_u32().map_err(|_| RaftCodecError::TooShort { got })? as usize;
    if length > bytes.len() {
        return Err(RaftCodecError::TooShort { got });
    }
    Ok(bytes.split_to(length))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{CommittedLeaderId, EntryData, EntryPayload, RaftEntry};
    use alloy_primitives::hex;

    fn request() -> AppendEntriesRequest<TypeConfig> {
        let id = |index| LogId::new(CommittedLeaderId::new(2), index);
        let data = EntryPayload::Normal(EntryData(Bytes::from_static(b"abc")));
        AppendEntriesRequest {
            vote: Vote::new_committed(2, 1),
            prev_log_id: Some(id(4)),
            entries: vec![
                RaftEntry { log_id: id(5), payload: data },
                RaftEntry { log_id: id(6), payload: EntryPayload::Blank },
            ],
            leader_commit: Some(id(3)),
        }
    }

    #[test]
    fn append_entries_round_trips_with_a_stable_encoding() {
        let bytes = encode_append_request(&request());
        let golden = concat!(
            "0000000a",
            "02010101",
            "010204",
            "010203",
            "0000000d",
            "01020000000000000002616263",
            "0000000a",
            "01000000000000000002",
        );
        assert_eq!(hex::encode(&bytes), golden);
        assert_eq!(
            format!("{:?}", decode_append_request(bytes).unwrap()),
            format!("{:?}", request())
        );
    }

    #[test]
    fn truncated_or_inflated_append_entries_is_rejected() {
        let bytes = encode_append_request(&request());
        for length in (0..bytes.len()).filter(|length| ![14, 31].contains(length)) {
            assert!(decode_append_request(bytes.slice(..length)).is_err(), "cut to {length}");
        }
        let mut inflated = bytes.to_vec();
        inflated[14] = 0xff;
        assert!(decode_append_request(inflated.into()).is_err());
    }
}
