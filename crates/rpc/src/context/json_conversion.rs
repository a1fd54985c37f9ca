//! Converts blocks, transactions and receipts to the JSON that geth returns.

mod log_list;

pub(crate) use log_list::RpcLogList;

use alloy_consensus::{
    Header, Receipt, ReceiptEnvelope, ReceiptWithBloom, Sealable, Sealed, Transaction as _,
};
use alloy_primitives::{B256, U256};
use alloy_rpc_types_eth::{
    Block, BlockTransactions, Header as RpcHeader, Log, Transaction as RpcTransaction,
    TransactionReceipt,
};
use blockraft_primitives::{ChainSpec, SealedBlock, Transaction, without_blob_sidecar};
use blockraft_storage::IncludedTransaction;

/// Converts a block to its RPC form, with full transactions or only their hashes.
pub fn to_rpc_block(block: &SealedBlock, full: bool) -> Block {
    let transactions = if full {
        let indices = 0..block.transactions.len();
        BlockTransactions::Full(indices.map(|index| to_rpc_transaction(block, index)).collect())
    } else {
        BlockTransactions::Hashes(block_transaction_hashes(block))
    };
    Block {
        header: RpcHeader {
            size: Some(U256::from(block.rlp_length())),
            ..to_rpc_header(&block.header)
        },
        uncles: block.ommers.iter().map(Sealable::hash_slow).collect(),
        transactions,
        withdrawals: block.withdrawals.clone(),
    }
}

/// Converts a header to its RPC form. Fields that the block's hardfork does not have are absent.
pub(crate) fn to_rpc_header(header: &Sealed<Header>) -> RpcHeader {
    RpcHeader {
        hash: header.hash(),
        inner: header.inner().clone(),
        total_difficulty: None,
        size: None,
    }
}

/// Converts an ommer to an RPC block with an empty body, because the bodies of ommers are not
/// stored.
pub(crate) fn to_rpc_ommer(ommer: &Header) -> Block<RpcTransaction> {
    let block = SealedBlock {
        header: ommer.clone().seal_slow(),
        transactions: Vec::new(),
        receipts: Vec::new(),
        ommers: Vec::new(),
        withdrawals: None,
    };
    Block { transactions: BlockTransactions::Uncle, ..self::to_rpc_block(&block, false) }
}

/// The hashes of a block's transactions.
pub(crate) fn block_transaction_hashes(block: &SealedBlock) -> Vec<B256> {
    block.transactions.iter().map(|tx| *tx.tx_hash()).collect()
}

/// Converts a block's transaction at `index` to its RPC form.
pub(crate) fn to_rpc_transaction(block: &SealedBlock, index: usize) -> RpcTransaction {
    to_rpc_transaction_with_header(&block.header, index, &block.transactions[index])
}

/// Converts a transaction to its RPC form, given its block's header and its index there.
pub(crate) fn to_rpc_transaction_with_header(
    header: &Sealed<Header>,
    index: usize,
    tx: &Transaction,
) -> RpcTransaction {
    RpcTransaction {
        inner: without_blob_sidecar(tx).as_ref().clone(),
        block_hash: Some(header.hash()),
        block_number: Some(header.number),
        transaction_index: Some(index as u64),
        effective_gas_price: Some(tx.effective_gas_price(header.base_fee_per_gas)),
        block_timestamp: Some(header.timestamp),
    }
}

/// Converts a pooled transaction to its RPC form. Its price is the highest that it may pay, since
/// it has no block yet.
pub(crate) fn to_rpc_pool_transaction(tx: &Transaction) -> RpcTransaction {
    RpcTransaction {
        inner: without_blob_sidecar(tx).as_ref().clone(),
        block_hash: None,
        block_number: None,
        transaction_index: None,
        effective_gas_price: Some(tx.max_fee_per_gas()),
        block_timestamp: None,
    }
}

