//! The transaction, receipt and block types that all crates share.

use crate::StateDiff;
use alloy_consensus::{
    Header, ReceiptEnvelope, Sealed, Signed, Transaction as _, TxEip4844Variant, TxEnvelope,
    proofs::{calculate_receipt_root, calculate_transaction_root},
    transaction::Recovered,
};
use alloy_eips::{eip2718::Encodable2718, eip4895::Withdrawals};
use alloy_primitives::{B256, Bloom, BloomInput, Bytes};
use alloy_rlp::{Encodable, length_of_length};
use std::sync::Arc;

/// Gas used by a value transfer that runs no code.
pub const VALUE_TRANSFER_GAS: u64 = 21_000;

/// A decoded transaction with its recovered sender. Sender recovery happens once, on the member
/// that receives the transaction from a client.
pub type Transaction = Arc<Recovered<TxEnvelope>>;

/// Returns the transaction without its blob sidecar (EIP-4844), as blocks store it. The hash is
/// unchanged.
pub fn without_blob_sidecar(tx: &Transaction) -> Transaction {
    match tx.inner() {
        TxEnvelope::Eip4844(signed) if signed.tx().sidecar().is_some() => {
            let stripped = TxEip4844Variant::TxEip4844(signed.tx().tx().clone());
            let stripped = Signed::new_unchecked(stripped, *signed.signature(), *signed.hash());
            Arc::new(Recovered::new_unchecked(TxEnvelope::Eip4844(stripped), tx.signer()))
        }
        _ => tx.clone(),
    }
}

/// A receipt without its bloom, which is derived from the logs.
pub type Receipt = alloy_consensus::Receipt;

/// A block with its header, transactions and receipts: everything that a client can query about it.
#[derive(Clone, Debug, PartialEq)]
pub struct SealedBlock {
    /// The block header and its hash.
    pub header: Sealed<Header>,
    /// The transactions, in block order.
    pub transactions: Vec<Transaction>,
    /// One receipt per transaction, in block order.
    pub receipts: Vec<Receipt>,
    /// The ommer (uncle) headers. Only proof-of-work blocks have any.
    pub ommers: Vec<Header>,
    /// The withdrawals (EIP-4895); `None` before Shanghai, which is not the same as an empty list.
    pub withdrawals: Option<Withdrawals>,
}

/// A sealed block with its state diff: the result of applying one `Block` log entry.
#[derive(Clone, Debug, PartialEq)]
pub struct CommittedBlock {
    /// The sealed block, with its transactions and receipts.
    pub block: Arc<SealedBlock>,
    /// The block's state changes.
    pub diff: Arc<StateDiff>,
    /// The block access list as RLP (EIP-7928); `None` before Amsterdam.
    pub access_list: Option<Bytes>,
}

impl SealedBlock {
    /// Returns the block number.
    pub fn number(&self) -> u64 {
        self.header.number
    }

    /// Returns the block hash.
    pub fn hash(&self) -> B256 {
        self.header.hash()
    }

    /// Returns the gas used by the transaction at `index`, not the cumulative gas.
    pub fn transaction_gas_used(&self, index: usize) -> u64 {
        let cumulative_before =
            index.checked_sub(1).map_or(0, |i| self.receipts[i].cumulative_gas_used);
        self.receipts[index].cumulative_gas_used - cumulative_before
    }

    /// Returns whether the transaction at `index` is a plain value transfer: it ran no code, so it
    /// reached no account but its recipient.
    pub fn is_plain_value_transfer(&self, index: usize) -> bool {
        let cumulative_before =
            index.checked_sub(1).map_or(0, |i| self.receipts[i].cumulative_gas_used);
        self.receipts[index].cumulative_gas_used.checked_sub(cumulative_before)
            == Some(VALUE_TRANSFER_GAS)
            && self.transactions[index].input().is_empty()
    }

