//! anvil's format of a saved state.

use alloy_consensus::{
    EMPTY_ROOT_HASH, Header, ReceiptEnvelope, TxEnvelope,
    transaction::{Recovered, to_eip155_value},
};
use alloy_eips::eip4895::Withdrawals;
use alloy_primitives::{Address, B256, Bytes, U64, U256};
use blockraft_primitives::{
    AccountEdit, LoadedBlockRange, Receipt, StateDumpBlock, Transaction, encode_stored_receipts,
    encode_stored_transactions, impersonated_signature, saved_hash_signature, without_blob_sidecar,
};
use blockraft_upstream::{ForkBackend, ForkOriginBlock};
use serde::{Deserialize, Deserializer, Serialize, de::Error as _};
use serde_json::{Map, Value};
use std::{collections::BTreeMap, fmt, sync::Arc};

/// The upstream block from which the chain in a state dump was forked. anvil neither writes nor
/// reads this.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SavedForkOrigin {
    chain_id: u64,
    pub(super) number: u64,
    hash: B256,
}

impl From<ForkBackend> for SavedForkOrigin {
    fn from(base: ForkBackend) -> Self {
        let ForkOriginBlock { chain_id, number, hash, .. } = *base.origin();
        Self { chain_id, number, hash }
    }
}

impl fmt::Display for SavedForkOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a fork of chain {} at block {} ({})", self.chain_id, self.number, self.hash)
    }
}

#[derive(Deserialize)]
pub(super) struct SavedHead {
    pub(super) number: U64,
    /// The head's timestamp, in seconds since 1970.
    pub(super) timestamp: U64,
}

/// Blocks that the saved chain had itself loaded without their states. anvil neither writes nor
/// reads this.
#[derive(Serialize, Deserialize)]
pub(super) struct SavedLoadedRange {
    pub(super) blocks: LoadedBlockRange,
    /// The edits on top of the last block, unless that is the head.
    pub(super) edits: Vec<AccountEdit>,
}

