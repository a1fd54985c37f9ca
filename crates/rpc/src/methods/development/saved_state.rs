//! anvil's format of a saved state.

use alloy_consensus::{Header, ReceiptEnvelope, TxEnvelope, transaction::Recovered};
use alloy_eips::eip4895::Withdrawals;
use alloy_primitives::{Address, B256, Bytes, U64, U256};
use blockraft_fork::{Base, Origin};
use blockraft_primitives::{
    AccountEdit, BaseValue, Receipt, RestoredBlock, Transaction, encode_receipts,
    encode_transactions, impersonated_signature, without_sidecar,
};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use std::{collections::BTreeMap, fmt, sync::Arc};

/// A state as it is read. Blocks and transactions are decoded apart: the accounts can be loaded without them.
#[derive(Deserialize)]
pub(super) struct SavedState {
    pub(super) block: Option<SavedHead>,
    pub(super) accounts: BTreeMap<Address, SavedAccount<U256>>,
    pub(super) best_block_number: Option<U64>,
    pub(super) blocks: Option<Box<RawValue>>,
    pub(super) transactions: Option<Box<RawValue>>,
    #[serde(rename = "blockraft_fork")]
    pub(super) fork: Option<SavedFork>,
    #[serde(rename = "blockraft_base_values", default)]
    pub(super) base_values: Vec<BaseValue>,
}

/// The block that a fork's saved changes lie on. anvil neither writes nor reads it.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SavedFork {
    chain_id: u64,
    number: u64,
    hash: B256,
}

impl From<Base> for SavedFork {
    fn from(base: Base) -> Self {
        let Origin { chain_id, number, hash, .. } = *base.origin();
        Self { chain_id, number, hash }
    }
}

impl fmt::Display for SavedFork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a fork of chain {} at block {} ({})", self.chain_id, self.number, self.hash)
    }
}

#[derive(Deserialize)]
pub(super) struct SavedHead {
    pub(super) number: U64,
    /// Seconds since 1970.
    pub(super) timestamp: U64,
}

/// An account. Slots are written as 32 bytes, and read as numbers of any length.
#[derive(Serialize, Deserialize)]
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
    /// The block's changes of accounts. anvil neither writes nor reads them.
    #[serde(default, rename = "blockraft_changes", skip_serializing_if = "Vec::is_empty")]
    pub(super) changes: Vec<AccountEdit>,
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
pub(super) enum SavedTransaction {
    WithSender { transaction: TxEnvelope, impersonated_sender: Option<Address> },
    Plain(TxEnvelope),
}

/// The outcome of a transaction in a block.
#[derive(Serialize, Deserialize)]
pub(super) struct SavedOutcome {
    pub(super) info: SavedInfo,
    pub(super) receipt: ReceiptEnvelope,
    pub(super) block_hash: B256,
    pub(super) block_number: u64,
}

#[derive(Serialize, Deserialize)]
pub(super) struct SavedInfo {
    pub(super) transaction_index: usize,
    pub(super) from: Address,
    /// What anvil needs and this node derives.
    #[serde(flatten, skip_deserializing)]
    pub(super) derived: serde_json::Map<String, serde_json::Value>,
}

impl SavedState {
    /// Decodes the blocks, in ascending order. A transaction without an outcome is left out, with those behind it.
    pub(super) fn history(&self) -> serde_json::Result<Vec<RestoredBlock>> {
        let blocks: Vec<SavedBlock> =
            serde_json::from_str(self.blocks.as_deref().map_or("[]", RawValue::get))?;
        let outcomes: Vec<SavedOutcome> =
            serde_json::from_str(self.transactions.as_deref().map_or("[]", RawValue::get))?;
        let place = |outcome: &SavedOutcome| (outcome.block_number, outcome.info.transaction_index);
        let mut outcomes: BTreeMap<_, _> = outcomes.into_iter().map(|o| (place(&o), o)).collect();
        let blocks: BTreeMap<_, _> = blocks.into_iter().map(|b| (b.header.number, b)).collect();
        let restore = |(number, block): (u64, SavedBlock)| {
            let with_outcome = |(index, tx): (usize, SavedTransaction)| {
                let SavedOutcome { info, receipt, .. } = outcomes.remove(&(number, index))?;
                Some((tx.sent_by(info.from), receipt.into_receipt()))
            };
            let (transactions, receipts): (Vec<Transaction>, Vec<Receipt>) =
                block.transactions.into_iter().enumerate().map_while(with_outcome).unzip();
            RestoredBlock {
                header: block.header,
                transactions: encode_transactions(&transactions).into(),
                receipts: encode_receipts(&receipts).into(),
                edits: block.changes,
            }
        };
        Ok(blocks.into_iter().map(restore).collect())
    }
}

impl SavedTransaction {
    /// Returns the transaction as a block holds it. One that anvil took without a signature gets this node's placeholder, and so
    /// another hash: anvil's is the same for all senders.
    fn sent_by(self, sender: Address) -> Transaction {
        let (Self::WithSender { transaction, .. } | Self::Plain(transaction)) = self;
        let signature = match transaction.signature() {
            unsigned if unsigned.r().is_zero() => impersonated_signature(sender),
            signature => *signature,
        };
        let tx = TxEnvelope::new_unhashed(transaction.into_typed_transaction(), signature);
        without_sidecar(&Arc::new(Recovered::new_unchecked(tx, sender)))
    }
}
