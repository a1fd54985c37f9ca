//! Keccak padding of messages to whole blocks.

/// The rate of keccak256: the number of message bytes that one permutation absorbs.
pub(crate) const RATE_BYTES: usize = 136;

/// Pads a message to whole 136-byte Keccak blocks.
pub(crate) fn pad_message(message: &mut Vec<u8>) {
    let padded = padded_block_count(message.len()) * RATE_BYTES;
    message.push(0x01);
    message.resize(padded, 0);
    message[padded - 1] |= 0x80;
}

/// Returns the padded final Keccak block of a message whose remaining bytes, fewer than a block,
/// are `rest`.
pub(crate) fn padded_last_block(rest: &[u8]) -> [u8; RATE_BYTES] {
    let mut block = [0; RATE_BYTES];
    block[..rest.len()].copy_from_slice(rest);
    block[rest.len()] = 0x01;
    block[RATE_BYTES - 1] |= 0x80;
    block
}

/// Returns the number of 136-byte Keccak blocks in a message of `len` bytes after padding.
pub(crate) const fn padded_block_count(len: usize) -> usize {
    len / RATE_BYTES + 1
}
