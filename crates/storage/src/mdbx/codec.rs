//! The encoding of the keys and values of the state tables.

use crate::StorageError;
use alloy_primitives::{Address, B256, U256};
use alloy_rlp::{Decodable, Encodable};
use blockraft_primitives::{Account, AccountChange};

/// Returns the table key of a storage slot: the hashed address, followed by the hashed slot.
pub(crate) fn slot_key(address: &B256, slot: &B256) -> [u8; 64] {
    let mut key = [0; 64];
    key[..32].copy_from_slice(address.as_slice());
    key[32..].copy_from_slice(slot.as_slice());
    key
}

/// A decoded record of the flat state, from the table `ACCOUNTS` or `STORAGE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FlatStateRecord<'a, Name, Value> {
    /// The preimage of the hashed key.
    pub(crate) preimage: Name,
    /// The stored value, which is empty or zero in a tombstone.
    pub(crate) value: Value,
    /// The encoded list of the blocks at which the value changed. See `history_index.rs`.
    pub(crate) history_index: &'a [u8],
}

/// A decoded record of the table `ACCOUNTS`.
pub(crate) type FlatAccountRecord<'a> = FlatStateRecord<'a, Address, Option<Account>>;
/// A decoded record of the table `STORAGE`.
pub(crate) type FlatSlotRecord<'a> = FlatStateRecord<'a, U256, U256>;

/// Appends the encoding of an `ACCOUNTS` value to `out`. The caller appends the history index.
pub(crate) fn encode_account(address: &Address, account: Option<&Account>, out: &mut Vec<u8>) {
    out.extend_from_slice(address.as_slice());
    account.map_or(AccountChange::Deleted, |account| AccountChange::Set(*account)).encode(out);
}

/// Decodes a value of the table `ACCOUNTS`.
pub(crate) fn decode_account(bytes: &[u8]) -> Result<FlatAccountRecord<'_>, StorageError> {
    let (address, mut rest) = bytes
        .split_at_checked(20)
        .ok_or_else(|| corrupt_error("accounts", "value is too short"))?;
    let value = match AccountChange::decode(&mut rest) {
        Ok(AccountChange::Set(account)) => Some(account),
        Ok(AccountChange::Deleted) => None,
        Ok(AccountChange::Unchanged) => {
            return Err(corrupt_error("accounts", "a record is not a valid account"));
        }
        Err(error) => return Err(corrupt_error("accounts", &error.to_string())),
    };
    Ok(FlatStateRecord { preimage: Address::from_slice(address), value, history_index: rest })
}

/// Appends an account in the encoding of reverse diffs, in which a missing account has no bytes.
pub(crate) fn encode_previous_account(account: Option<&Account>, out: &mut Vec<u8>) {
    if let Some(account) = account {
        AccountChange::Set(*account).encode(out);
    }
}

/// Decodes an account of a reverse diff, as written by [`encode_previous_account`].
pub(crate) fn decode_previous_account(mut bytes: &[u8]) -> Result<Option<Account>, StorageError> {
    if bytes.is_empty() {
        return Ok(None);
    }
    match AccountChange::decode(&mut bytes) {
        Ok(AccountChange::Set(account)) if bytes.is_empty() => Ok(Some(account)),
        Ok(_) => Err(corrupt_error("reverse_diffs", "a record is not a valid account")),
        Err(error) => Err(corrupt_error("reverse_diffs", &error.to_string())),
    }
}

/// Appends the encoding of a `STORAGE` value to `out`. The caller appends the history index.
pub(crate) fn encode_slot(slot: U256, value: U256, out: &mut Vec<u8>) {
    for number in [slot, value] {
        out.push(number.byte_len() as u8);
        encode_trimmed_u256(number, out);
    }
}

/// Decodes a value of the table `STORAGE`.
pub(crate) fn decode_slot(bytes: &[u8]) -> Result<FlatSlotRecord<'_>, StorageError> {
    let take = |bytes: &mut &[u8]| {
        let (length, rest) = bytes.split_first()?;
        let (taken, rest) = rest.split_at_checked(usize::from(*length))?;
        *bytes = rest;
        decode_trimmed_u256(taken)
    };
    let mut rest = bytes;
    let parts = take(&mut rest).and_then(|slot| Some((slot, take(&mut rest)?)));
    let (preimage, value) =
        parts.ok_or_else(|| corrupt_error("storage", "a record is not a valid storage slot"))?;
    Ok(FlatStateRecord { preimage, value, history_index: rest })
}

