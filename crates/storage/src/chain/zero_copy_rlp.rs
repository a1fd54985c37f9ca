//! Reads fields of stored transactions and receipts in place, without decoding or allocating.

use alloy_eips::eip2718::EIP4844_TX_TYPE_ID;
use alloy_primitives::{Address, B256, U256};
use alloy_rlp::{Decodable, EMPTY_LIST_CODE, EMPTY_STRING_CODE, Header};
use blockraft_primitives::saved_hash_in_signature;

/// The items of an RLP list's payload, each with its header. Iteration stops at malformed bytes,
/// which stay in the field.
#[derive(Clone, Debug)]
pub(super) struct RlpItems<'a>(pub(super) &'a [u8]);

impl<'a> Iterator for RlpItems<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        let mut rest = self.0;
        let length = Header::decode(&mut rest).ok()?.payload_length;
        self.0.split_off(..self.0.len() - rest.len() + length)
    }
}

/// Returns the payload of the RLP item at the front of `bytes`.
pub(super) fn rlp_payload(mut bytes: &[u8]) -> Option<&[u8]> {
    let length = Header::decode(&mut bytes).ok()?.payload_length;
    bytes.get(..length)
}

/// A view of a stored transaction's RLP, whose fields are read on demand.
pub(super) struct RlpTransactionView<'a> {
    pub(super) sender: Address,
    /// The transaction's EIP-2718 encoding.
    raw: &'a [u8],
}

impl<'a> RlpTransactionView<'a> {
    pub(super) fn parse(item: &'a [u8]) -> Option<Self> {
        let mut fields = rlp_payload(item)?;
        Some(Self { sender: Address::decode(&mut fields).ok()?, raw: rlp_payload(fields)? })
    }

    /// Appends the bytes that the transaction's hash covers, which exclude a blob sidecar.
    pub(super) fn write_hash_preimage(&self, out: &mut Vec<u8>) {
        let (tx_type, fields) = self.split_type_and_fields();
        out.extend(tx_type);
        out.extend_from_slice(fields);
    }

    /// Returns the hash that a loaded, unsigned transaction has instead of that of its bytes.
    pub(super) fn saved_hash(&self) -> Option<B256> {
        // The last two fields are `r` and `s`, and the placeholder's `s` is zero.
        let (_, fields @ [.., EMPTY_STRING_CODE]) = self.split_type_and_fields() else {
            return None;
        };
        let fields = RlpItems(rlp_payload(fields)?);
        let (mut r, mut s) = fields.clone().zip(fields.skip(1)).last()?;
        saved_hash_in_signature(U256::decode(&mut r).ok()?, U256::decode(&mut s).ok()?)
    }

    pub(super) fn nonce(&self) -> Option<u64> {
        let (tx_type, fields) = self.split_type_and_fields();
        // The fields of a typed transaction begin with the chain id.
        u64::decode(&mut RlpItems(rlp_payload(fields)?).nth(tx_type.is_some().into())?).ok()
    }

    /// Returns the transaction's first RLP field that has the length of an address. It is the
    /// recipient of any ordinary call.
    pub(super) fn likely_recipient(&self) -> Option<Address> {
        // A type byte reads as an item of its own.
        let fields = rlp_payload(RlpItems(self.raw).last()?)?;
        RlpItems(fields).find_map(|mut field| Address::decode(&mut field).ok())
    }

    /// Returns the type byte, if there is one, and the RLP list of the fields without a blob
    /// sidecar.
    fn split_type_and_fields(&self) -> (Option<u8>, &'a [u8]) {
        let [tx_type @ 0..EMPTY_LIST_CODE, list @ ..] = self.raw else { return (None, self.raw) };
        // Only a transaction with a sidecar begins with a nested list.
        if *tx_type == EIP4844_TX_TYPE_ID
            && let Some(inner @ [EMPTY_LIST_CODE..=u8::MAX, ..]) =
                rlp_payload(list).and_then(|fields| RlpItems(fields).next())
        {
            return (Some(*tx_type), inner);
        }
        (Some(*tx_type), list)
    }
}

/// A view of a stored receipt's RLP, whose logs are read on demand.
pub(super) struct RlpReceiptView<'a> {
    pub(super) cumulative_gas_used: u64,
    pub(super) logs: RlpItems<'a>,
}

impl<'a> RlpReceiptView<'a> {
    pub(super) fn parse(item: &'a [u8]) -> Option<Self> {
        let mut fields = RlpItems(rlp_payload(item)?);
        let cumulative_gas_used = u64::decode(&mut fields.nth(1)?).ok()?;
        Some(Self { cumulative_gas_used, logs: RlpItems(rlp_payload(fields.0)?) })
    }
}

/// Returns the data of a stored log.
pub(super) fn parse_log_data(item: &[u8]) -> Option<&[u8]> {
    rlp_payload(RlpItems(rlp_payload(item)?).nth(2)?)
}

/// Returns the address and the topics of a stored log.
pub(super) fn parse_log(item: &[u8]) -> Option<(Address, impl Iterator<Item = B256> + Clone)> {
    let mut fields = rlp_payload(item)?;
    let address = Address::decode(&mut fields).ok()?;
    let (topics, _) = rlp_payload(fields)?.as_chunks::<33>();
    Some((address, topics.iter().map(|topic| B256::from_slice(&topic[1..]))))
}
