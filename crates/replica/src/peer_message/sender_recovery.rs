//! The encoding of the signatures that a member sends for sender recovery, and of their senders.

use alloy_primitives::{Address, B256, U256};
use blockraft_ecrecover::SignedHash;

/// Encoded size of a [`SignedHash`] in a peer message, in bytes.
const SIGNED_HASH_BYTES: usize = 32 + 65;
/// Offset of the recovery id in Ethereum's signatures.
const RECOVERY_ID_OFFSET: u8 = 27;
/// Encoded size of a recovered sender in a peer message, in bytes.
const ENCODED_SENDER_BYTES: usize = 1 + 20;

pub(super) fn encode_signed_hashes(signed_hashes: &[SignedHash]) -> Vec<u8> {
    let encode = |signed: &SignedHash| {
        let [r, s] = [signed.r, signed.s].map(|number| number.to_be_bytes::<32>());
        [&signed.hash[..], &r, &s, &[signed.recovery_id.wrapping_add(RECOVERY_ID_OFFSET)]].concat()
    };
    signed_hashes.iter().flat_map(encode).collect()
}

/// Decodes a list of signed hashes; `None` if the length is not a multiple of the item size.
pub(super) fn decode_signed_hashes(bytes: &[u8]) -> Option<Vec<SignedHash>> {
    let (chunks, []) = bytes.as_chunks::<SIGNED_HASH_BYTES>() else { return None };
    let decode = |chunk: &[u8; SIGNED_HASH_BYTES]| {
        let number = |at: usize| U256::from_be_slice(&chunk[at..at + 32]);
        SignedHash {
            hash: B256::from_slice(&chunk[..32]),
            r: number(32),
            s: number(64),
            // Any other byte becomes an id that has no sender.
            recovery_id: chunk[96].wrapping_sub(RECOVERY_ID_OFFSET),
        }
    };
    Some(chunks.iter().map(decode).collect())
}

pub(super) fn encode_senders(senders: &[Option<Address>]) -> Vec<u8> {
    let encode = |sender: &Option<Address>| {
        let address = sender.unwrap_or_default();
        std::iter::once(u8::from(sender.is_some())).chain(address.0.0)
    };
    senders.iter().flat_map(encode).collect()
}

/// Decodes a list of recovered senders; `None` if the length is not a multiple of the item size.
pub(super) fn decode_senders(bytes: &[u8]) -> Option<Vec<Option<Address>>> {
    let (chunks, []) = bytes.as_chunks::<ENCODED_SENDER_BYTES>() else { return None };
    let decode = |[has_sender, address @ ..]: &[u8; ENCODED_SENDER_BYTES]| match has_sender {
        0 => Some(None),
        1 => Some(Some(Address::from_slice(address))),
        _ => None,
    };
    chunks.iter().map(decode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::Signature;

    #[test]
    fn malformed_sender_recovery_messages_are_rejected() {
        let one = SignedHash::new(&Signature::test_signature(), B256::repeat_byte(1));
        let bytes = encode_signed_hashes(&[one, one]);
        assert_eq!(decode_signed_hashes(&bytes), Some(vec![one, one]));
        assert_eq!(decode_signed_hashes(&bytes[1..]), None);
        let senders = [None, Some(Address::repeat_byte(3))];
        let bytes = encode_senders(&senders);
        assert_eq!(decode_senders(&bytes), Some(senders.to_vec()));
        assert_eq!(decode_senders(&bytes[1..]), None);
        assert_eq!(decode_senders(&[2; ENCODED_SENDER_BYTES]), None);
    }
}
