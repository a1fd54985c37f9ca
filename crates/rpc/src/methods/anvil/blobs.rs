//! The blobs of recent transactions. Blocks do not carry them, so they are retained as the
//! transactions pass through the pool.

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

/// The interval at which new pool transactions are read while no client requests blobs.
const READ_INTERVAL: Duration = Duration::from_millis(250);

/// A cache of recent blob transactions with their sidecars. The oldest are evicted.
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
            let blob_index =
                |tx: &Transaction| tx.blob_versioned_hashes()?.iter().position(|h| *h == hash);
            let found = blobs.find(api, |tx| blob_index(tx).is_some())?;
            Ok(found.and_then(|tx| {
                Some(Bytes::copy_from_slice(blobs_of(&tx).get(blob_index(&tx)?)?.as_slice()))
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
        let pending_receiver = api.pending.subscribe();
        Self(Mutex::new(Kept {
            arrivals: pending_receiver,
            transactions: VecDeque::new(),
            bytes: 0,
        }))
    }

    /// Reads new pool transactions periodically, so that their channel does not drop them. Never
    /// returns.
    pub(crate) async fn keep_current(self: Arc<Self>) {
        loop {
            tokio::time::sleep(READ_INTERVAL).await;
            self.0.lock().read_arrivals();
        }
    }

    /// Returns the blobs of a transaction; `None` if they are not retained.
    pub(crate) fn of_transaction(&self, hash: &B256) -> Option<Vec<Bytes>> {
        let mut retained = self.0.lock();
        retained.read_arrivals();
        let tx = retained.transactions.iter().rev().find(|tx| tx.tx_hash() == hash)?;
        Some(blobs_of(tx).iter().map(|blob| Bytes::copy_from_slice(blob.as_slice())).collect())
    }

    /// Returns the newest mined transaction that satisfies the predicate.
    fn find(
        &self,
        api: &Api,
        is_wanted: impl Fn(&Transaction) -> bool,
    ) -> RpcResult<Option<Transaction>> {
        let mut retained = self.0.lock();
        retained.read_arrivals();
        for tx in retained.transactions.iter().rev().filter(|tx| is_wanted(tx)) {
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
            let batch = match self.arrivals.try_recv() {
                Ok(batch) => batch,
                Err(TryRecvError::Lagged(_)) => continue,
                Err(TryRecvError::Empty | TryRecvError::Closed) => return,
            };
            for tx in batch.iter().filter(|tx| !blobs_of(tx).is_empty()) {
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
