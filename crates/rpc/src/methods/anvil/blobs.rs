//! The blobs of recent transactions. Blocks do not carry them, so they are retained as the
//! transactions pass through the pool.

use crate::{
    context::RpcApi,
    error::RpcResult,
    methods::{
        method_metadata::LOCAL_READ,
        registry::{MethodRegistry, RpcMethodThreadPolicy},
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
const POOL_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A cache of recent blob transactions with their sidecars. The oldest are evicted.
#[derive(Debug)]
pub(crate) struct RecentBlobCache(Mutex<RetainedBlobTxs>);

#[derive(Debug)]
struct RetainedBlobTxs {
    pending_receiver: Receiver<Arc<[Transaction]>>,
    transactions: VecDeque<Transaction>,
    blob_bytes: usize,
}

pub(super) fn register(module: &mut MethodRegistry) {
    module.add_with_service(
        RpcMethodThreadPolicy::Read,
        "anvil_getBlobByHash",
        LOCAL_READ,
        |blobs: &Arc<RecentBlobCache>, api, (hash,): (B256,)| {
            let blob_index =
                |tx: &Transaction| tx.blob_versioned_hashes()?.iter().position(|h| *h == hash);
            let found = blobs.find_mined_transaction(api, |tx| blob_index(tx).is_some())?;
            Ok(found.and_then(|tx| {
                Some(Bytes::copy_from_slice(sidecar_blobs(&tx).get(blob_index(&tx)?)?.as_slice()))
            }))
        },
    );
    module.add_with_service(
        RpcMethodThreadPolicy::Read,
        "anvil_getBlobsByTransactionHash",
        LOCAL_READ,
        |blobs: &Arc<RecentBlobCache>, api, (hash,): (B256,)| {
            Ok(api.store.transaction_location(&hash)?.and_then(|_| blobs.blobs_by_tx_hash(&hash)))
        },
    );
}

impl RecentBlobCache {
    pub(crate) fn new(api: &RpcApi) -> Self {
        let pending_receiver = api.pending_transactions.subscribe();
        Self(Mutex::new(RetainedBlobTxs {
            pending_receiver,
            transactions: VecDeque::new(),
            blob_bytes: 0,
        }))
    }

    /// Reads new pool transactions periodically, so that their channel does not drop them. Never
    /// returns.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            tokio::time::sleep(POOL_POLL_INTERVAL).await;
            self.0.lock().receive_pending();
        }
    }

    /// Returns the blobs of a transaction; `None` if they are not retained.
    pub(crate) fn blobs_by_tx_hash(&self, hash: &B256) -> Option<Vec<Bytes>> {
        let mut retained = self.0.lock();
        retained.receive_pending();
        let tx = retained.transactions.iter().rev().find(|tx| tx.tx_hash() == hash)?;
        Some(sidecar_blobs(tx).iter().map(|blob| Bytes::copy_from_slice(blob.as_slice())).collect())
    }

    /// Returns the newest mined transaction that satisfies the predicate.
    fn find_mined_transaction(
        &self,
        api: &RpcApi,
        is_wanted: impl Fn(&Transaction) -> bool,
    ) -> RpcResult<Option<Transaction>> {
        let mut retained = self.0.lock();
        retained.receive_pending();
        for tx in retained.transactions.iter().rev().filter(|tx| is_wanted(tx)) {
            if api.store.transaction_location(tx.tx_hash())?.is_some() {
                return Ok(Some(tx.clone()));
            }
        }
        Ok(None)
    }
}

impl RetainedBlobTxs {
    fn receive_pending(&mut self) {
        loop {
            let batch = match self.pending_receiver.try_recv() {
                Ok(batch) => batch,
                Err(TryRecvError::Lagged(_)) => continue,
                Err(TryRecvError::Empty | TryRecvError::Closed) => return,
            };
            for tx in batch.iter().filter(|tx| !sidecar_blobs(tx).is_empty()) {
                self.blob_bytes += sidecar_blobs(tx).len() * BYTES_PER_BLOB;
                self.transactions.push_back(tx.clone());
            }
            while self.blob_bytes > DEVELOPMENT_BLOB_BYTES_MAX
                && let Some(oldest) = self.transactions.pop_front()
            {
                self.blob_bytes -= sidecar_blobs(&oldest).len() * BYTES_PER_BLOB;
            }
        }
    }
}

fn sidecar_blobs(tx: &Transaction) -> &[Blob] {
    let sidecar = tx.as_eip4844().and_then(|signed| signed.tx().sidecar());
    sidecar.map_or(&[], |sidecar| sidecar.blobs())
}
