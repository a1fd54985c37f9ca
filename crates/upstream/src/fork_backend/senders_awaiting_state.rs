//! Tracks senders whose next transaction waits for upstream values, so that blocks continue for
//! other senders.

use crate::{ForkBackend, UpstreamStateKey};
use alloy_primitives::Address;
use blockraft_primitives::StateReadError;
use parking_lot::Mutex;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::sleep;

/// The delay between two fetches of the upstream state that a deferred transaction waits for.
const DEFERRED_FETCH_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The number of fetch attempts after which the builder checks the transaction again, since it may
/// have left the pool.
const DEFERRED_FETCH_ATTEMPT_COUNT_MAX: usize = 30;

#[derive(Debug, Default)]
pub(crate) struct SendersAwaitingUpstreamState {
    /// The upstream state key that each deferred sender's transaction waits for, and the reason.
    reasons: Mutex<BTreeMap<Address, (UpstreamStateKey, String)>>,
}

impl SendersAwaitingUpstreamState {
    fn set(&self, sender: Address, reason: Option<(UpstreamStateKey, String)>) {
        let mut reasons = self.reasons.lock();
        match reason {
            Some(reason) => reasons.insert(sender, reason),
            None => reasons.remove(&sender),
        };
        metrics::gauge!("blockraft_fork_waiting_senders").set(reasons.len() as f64);
    }
}

impl ForkBackend {
    /// Excludes a sender's transactions from blocks until the first of `keys`, which speculative
    /// execution found missing, is fetched from the upstream.
    pub fn defer_sender_transactions(
        &self,
        sender: Address,
        keys: Vec<UpstreamStateKey>,
        reason: &StateReadError,
    ) {
        let Some(&needed) = keys.first() else { return };
        tracing::warn!(
            %sender, %reason,
            "deferring this sender's transactions until the state they need has been fetched from the forked chain"
        );
        self.deferred_senders().set(sender, Some((needed, reason.to_string())));
        let backend = self.clone();
        self.runtime().spawn(async move {
            for _ in 0..DEFERRED_FETCH_ATTEMPT_COUNT_MAX {
                let Err(error) = backend.fetch_speculated_keys(&keys).await else { break };
                backend.deferred_senders().set(sender, Some((needed, error.to_string())));
                sleep(DEFERRED_FETCH_RETRY_DELAY).await;
            }
            backend.deferred_senders().set(sender, None);
        });
    }

    /// Returns the senders whose transactions are deferred, each with the reason. A sender is
    /// released as soon as any reader has fetched the key that it waits for.
    pub fn deferred_sender_reasons(&self) -> BTreeMap<Address, String> {
        let reasons = self.deferred_senders().reasons.lock().clone();
        let waiting = reasons.into_iter().filter(|(_, (key, _))| !self.is_cached(key));
        waiting.map(|(sender, (_, reason))| (sender, reason)).collect()
    }
}