    /// Returns the block-wide index of the first log of the transaction at `index`: the number of
    /// logs before it.
    pub fn first_log_index(&self, index: usize) -> usize {
        self.receipts[..index].iter().map(|r| r.logs.len()).sum()
    }

    /// Encodes the block as RLP, in the format of the network and of chain files: header,
    /// transactions without blobs, ommers and, from Shanghai on, withdrawals.
    pub fn to_rlp(&self) -> Vec<u8> {
        let transactions_length = self.transactions_rlp_length();
        let payload_length = self.rlp_payload_length(transactions_length);
        let mut out = Vec::with_capacity(payload_length + length_of_length(payload_length));
        rlp_list_header(payload_length).encode(&mut out);
        self.header.inner().encode(&mut out);
        rlp_list_header(transactions_length).encode(&mut out);
        for tx in &self.transactions {
            without_blob_sidecar(tx).network_encode(&mut out);
        }
        self.ommers.encode(&mut out);
        if let Some(withdrawals) = &self.withdrawals {
            withdrawals.encode(&mut out);
        }
        out
    }

    /// Returns the length of [`Self::to_rlp`] in bytes.
    pub fn rlp_length(&self) -> usize {
        let payload_length = self.rlp_payload_length(self.transactions_rlp_length());
        payload_length + length_of_length(payload_length)
    }

    fn transactions_rlp_length(&self) -> usize {
        self.transactions.iter().map(|tx| without_blob_sidecar(tx).network_len()).sum()
    }

    fn rlp_payload_length(&self, transactions_length: usize) -> usize {
        self.header.inner().length()
            + transactions_length
            + length_of_length(transactions_length)
            + self.ommers.length()
            + self.withdrawals.as_ref().map_or(0, Encodable::length)
    }

    /// Returns the effective gas price of the transaction at `index`, in wei per gas (EIP-1559).
    pub fn effective_gas_price(&self, index: usize) -> u128 {
        self.transactions[index].effective_gas_price(self.header.base_fee_per_gas)
    }
}

fn rlp_list_header(payload_length: usize) -> alloy_rlp::Header {
    alloy_rlp::Header { list: true, payload_length }
}

/// Computes the logs bloom of a block from its receipts.
pub fn receipts_logs_bloom(receipts: &[Receipt]) -> Bloom {
    let mut bloom = Bloom::ZERO;
    for log in receipts.iter().flat_map(|r| &r.logs) {
        bloom.accrue(BloomInput::Raw(log.address.as_slice()));
        for topic in log.topics() {
            bloom.accrue(BloomInput::Raw(topic.as_slice()));
        }
    }
    bloom
}

/// Computes the root of a block's transaction trie.
pub fn transactions_root(transactions: &[Transaction]) -> B256 {
    let envelopes: Vec<&TxEnvelope> = transactions.iter().map(|tx| tx.inner()).collect();
    calculate_transaction_root(&envelopes)
}

/// Computes the root of a block's receipt trie.
pub fn receipts_root(transactions: &[Transaction], receipts: &[Receipt]) -> B256 {
    let envelopes: Vec<ReceiptEnvelope> = transactions
        .iter()
        .zip(receipts)
        .map(|(tx, receipt)| {
            ReceiptEnvelope::from_typed(tx.tx_type(), receipt.clone().with_bloom())
        })
        .collect();
    calculate_receipt_root(&envelopes)
}

/// Returns an upper bound of the size of a receipt in JSON-RPC, in bytes.
pub fn receipt_json_bytes_max(receipt: &Receipt) -> usize {
    const RECEIPT_BYTES: usize = 1_200;
    const LOG_BYTES: usize = 400;
    const TOPIC_BYTES: usize = 69;
    let logs = receipt.logs.iter();
    let logs =
        logs.map(|log| LOG_BYTES + TOPIC_BYTES * log.topics().len() + 2 * log.data.data.len());
    RECEIPT_BYTES + logs.sum::<usize>()
}
