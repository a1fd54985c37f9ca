//! Building blocks of the compact log entry encoding: variable-length integers, words without
//! leading zeros, and a dictionary of repeated words. All decoders of entries share its error.
//!
//! The encoding is deterministic. The reader's allocations are bounded by the input: at most one
//! 32-byte word per input byte.

use alloy_primitives::{Address, B256, U256, map::B256Map};

/// The oldest log entry version that this release can decode.
pub const LOG_ENTRY_VERSION_MIN: u8 = 3;

/// The newest log entry version that this release can decode. Members of an earlier release refuse
/// a newer entry by its first byte.
pub const LOG_ENTRY_VERSION_MAX: u8 = 4;

/// The tag byte of a 32-byte word that was already written to the same log entry, and so is in its
/// dictionary. Its dictionary index follows.
const REPEATED_WORD_TAG: u8 = 0xff;
/// Minimum number of significant bytes for an EVM word to enter the dictionary that encodes its
/// repetitions.
const DICTIONARY_WORD_BYTES_MIN: usize = 5;

/// An error while decoding a log entry.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum LogEntryDecodeError {
    /// The log entry has no bytes.
    #[error("log entry is empty")]
    Empty,
    /// The log entry has an unsupported encoding version.
    #[error("log entry version {got} is not supported, the newest is {LOG_ENTRY_VERSION_MAX}")]
    UnsupportedVersion {
        /// The entry's version byte.
        got: u8,
    },
    /// The log entry's kind byte is unknown for its encoding version.
    #[error("unknown log entry kind {got}")]
    UnknownKind {
        /// The entry's kind byte.
        got: u8,
    },
    /// The log entry's body does not decode, for the given reason.
    #[error("malformed log entry: {0}")]
    Malformed(&'static str),
    /// RLP in the log entry's body does not decode.
    #[error("malformed log entry: {0}")]
    Rlp(#[from] alloy_rlp::Error),
    /// The settings in the log entry do not decode.
    #[error("malformed settings in log entry: {0}")]
    MalformedSettings(String),
    /// A development command does not decode.
    #[error("malformed development command in log entry: {0}")]
    MalformedDevelopmentCommand(String),
    /// A transaction does not decode.
    #[error("malformed transaction in log entry: {0}")]
    MalformedTransaction(String),
}

/// An encoder that appends values in the compact log entry encoding.
#[derive(Debug, Default)]
pub(crate) struct CompactLogEntryEncoder {
    bytes: Vec<u8>,
    dictionary: B256Map<u64>,
}

impl CompactLogEntryEncoder {
    /// Creates a writer with this capacity in bytes.
    pub(crate) fn with_capacity(bytes: usize) -> Self {
        Self { bytes: Vec::with_capacity(bytes), dictionary: B256Map::default() }
    }

    pub(crate) fn finish(self) -> Vec<u8> {
        self.bytes
    }

    /// Returns the output buffer, for writing self-delimiting encodings.
    pub(crate) fn buffer_mut(&mut self) -> &mut Vec<u8> {
        &mut self.bytes
    }

    pub(crate) fn write_byte(&mut self, byte: u8) {
        self.bytes.push(byte);
    }

    /// Writes an unsigned LEB128 integer: seven bits per byte, low bits first, with the high bit
    /// marking continuation.
    pub(crate) fn write_varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.bytes.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.bytes.push(value as u8);
    }

    pub(crate) fn write_count(&mut self, count: usize) {
        self.write_varint(count as u64);
    }

    /// Writes the signed difference `to - from` as a zigzag-encoded integer.
    pub(crate) fn write_delta(&mut self, from: u64, to: u64) {
        let difference = to.wrapping_sub(from) as i64;
        self.write_varint(((difference << 1) ^ (difference >> 63)) as u64);
    }

    /// Writes bytes without a length prefix.
    pub(crate) fn write_raw(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    pub(crate) fn write_length_prefixed(&mut self, bytes: &[u8]) {
        self.write_count(bytes.len());
        self.write_raw(bytes);
    }

    /// Writes a number as the count of its significant bytes, followed by those bytes.
    pub(crate) fn write_u256(&mut self, number: U256) {
        self.write_trimmed_word(&number.to_be_bytes::<32>());
    }

    fn write_trimmed_word(&mut self, word: &[u8; 32]) {
        let significant = significant_byte_count(word);
        self.bytes.push(significant as u8);
        self.bytes.extend_from_slice(&word[32 - significant..]);
    }

    /// Writes a 32-byte word, as a dictionary index if it has been entered there before.
    pub(crate) fn write_word(&mut self, word: &B256) {
        if significant_byte_count(&word.0) < DICTIONARY_WORD_BYTES_MIN {
            return self.write_trimmed_word(&word.0);
        }
        let next_index = self.dictionary.len() as u64;
        let dictionary_index = *self.dictionary.entry(*word).or_insert(next_index);
        if dictionary_index == next_index {
            self.write_trimmed_word(&word.0);
        } else {
            self.bytes.push(REPEATED_WORD_TAG);
            self.write_varint(dictionary_index);
        }
    }

    /// Writes an address as a left-padded EVM word.
    pub(crate) fn write_address(&mut self, address: &Address) {
        self.write_word(&address.into_word());
    }
}

fn significant_byte_count(word: &[u8; 32]) -> usize {
    U256::from_be_bytes(*word).byte_len()
}

/// A decoder for the output of [`CompactLogEntryEncoder`].
#[derive(Debug)]
pub(crate) struct CompactLogEntryDecoder<'a> {
    remaining: &'a [u8],
    dictionary: Vec<B256>,
}

