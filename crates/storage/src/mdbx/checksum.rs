//! Values that end with a CRC-32C. The checksum also covers the value's key, so a value under
//! another key fails too.

use serde::{Serialize, de::DeserializeOwned};

/// Length of a CRC-32C checksum in bytes.
pub(crate) const CHECKSUM_BYTES: usize = 4;

/// Appends the CRC-32C of `key` and `bytes` to `bytes`.
pub(crate) fn append_checksum(key: &[u8], mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.extend(compute_checksum(key, &bytes));
    bytes
}

/// Verifies a value's checksum and returns the value without it, or `None` on a mismatch.
pub(crate) fn verify_checksum<'a>(key: &[u8], value: &'a [u8]) -> Option<&'a [u8]> {
    let (bytes, checksum) = value.split_last_chunk()?;
    (compute_checksum(key, bytes) == *checksum).then_some(bytes)
}

/// Encodes a value as postcard with a checksum.
pub(crate) fn encode_with_checksum(key: &[u8], value: &impl Serialize) -> Vec<u8> {
    append_checksum(key, postcard::to_vec(value).expect("numbers and bytes always serialise"))
}

/// Verifies and decodes the output of [`encode_with_checksum`]. Returns `None` if the bytes are
/// damaged.
pub(crate) fn decode_verified<T: DeserializeOwned>(key: &[u8], value: &[u8]) -> Option<T> {
    postcard::from_bytes(verify_checksum(key, value)?).ok()
}

fn compute_checksum(key: &[u8], bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    crc32c::crc32c_append(crc32c::crc32c(key), bytes).to_be_bytes()
}