/// Returns a transaction of the pending block, with the price that it pays there.
pub(crate) fn to_rpc_pending_block_transaction(
    block: &SealedBlock,
    index: usize,
) -> RpcTransaction {
    RpcTransaction {
        effective_gas_price: Some(block.effective_gas_price(index)),
        ..to_rpc_pool_transaction(&block.transactions[index])
    }
}

/// Converts the receipt of a block's transaction at `index` to its RPC form. `first_log` is the
/// index in the block of its first log.
pub(crate) fn to_rpc_receipt(
    spec: &ChainSpec,
    block: &SealedBlock,
    index: usize,
    first_log: usize,
) -> TransactionReceipt {
    to_rpc_receipt_with_header(
        spec,
        &block.header,
        IncludedTransaction::from_block(block, index, first_log),
    )
}

/// Converts a transaction's receipt to its RPC form, given its block's header.
pub(crate) fn to_rpc_receipt_with_header(
    spec: &ChainSpec,
    header: &Sealed<Header>,
    included: IncludedTransaction,
) -> TransactionReceipt {
    let IncludedTransaction { index, gas_used, .. } = included;
    let Receipt { status, cumulative_gas_used, .. } = included.receipt;
    let tx = included.transaction.clone();
    let logs_bloom = included.receipt.bloom_slow();
    let receipt =
        Receipt { status, cumulative_gas_used, logs: to_rpc_logs(header, included).collect() };
    let blob_gas_price = tx.blob_gas_used().and_then(|_| {
        spec.blob_params(header.timestamp).and_then(|params| header.blob_fee(params))
    });
    TransactionReceipt {
        inner: ReceiptEnvelope::from_typed(tx.tx_type(), ReceiptWithBloom { receipt, logs_bloom }),
        transaction_hash: *tx.tx_hash(),
        transaction_index: Some(index as u64),
        block_hash: Some(header.hash()),
        block_number: Some(header.number),
        gas_used,
        effective_gas_price: tx.effective_gas_price(header.base_fee_per_gas),
        blob_gas_used: tx.blob_gas_used(),
        blob_gas_price,
        from: tx.signer(),
        to: tx.to(),
        contract_address: tx.is_create().then(|| tx.signer().create(tx.nonce())),
    }
}

/// Converts all receipts of a block to their RPC form.
pub(crate) fn to_rpc_receipts(spec: &ChainSpec, block: &SealedBlock) -> Vec<TransactionReceipt> {
    let mut first_log = 0;
    let mut receipts = Vec::with_capacity(block.receipts.len());
    for (index, stored) in block.receipts.iter().enumerate() {
        receipts.push(to_rpc_receipt(spec, block, index, first_log));
        first_log += stored.logs.len();
    }
    receipts
}

/// Converts a transaction's logs to their RPC form, in order, given its block's header.
fn to_rpc_logs(
    header: &Sealed<Header>,
    included: IncludedTransaction,
) -> impl Iterator<Item = Log> {
    let tx_index = included.index;
    let tx_hash = *included.transaction.tx_hash();
    let logs = (included.first_log_index..).zip(included.receipt.logs);
    logs.map(move |(log_index, inner)| {
        to_rpc_log_with_header(header, tx_index, tx_hash, log_index, inner)
    })
}

/// Converts a log to its RPC form. `tx_index` and `log_index` count from the start of the block.
pub(crate) fn to_rpc_log(
    block: &SealedBlock,
    tx_index: usize,
    log_index: usize,
    inner: alloy_primitives::Log,
) -> Log {
    to_rpc_log_with_header(
        &block.header,
        tx_index,
        *block.transactions[tx_index].tx_hash(),
        log_index,
        inner,
    )
}

/// Converts a log to its RPC form, given its block's header and its transaction's hash.
pub(crate) fn to_rpc_log_with_header(
    header: &Sealed<Header>,
    tx_index: usize,
    tx_hash: B256,
    log_index: usize,
    inner: alloy_primitives::Log,
) -> Log {
    Log {
        inner,
        block_hash: Some(header.hash()),
        block_number: Some(header.number),
        block_timestamp: Some(header.timestamp),
        transaction_hash: Some(tx_hash),
        transaction_index: Some(tx_index as u64),
        log_index: Some(log_index as u64),
        removed: false,
    }
}

