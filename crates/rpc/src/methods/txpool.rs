//! The `txpool` namespace: the replicated pool, the same on every node.

use crate::{
    context::RpcApi,
    context::json_conversion,
    methods::{
        method_metadata::POOL_READ,
        registry::{MethodRegistry, RpcMethodThreadPolicy},
    },
};
use alloy_consensus::Transaction as _;
use alloy_primitives::{Address, U64};
use blockraft_primitives::Transaction;
use blockraft_txpool::SenderPoolContent;
use serde::{Serialize, Serializer};
use std::collections::BTreeMap;

pub(crate) fn register(module: &mut MethodRegistry) {
    module.add(RpcMethodThreadPolicy::Inline, "txpool_status", POOL_READ, |api, ()| {
        let (pending, queued) = api.pool.read().executable_and_queued_counts();
        Ok(TxPoolContent { pending: U64::from(pending), queued: U64::from(queued) })
    });
    module.add(RpcMethodThreadPolicy::LONG_BULK_READ, "txpool_content", POOL_READ, |api, ()| {
        let content = api.pool.read().content();
        Ok(PoolContentSerializer {
            content,
            format_address: address_formatter(api),
            format_tx: json_conversion::to_rpc_pool_transaction,
        })
    });
    module.add(RpcMethodThreadPolicy::LONG_BULK_READ, "txpool_inspect", POOL_READ, |api, ()| {
        let content = api.pool.read().content();
        let held =
            api.fork_backend().map(|base| base.deferred_sender_reasons()).unwrap_or_default();
        let format_address = address_formatter(api);
        let format_tx = move |tx: &Transaction| match held.get(&tx.signer()) {
            Some(reason) => format!("{}; waits: {reason}", tx_summary_line(tx, format_address)),
            None => tx_summary_line(tx, format_address),
        };
        Ok(PoolContentSerializer { content, format_address, format_tx })
    });
    module.add(
        RpcMethodThreadPolicy::Read,
        "txpool_contentFrom",
        POOL_READ,
        |api, (sender,): (Address,)| Ok(SenderTransactions(api.pool.read().content_from(sender))),
    );
}

/// The transactions that could go into the next block, and those that wait for an earlier nonce.
#[derive(Debug, Serialize)]
struct TxPoolContent<T> {
    pending: T,
    queued: T,
}

/// Selects either the executable or the queued transactions of a sender.
type SubpoolSelector = fn(&SenderPoolContent) -> &[Transaction];

/// Writes an address as text.
type AddressFormatter = fn(Address) -> String;

/// Serializes a subpool's transactions by address and nonce, as geth does. Each is
/// converted only when it is written, because converting the whole pool would take several times
/// the memory of the response.
struct SubpoolBySender<'a, F> {
    content: &'a BTreeMap<Address, SenderPoolContent>,
    subpool: SubpoolSelector,
    format_address: AddressFormatter,
    format_tx: F,
}

/// Serializes the transactions of one sender by nonce.
struct TransactionsByNonce<'a, F> {
    transactions: &'a [Transaction],
    format_tx: F,
}

impl<T: Serialize, F: Fn(&Transaction) -> T> Serialize for SubpoolBySender<'_, F> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let senders =
            self.content.iter().filter(|(_, content)| !(self.subpool)(content).is_empty());
        serializer.collect_map(senders.map(|(sender, content)| {
            let transactions = (self.subpool)(content);
            (
                (self.format_address)(*sender),
                TransactionsByNonce { transactions, format_tx: &self.format_tx },
            )
        }))
    }
}

impl<T: Serialize, F: Fn(&Transaction) -> T> Serialize for TransactionsByNonce<'_, F> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer
            .collect_map(self.transactions.iter().map(|tx| (tx.nonce(), (self.format_tx)(tx))))
    }
}

/// Serializes the whole pool, converting each transaction with one function.
struct PoolContentSerializer<F> {
    content: BTreeMap<Address, SenderPoolContent>,
    format_address: AddressFormatter,
    format_tx: F,
}

impl<T: Serialize, F: Fn(&Transaction) -> T> Serialize for PoolContentSerializer<F> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let subpool = |subpool| SubpoolBySender {
            content: &self.content,
            subpool,
            format_address: self.format_address,
            format_tx: &self.format_tx,
        };
        TxPoolContent { pending: subpool(executable_subpool), queued: subpool(queued_subpool) }
            .serialize(serializer)
    }
}

/// Serializes the pending and queued transactions of one sender.
struct SenderTransactions(SenderPoolContent);

impl Serialize for SenderTransactions {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let subpool = |subpool: SubpoolSelector| TransactionsByNonce {
            transactions: subpool(&self.0),
            format_tx: json_conversion::to_rpc_pool_transaction,
        };
        TxPoolContent { pending: subpool(executable_subpool), queued: subpool(queued_subpool) }
            .serialize(serializer)
    }
}

fn executable_subpool(content: &SenderPoolContent) -> &[Transaction] {
    &content.executable
}

fn queued_subpool(content: &SenderPoolContent) -> &[Transaction] {
    &content.queued
}

fn address_formatter(api: &RpcApi) -> AddressFormatter {
    if api.rules.lowercases_pool_addresses {
        |address| format!("{address:#x}")
    } else {
        |address| address.to_checksum(None)
    }
}

/// Formats a transaction as geth's `txpool_inspect` does.
fn tx_summary_line(tx: &Transaction, format_address: AddressFormatter) -> String {
    let to = tx.to().map_or_else(|| "contract creation".to_owned(), format_address);
    format!("{to}: {} wei + {} gas × {} wei", tx.value(), tx.gas_limit(), tx.max_fee_per_gas())
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_consensus::{SignableTransaction, TxLegacy, transaction::Recovered};
    use alloy_primitives::Signature;
    use std::cell::Cell;

    #[test]
    fn txpool_rpc_does_not_serialize_transactions_beyond_the_response_size_limit() {
        let tx = TxLegacy::default().into_signed(Signature::test_signature());
        let txs = vec![Transaction::new(Recovered::new_unchecked(tx.into(), Address::ZERO)); 50];
        let content = SenderPoolContent { executable: txs.clone(), queued: txs };
        let converted = Cell::new(0);
        let format_tx = |_: &Transaction| {
            converted.set(converted.get() + 1);
            "0".repeat(1_000)
        };
        let pool = PoolContentSerializer {
            content: BTreeMap::from([(Address::ZERO, content)]),
            format_address: |address| address.to_string(),
            format_tx,
        };
        serde_json::to_writer(&mut [0_u8; 2_500][..], &pool).unwrap_err();
        assert_eq!(converted.get(), 3);
    }
}