/// An account in a state dump. Slots are written as 32 bytes, and read as numbers of any length.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct SavedAccount<W: Ord> {
    pub(super) nonce: u64,
    pub(super) balance: U256,
    pub(super) code: Bytes,
    pub(super) storage: BTreeMap<W, W>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct SavedBlock {
    pub(super) header: Header,
    pub(super) transactions: Vec<SavedTransaction>,
    #[serde(default)]
    pub(super) ommers: Vec<Header>,
    #[serde(default)]
    pub(super) withdrawals: Option<Withdrawals>,
    /// The account changes that the block made. anvil neither writes nor reads them.
    #[serde(default, rename = "blockraft_changes", skip_serializing_if = "Vec::is_empty")]
    pub(super) changes: Vec<AccountEdit>,
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
pub(super) enum SavedTransaction {
    WithSender {
        #[serde(deserialize_with = "deserialize_envelope")]
        transaction: TxEnvelope,
        impersonated_sender: Option<Address>,
    },
    Plain(#[serde(deserialize_with = "deserialize_envelope")] TxEnvelope),
}

/// Deserializes a transaction that has a `type` field, or that is nested under the name of its
/// type, as earlier versions of anvil wrote it.
fn deserialize_envelope<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<TxEnvelope, D::Error> {
    const TYPE_NAMES: [&str; 5] = ["Legacy", "EIP2930", "EIP1559", "EIP4844", "EIP7702"];
    let mut fields = Map::deserialize(deserializer)?;
    for (tx_type, name) in TYPE_NAMES.into_iter().enumerate() {
        if let Some(Value::Object(tagged)) = fields.remove(name) {
            fields = tagged;
            fields.insert("type".to_owned(), format!("{tx_type:#x}").into());
        }
    }

    // anvil 1.4 and 1.5 write only the parity as the `v` of a legacy transaction.
    let quantity = |key: &str| Some(U64::deserialize(fields.get(key)?).ok()?.to::<u64>());
    if quantity("type").unwrap_or(0) == 0
        && let Some(parity @ (0 | 1)) = quantity("v")
    {
        let v = to_eip155_value(parity == 1, quantity("chainId"));
        fields.insert("v".to_owned(), format!("{v:#x}").into());
    }
    TxEnvelope::deserialize(Value::Object(fields)).map_err(D::Error::custom)
}

/// A transaction's sender, receipt and position in its block, as a state dump stores them.
#[derive(Serialize, Deserialize)]
pub(super) struct SavedTxOutcome {
    pub(super) info: SavedTxInfo,
    pub(super) receipt: ReceiptEnvelope,
    pub(super) block_hash: B256,
    pub(super) block_number: u64,
}

#[derive(Serialize, Deserialize)]
pub(super) struct SavedTxInfo {
    pub(super) transaction_hash: Option<B256>,
    pub(super) transaction_index: usize,
    pub(super) from: Address,
    /// Fields that anvil requires. This node derives them, so they are written but not read.
    #[serde(flatten, skip_deserializing)]
    pub(super) derived: Map<String, Value>,
}

impl SavedBlock {
    /// Converts a state dump's block into one to restore, with as many of its transactions as there
    /// are receipts in `outcomes`.
    pub(super) fn into_restored_block(self, outcomes: Vec<SavedTxOutcome>) -> StateDumpBlock {
        let pair = |(tx, outcome): (SavedTransaction, SavedTxOutcome)| {
            let SavedTxInfo { from, transaction_hash, .. } = outcome.info;
            (tx.into_transaction(from, transaction_hash), outcome.receipt.into_receipt())
        };
        let (transactions, receipts): (Vec<Transaction>, Vec<Receipt>) =
            self.transactions.into_iter().zip(outcomes).map(pair).unzip();
        StateDumpBlock {
            header: fill_earlier_hardfork_fields(self.header),
            transactions: encode_stored_transactions(&transactions).into(),
            receipts: encode_stored_receipts(&receipts).into(),
            edits: self.changes,
        }
    }
}

/// Fills in the header fields of earlier hardforks that must accompany those of later ones. Old
/// versions of anvil left some out.
fn fill_earlier_hardfork_fields(mut header: Header) -> Header {
    if header.requests_hash.is_some() {
        header.parent_beacon_block_root.get_or_insert_default();
    }
    if header.parent_beacon_block_root.is_some()
        || header.blob_gas_used.or(header.excess_blob_gas).is_some()
    {
        header.blob_gas_used.get_or_insert_default();
        header.excess_blob_gas.get_or_insert_default();
        header.withdrawals_root.get_or_insert(EMPTY_ROOT_HASH);
    }
    if header.withdrawals_root.is_some() {
        header.base_fee_per_gas.get_or_insert_default();
    }
    header
}

impl SavedTransaction {
    /// Returns the transaction for storage. One that anvil accepted without a signature gets a
    /// placeholder, by which it has `saved_hash` once it is stored.
    fn into_transaction(self, sender: Address, saved_hash: Option<B256>) -> Transaction {
        let is_impersonated = matches!(self, Self::WithSender { impersonated_sender: Some(_), .. });
        let (Self::WithSender { transaction, .. } | Self::Plain(transaction)) = self;
        let is_unsigned = transaction.signature().r().is_zero();
        let signature = match saved_hash {
            Some(hash) if is_unsigned || is_impersonated => saved_hash_signature(hash),
            None if is_unsigned => impersonated_signature(sender),
            _ => *transaction.signature(),
        };
        let tx = TxEnvelope::new_unhashed(transaction.into_typed_transaction(), signature);
        without_blob_sidecar(&Arc::new(Recovered::new_unchecked(tx, sender)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_consensus::{TxEip1559, TxEip2930, TxEip4844, TxEip7702, TxLegacy, TypedTransaction};
    use alloy_primitives::Signature;
    use serde_json::json;

    #[test]
    fn transaction_below_the_name_of_its_type_reads_as_with_a_type_field() {
        let transactions: [(&str, TypedTransaction); 5] = [
            ("Legacy", TxLegacy { chain_id: Some(1), ..Default::default() }.into()),
            ("EIP2930", TxEip2930::default().into()),
            ("EIP1559", TxEip1559::default().into()),
            ("EIP4844", TxEip4844::default().into()),
            ("EIP7702", TxEip7702::default().into()),
        ];
        for (name, tx) in transactions {
            let tx = TxEnvelope::new_unhashed(tx, Signature::test_signature());
            let mut fields = json!(tx);
            fields.as_object_mut().unwrap().remove("type");
            for form in [json!(tx), json!({ name: fields })] {
                for saved in [json!({ "transaction": form, "impersonated_sender": null }), form] {
                    let read = SavedTransaction::deserialize(&saved)
                        .unwrap()
                        .into_transaction(Address::ZERO, None);
                    assert_eq!(read.tx_hash(), tx.tx_hash(), "{saved}");
                }
            }
        }
    }
}