/// Returns a receipt in its consensus form, as stored in the receipt trie.
pub fn to_consensus_receipt(block: &SealedBlock, index: usize) -> ReceiptEnvelope {
    ReceiptEnvelope::from_typed(
        block.transactions[index].tx_type(),
        block.receipts[index].clone().with_bloom(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_consensus::{
        TxEnvelope,
        transaction::{Recovered, SignerRecoverable},
    };
    use alloy_eips::eip2718::Decodable2718;
    use alloy_primitives::{Bytes, U64};
    use serde_json::Value;
    use std::sync::Arc;

    /// Transactions of every type as geth returns them, with their bytes: from the cases of
    /// ethereum/execution-apis (CC0).
    const GETH_TRANSACTIONS: &str = include_str!("../../testdata/transactions.json");

    fn parse_quantity(value: &Value) -> u64 {
        serde_json::from_value::<U64>(value.clone()).expect("a quantity").to()
    }

    #[test]
    fn transaction_json_matches_geth() {
        for case in serde_json::from_str::<Vec<Value>>(GETH_TRANSACTIONS).expect("JSON") {
            let expected = &case["json"];
            let raw: Bytes = serde_json::from_value(case["raw"].clone()).expect("bytes");
            let tx = TxEnvelope::decode_2718(&mut raw.as_ref()).expect("a transaction");
            let sender = tx.recover_signer_unchecked().expect("a signature");
            let tx: Transaction = Arc::new(Recovered::new_unchecked(tx, sender));
            let tip = tx.max_priority_fee_per_gas().map_or(0, |tip| tip as u64);
            let header = Header {
                number: parse_quantity(&expected["blockNumber"]),
                timestamp: parse_quantity(&expected["blockTimestamp"]),
                base_fee_per_gas: Some(parse_quantity(&expected["gasPrice"]) - tip),
                ..Default::default()
            };
            let hash = serde_json::from_value(expected["blockHash"].clone()).expect("a hash");
            let index = parse_quantity(&expected["transactionIndex"]) as usize;
            let block = SealedBlock {
                header: Sealed::new_unchecked(header, hash),
                transactions: vec![tx; index + 1],
                receipts: Vec::new(),
                ommers: Vec::new(),
                withdrawals: None,
            };
            let got = serde_json::to_value(to_rpc_transaction(&block, index)).expect("JSON");
            assert_eq!(&got, expected);
        }
    }

    #[test]
    fn block_size_equals_its_rlp_length() {
        let header = Header {
            base_fee_per_gas: Some(7),
            withdrawals_root: Some(B256::ZERO),
            ..Default::default()
        };
        let tx: Bytes = serde_json::from_str::<Vec<Value>>(GETH_TRANSACTIONS)
            .and_then(|cases| serde_json::from_value(cases[0]["raw"].clone()))
            .expect("bytes");
        let tx = TxEnvelope::decode_2718(&mut tx.as_ref()).expect("a transaction");
        let tx: Transaction = Arc::new(Recovered::new_unchecked(tx, Default::default()));
        for count in [0, 1, 2, 700] {
            let block = SealedBlock {
                header: Sealed::new_unchecked(header.clone(), B256::ZERO),
                transactions: vec![tx.clone(); count],
                receipts: Vec::new(),
                ommers: vec![Header::default(); count % 3],
                withdrawals: Some(vec![Default::default(); count % 40].into()),
            };
            let bytes = block.to_rlp();
            assert_eq!(bytes.len(), block.rlp_length());
            let decoded = <alloy_consensus::Block<TxEnvelope> as alloy_rlp::Decodable>::decode(
                &mut bytes.as_slice(),
            )
            .expect("a block");
            assert_eq!(decoded.body.transactions.len(), count);
            assert_eq!(decoded.body.withdrawals, block.withdrawals);
            assert_eq!(decoded.body.ommers, block.ommers);
        }
    }
}