impl<'a> CompactLogEntryDecoder<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self { remaining: bytes, dictionary: Vec::new() }
    }

    /// Returns the remaining input, for reading self-delimiting encodings.
    pub(crate) fn remaining_mut(&mut self) -> &mut &'a [u8] {
        &mut self.remaining
    }

    /// Fails if any input remains.
    pub(crate) fn finish(self) -> Result<(), LogEntryDecodeError> {
        if self.remaining.is_empty() {
            Ok(())
        } else {
            Err(LogEntryDecodeError::Malformed("unexpected trailing bytes"))
        }
    }

    pub(crate) fn read_byte(&mut self) -> Result<u8, LogEntryDecodeError> {
        let (&byte, rest) = self
            .remaining
            .split_first()
            .ok_or(LogEntryDecodeError::Malformed("the data is truncated"))?;
        self.remaining = rest;
        Ok(byte)
    }

    pub(crate) fn read_varint(&mut self) -> Result<u64, LogEntryDecodeError> {
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.read_byte()?;
            let bits = u64::from(byte & 0x7f);
            if shift > 0 && byte == 0 || bits << shift >> shift != bits {
                return Err(LogEntryDecodeError::Malformed("integer"));
            }
            value |= bits << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(LogEntryDecodeError::Malformed("integer"))
    }

    /// Reads the number of items that follow. Each takes at least one byte, so a count above the
    /// remaining length is an error.
    pub(crate) fn read_count(&mut self) -> Result<usize, LogEntryDecodeError> {
        let count = self.read_varint()?;
        if count > self.remaining.len() as u64 {
            return Err(LogEntryDecodeError::Malformed("count"));
        }
        Ok(count as usize)
    }

    pub(crate) fn read_delta(&mut self, from: u64) -> Result<u64, LogEntryDecodeError> {
        let zigzag = self.read_varint()?;
        Ok(from.wrapping_add((zigzag >> 1) ^ (zigzag & 1).wrapping_neg()))
    }

    pub(crate) fn read_raw(&mut self, length: usize) -> Result<&'a [u8], LogEntryDecodeError> {
        let (bytes, rest) = self
            .remaining
            .split_at_checked(length)
            .ok_or(LogEntryDecodeError::Malformed("the data is truncated"))?;
        self.remaining = rest;
        Ok(bytes)
    }

    pub(crate) fn read_length_prefixed(&mut self) -> Result<&'a [u8], LogEntryDecodeError> {
        let length = self.read_count()?;
        self.read_raw(length)
    }

    pub(crate) fn read_u256(&mut self) -> Result<U256, LogEntryDecodeError> {
        let significant = self.read_byte()?;
        Ok(U256::from_be_bytes(self.read_trimmed_word(significant)?))
    }

    fn read_trimmed_word(&mut self, significant: u8) -> Result<[u8; 32], LogEntryDecodeError> {
        let mut word = [0; 32];
        if significant > 32 {
            return Err(LogEntryDecodeError::Malformed("word"));
        }
        let bytes = self.read_raw(usize::from(significant))?;
        if bytes.first() == Some(&0) {
            return Err(LogEntryDecodeError::Malformed("a number has a leading zero byte"));
        }
        word[32 - bytes.len()..].copy_from_slice(bytes);
        Ok(word)
    }

    pub(crate) fn read_word(&mut self) -> Result<B256, LogEntryDecodeError> {
        let tag = self.read_byte()?;
        if tag == REPEATED_WORD_TAG {
            let dictionary_index = usize::try_from(self.read_varint()?).unwrap_or(usize::MAX);
            return self.dictionary.get(dictionary_index).copied().ok_or(
                LogEntryDecodeError::Malformed(
                    "a reference to an earlier 32-byte word is out of range",
                ),
            );
        }
        let word = B256::new(self.read_trimmed_word(tag)?);
        if usize::from(tag) >= DICTIONARY_WORD_BYTES_MIN {
            self.dictionary.push(word);
        }
        Ok(word)
    }

    pub(crate) fn read_address(&mut self) -> Result<Address, LogEntryDecodeError> {
        let word = self.read_word()?;
        if word[..12].iter().any(|byte| *byte != 0) {
            return Err(LogEntryDecodeError::Malformed("address"));
        }
        Ok(Address::from_word(word))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::hex;

    #[test]
    fn compact_encoding_round_trips_and_is_small() {
        let address = Address::repeat_byte(0x11);
        let mut writer = CompactLogEntryEncoder::default();
        for integer in [0, 127, 128, 21_000, u64::MAX] {
            writer.write_varint(integer);
        }
        writer.write_delta(7, 5);
        writer.write_delta(0, u64::MAX);
        writer.write_u256(U256::ZERO);
        writer.write_u256(U256::MAX);
        writer.write_address(&address);
        writer.write_word(&address.into_word());
        writer.write_word(&B256::with_last_byte(9));
        writer.write_length_prefixed(b"ab");
        let bytes = writer.finish();
        let golden = concat!(
            "00",
            "7f",
            "8001",
            "88a401",
            "ffffffffffffffffff01",
            "03",
            "01",
            "00",
            "20ffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff",
            "141111111111111111111111111111111111111111",
            "ff00",
            "0109",
            "026162",
        );
        assert_eq!(hex::encode(&bytes), golden);

        let mut reader = CompactLogEntryDecoder::new(&bytes);
        for integer in [0, 127, 128, 21_000, u64::MAX] {
            assert_eq!(reader.read_varint(), Ok(integer));
        }
        assert_eq!((reader.read_delta(7), reader.read_delta(0)), (Ok(5), Ok(u64::MAX)));
        assert_eq!((reader.read_u256(), reader.read_u256()), (Ok(U256::ZERO), Ok(U256::MAX)));
        assert_eq!(reader.read_address(), Ok(address));
        assert_eq!(reader.read_word(), Ok(address.into_word()));
        assert_eq!(reader.read_word(), Ok(B256::with_last_byte(9)));
        assert_eq!(reader.read_length_prefixed(), Ok(&b"ab"[..]));
        assert_eq!(reader.finish(), Ok(()));
    }

    #[test]
    fn noncanonical_encodings_and_inflated_counts_are_rejected() {
        let integer = |bytes: &[u8]| CompactLogEntryDecoder::new(bytes).read_varint();
        for bytes in [&[0x80, 0][..], &[0xff; 10], &[0x80; 11], &[0x80]] {
            assert!(integer(bytes).is_err(), "{bytes:x?}");
        }
        assert_eq!(
            CompactLogEntryDecoder::new(&[2, 0]).read_count(),
            Err(LogEntryDecodeError::Malformed("count"))
        );
        assert_eq!(
            CompactLogEntryDecoder::new(&[2, 0, 1]).read_u256(),
            Err(LogEntryDecodeError::Malformed("a number has a leading zero byte"))
        );
        assert_eq!(
            CompactLogEntryDecoder::new(&[33]).read_word(),
            Err(LogEntryDecodeError::Malformed("word"))
        );
        assert_eq!(
            CompactLogEntryDecoder::new(&[255, 0]).read_word(),
            Err(LogEntryDecodeError::Malformed(
                "a reference to an earlier 32-byte word is out of range"
            ))
        );
        let word = [&[32][..], &[1; 32]].concat();
        assert_eq!(
            CompactLogEntryDecoder::new(&word).read_address(),
            Err(LogEntryDecodeError::Malformed("address"))
        );
    }
}
