//! Keccak padding of messages to whole blocks.

/// Bytes that one permutation absorbs.
pub(crate) const RATE: usize = 136;

/// Pads a message to whole blocks.
pub(crate) fn pad(message: &mut Vec<u8>) {
    let padded = blocks(message.len()) * RATE;
    message.push(0x01);
    message.resize(padded, 0);
    message[padded - 1] |= 0x80;
}

/// Returns the padded final block of a message whose remaining bytes, fewer than a block, are
/// `rest`.
pub(crate) fn last_block(rest: &[u8]) -> [u8; RATE] {
    let mut block = [0; RATE];
    block[..rest.len()].copy_from_slice(rest);
    block[rest.len()] = 0x01;
    block[RATE - 1] |= 0x80;
    block
}

/// Permutations that a message of `len` bytes takes.
pub(crate) const fn blocks(len: usize) -> usize {
    len / RATE + 1
}
