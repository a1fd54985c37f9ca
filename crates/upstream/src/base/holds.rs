//! Tracks senders whose next transaction waits for upstream values, so that blocks continue for
//! other senders.

use crate::{Base, Key};
use alloy_primitives::Address;
use blockraft_primitives::StateError;
use parking_lot::Mutex;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::sleep;

/// The delay between two fetches of the values that a transaction waits for.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The number of fetch attempts after which the builder checks the transaction again, since it may
/// have left the pool.
const ATTEMPTS: usize = 30;

#[derive(Debug, Default)]
pub(crate) struct Holds {
    /// The key that each sender waits for, and the reason.
    reasons: Mutex<BTreeMap<Address, (Key, String)>>,
}

impl Holds {
    fn set(&self, sender: Address, reason: Option<(Key, String)>) {
        let mut reasons = self.reasons.lock();
        match reason {
            Some(reason) => reasons.insert(sender, reason),
            None => reasons.remove(&sender),
        };
        metrics::gauge!("blockraft_fork_waiting_senders").set(reasons.len() as f64);
    }
}

impl Base {
    /// Excludes a sender's transactions from blocks until the first of `keys`, which a trial run
    /// has guessed, is fetched.
    pub fn hold(&self, sender: Address, keys: Vec<Key>, reason: &StateError) {
        let Some(&needed) = keys.first() else { return };
        tracing::warn!(
            %sender, %reason,
            "deferring this sender's transactions until the state they need has been fetched from the forked chain"
        );
        self.holds().set(sender, Some((needed, reason.to_string())));
        let backend = self.clone();
        self.runtime().spawn(async move {
            for _ in 0..ATTEMPTS {
                let Err(error) = backend.fetch_guessed(&keys).await else { break };
                backend.holds().set(sender, Some((needed, error.to_string())));
                sleep(RETRY_PAUSE).await;
            }
            backend.holds().set(sender, None);
        });
    }

    /// Returns the senders whose transactions are deferred, each with the reason. A sender is
    /// released as soon as any reader has fetched the key that it waits for.
    pub fn held(&self) -> BTreeMap<Address, String> {
        let reasons = self.holds().reasons.lock().clone();
        let waiting = reasons.into_iter().filter(|(_, (key, _))| !self.has(key));
        waiting.map(|(sender, (_, reason))| (sender, reason)).collect()
    }
}