/// Appends a number in big-endian without leading zeros, which is how reverse diffs store a slot's
/// value.
pub(crate) fn encode_trimmed_u256(value: U256, out: &mut Vec<u8>) {
    out.extend_from_slice(&value.to_be_bytes::<32>()[32 - value.byte_len()..]);
}

/// Decodes a slot's value of a reverse diff, as written by [`encode_trimmed_u256`].
pub(crate) fn decode_previous_slot(bytes: &[u8]) -> Result<U256, StorageError> {
    decode_trimmed_u256(bytes)
        .ok_or_else(|| corrupt_error("reverse_diffs", "a record is not a valid storage value"))
}

/// Decodes a big-endian `u64` from exactly eight bytes.
pub(crate) fn decode_u64(location: &str, bytes: &[u8]) -> Result<u64, StorageError> {
    let bytes =
        bytes.try_into().map_err(|_| corrupt_error(location, "a value is not an 8-byte number"))?;
    Ok(u64::from_be_bytes(bytes))
}

fn decode_trimmed_u256(bytes: &[u8]) -> Option<U256> {
    U256::try_from_be_slice(bytes)
}

fn corrupt_error(location: &str, problem: &str) -> StorageError {
    StorageError::corrupt(location, problem)
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::{KECCAK256_EMPTY, hex};

    fn encoded_by(add: impl Fn(&mut Vec<u8>)) -> Vec<u8> {
        let mut out = Vec::new();
        add(&mut out);
        out
    }

    #[test]
    fn state_table_encoding_is_stable() {
        let account = Account { nonce: 3, balance: U256::from(256), code_hash: KECCAK256_EMPTY };
        let address = Address::repeat_byte(0x11);
        for (value, expected) in [(Some(account), "c403820100"), (None, "c180")] {
            let mut bytes = encoded_by(|out| encode_account(&address, value.as_ref(), out));
            assert_eq!(hex::encode(&bytes), format!("{}{expected}", "11".repeat(20)));
            bytes.extend_from_slice(&[1, 9]);
            let expected = FlatStateRecord { preimage: address, value, history_index: &[1, 9][..] };
            assert_eq!(decode_account(&bytes).unwrap(), expected);
        }

        let code_hash = B256::repeat_byte(0x22);
        let contract = Account { nonce: 1, balance: U256::ZERO, code_hash };
        let bytes = encoded_by(|out| encode_previous_account(Some(&contract), out));
        assert_eq!(hex::encode(&bytes), format!("e30180a0{}", "22".repeat(32)));
        assert_eq!(decode_previous_account(&bytes).unwrap(), Some(contract));
        assert_eq!(encoded_by(|out| encode_previous_account(None, out)), Vec::<u8>::new());
        assert_eq!(decode_previous_account(&[]).unwrap(), None);

        for (preimage, value, expected) in [
            (U256::ZERO, U256::from(1), "000101"),
            (U256::from(0x1234), U256::from(0x5678), "021234025678"),
            (U256::from(7), U256::ZERO, "010700"),
            (U256::MAX, U256::MAX, &format!("20{0}20{0}", "ff".repeat(32))),
        ] {
            let mut bytes = encoded_by(|out| encode_slot(preimage, value, out));
            assert_eq!(hex::encode(&bytes), expected);
            bytes.push(7);
            assert_eq!(
                decode_slot(&bytes).unwrap(),
                FlatStateRecord { preimage, value, history_index: &[7][..] }
            );
            let bytes = encoded_by(|out| encode_trimmed_u256(value, out));
            assert_eq!(decode_previous_slot(&bytes).unwrap(), value);
        }
    }

    #[test]
    fn corrupt_values_return_errors_without_panicking() {
        for bytes in [&[][..], &[0x11; 19], &[0x11; 20], &[0x11; 24]] {
            assert!(matches!(decode_account(bytes), Err(StorageError::Corrupt { .. })));
        }
        for bytes in [&[][..], &[33], &[2, 1], &[1, 1], &[1, 1, 2, 1], &[0xff; 70]] {
            assert!(matches!(decode_slot(bytes), Err(StorageError::Corrupt { .. })));
        }
    }
}
