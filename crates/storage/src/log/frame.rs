//! The bytes of one write to the log.
//!
//! ```text
//! magic (4), length of the record (4), crc32c (4)   big-endian; the checksum covers file number, offset and record
//! record                                            postcard of `Frame`
//! entries                                           one after another; the record has their lengths and checksums
//! ```
//!
//! Every frame repeats the marks, so the last frame has their current values and no file depends on
//! earlier files.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The first bytes of a frame.
pub(super) const MAGIC: [u8; 4] = *b"\xb7log";
/// Bytes before the record.
pub(super) const HEADER_BYTES: usize = 12;

/// One write, without the bytes of its entries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Frame {
    pub(crate) action: Action,
    pub(crate) marks: Marks,
    pub(crate) entries: Vec<EntryInfo>,
}

/// The effect of a frame on the entries before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Action {
    /// Only the marks change.
    #[default]
    Keep,
    /// The frame's entries, if any, replace those from this index on.
    WriteFrom(u64),
    /// The file ends here, and the next one exists. The marks of this frame are empty.
    Seal,
}

/// The metadata that the log stores along with its entries. The raft crate defines the encoding.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Marks {
    pub(crate) vote: Option<Bytes>,
    pub(crate) committed: Option<Bytes>,
    /// Index and id of the last purged entry.
    pub(crate) purged: Option<(u64, Bytes)>,
    pub(crate) needed: Option<u64>,
    /// Files with a lower number hold only purged entries.
    pub(crate) first_file: u32,
}

/// Length and checksum of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EntryInfo {
    pub(crate) length: u32,
    pub(crate) checksum: u32,
}

/// A place in the log's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) file: u32,
    pub(crate) offset: u64,
}

/// The first bytes of a frame, parsed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Header {
    pub(super) record_bytes: usize,
    checksum: u32,
}

impl Frame {
    /// Replaces the content of `buffer` with the header and the record of this frame at `place`.
    pub(super) fn encode(&self, place: Place, buffer: &mut Vec<u8>) {
        buffer.clear();
        buffer.resize(HEADER_BYTES, 0);
        postcard::to_io(self, &mut *buffer).expect("a vector takes all bytes");
        let (header, record) = buffer.split_at_mut(HEADER_BYTES);
        header[..4].copy_from_slice(&MAGIC);
        header[4..8].copy_from_slice(&(record.len() as u32).to_be_bytes());
        header[8..].copy_from_slice(&record_checksum(place, record).to_be_bytes());
    }

    /// Reads the record that follows `header`; `None` unless it was written at `place`.
    pub(super) fn decode(place: Place, header: Header, record: &[u8]) -> Option<Self> {
        let is_intact = record_checksum(place, record) == header.checksum;
        is_intact.then(|| postcard::from_bytes(record).ok())?
    }

    /// Bytes of the entries behind the record.
    pub(super) fn entry_bytes(&self) -> u64 {
        self.entries.iter().map(|entry| u64::from(entry.length)).sum()
    }
}

impl Header {
    /// Parses a header; `None` without the magic.
    pub(super) fn decode(bytes: &[u8; HEADER_BYTES]) -> Option<Self> {
        let (&[magic, length, checksum], _) = bytes.as_chunks::<4>() else { return None };
        (magic == MAGIC).then(|| Self {
            record_bytes: u32::from_be_bytes(length) as usize,
            checksum: u32::from_be_bytes(checksum),
        })
    }
}

/// The checksum of an entry. It covers the index, so that an entry in the wrong place is found as
/// well.
pub(crate) fn entry_checksum(index: u64, entry: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&index.to_be_bytes()), entry)
}

fn record_checksum(place: Place, record: &[u8]) -> u32 {
    let of_file = crc32c::crc32c(&place.file.to_be_bytes());
    crc32c::crc32c_append(crc32c::crc32c_append(of_file, &place.offset.to_be_bytes()), record)
}
