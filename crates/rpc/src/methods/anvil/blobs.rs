//! The blobs of recent transactions. Blocks do not carry them, so they are kept as the transactions
//! pass through the pool.

use crate::{
    context::api::Api,
    error::RpcResult,
    methods::{
        declaration::LOCAL_READ,
        module::{Module, Run},
    },
};
use alloy_consensus::Transaction as _;
use alloy_eips::eip4844::{BYTES_PER_BLOB, Blob};
use alloy_primitives::{B256, Bytes};
use blockraft_primitives::{Transaction, limits::DEVELOPMENT_BLOB_BYTES_MAX};
use parking_lot::Mutex;
use std::{collections::VecDeque, sync::Arc, time::Duration};
use tokio::sync::broadcast::{Receiver, error::TryRecvError};

/// Time between two reads of the pool's arrivals while no client asks.
const READ_INTERVAL: Duration = Duration::from_millis(250);

/// Transactions with their blobs. The oldest are evicted.
#[derive(Debug)]
pub(crate) struct Blobs(Mutex<Kept>);

#[derive(Debug)]
struct Kept {
    arrivals: Receiver<Arc<[Transaction]>>,
    transactions: VecDeque<Transaction>,
    bytes: usize,
}

pub(super) fn register(module: &mut Module) {
    module.add_with(
        Run::Read,
        "anvil_getBlobByHash",
        LOCAL_READ,
        |blobs: &Arc<Blobs>, api, (hash,): (B256,)| {
            let place =
                |tx: &Transaction| tx.blob_versioned_hashes()?.iter().position(|h| *h == hash);
            let found = blobs.find(api, |tx| place(tx).is_some())?;
            Ok(found.and_then(|tx| {
                Some(Bytes::copy_from_slice(blobs_of(&tx).get(place(&tx)?)?.as_slice()))
            }))
        },
    );
    module.add_with(
        Run::Read,
        "anvil_getBlobsByTransactionHash",
        LOCAL_READ,
        |blobs: &Arc<Blobs>, api, (hash,): (B256,)| {
            Ok(api.store.transaction(&hash)?.and_then(|_| blobs.of_transaction(&hash)))
        },
    );
}

impl Blobs {
    pub(crate) fn new(api: &Api) -> Self {
        let arrivals = api.pending.subscribe();
        Self(Mutex::new(Kept { arrivals, transactions: VecDeque::new(), bytes: 0 }))
    }

    /// Reads the arrivals regularly, for as long as it is polled: their channel would drop them.
    pub(crate) async fn keep_current(self: Arc<Self>) {
        loop {
            tokio::time::sleep(READ_INTERVAL).await;
            self.0.lock().read_arrivals();
        }
    }

    /// Returns the blobs of a transaction; `None` if they are not kept.
    pub(crate) fn of_transaction(&self, hash: &B256) -> Option<Vec<Bytes>> {
        let mut kept = self.0.lock();
        kept.read_arrivals();
        let tx = kept.transactions.iter().rev().find(|tx| tx.tx_hash() == hash)?;
        Some(blobs_of(tx).iter().map(|blob| Bytes::copy_from_slice(blob.as_slice())).collect())
    }

    /// Returns the newest wanted transaction that is in a block.
    fn find(
        &self,
        api: &Api,
        is_wanted: impl Fn(&Transaction) -> bool,
    ) -> RpcResult<Option<Transaction>> {
        let mut kept = self.0.lock();
        kept.read_arrivals();
        for tx in kept.transactions.iter().rev().filter(|tx| is_wanted(tx)) {
            if api.store.transaction(tx.tx_hash())?.is_some() {
                return Ok(Some(tx.clone()));
            }
        }
        Ok(None)
    }
}

impl Kept {
    fn read_arrivals(&mut self) {
        loop {
            let arrived = match self.arrivals.try_recv() {
                Ok(arrived) => arrived,
                Err(TryRecvError::Lagged(_)) => continue,
                Err(TryRecvError::Empty | TryRecvError::Closed) => return,
            };
            for tx in arrived.iter().filter(|tx| !blobs_of(tx).is_empty()) {
                self.bytes += blobs_of(tx).len() * BYTES_PER_BLOB;
                self.transactions.push_back(tx.clone());
            }
            while self.bytes > DEVELOPMENT_BLOB_BYTES_MAX
                && let Some(oldest) = self.transactions.pop_front()
            {
                self.bytes -= blobs_of(&oldest).len() * BYTES_PER_BLOB;
            }
        }
    }
}

fn blobs_of(tx: &Transaction) -> &[Blob] {
    let sidecar = tx.as_eip4844().and_then(|signed| signed.tx().sidecar());
    sidecar.map_or(&[], |sidecar| sidecar.blobs())
}
