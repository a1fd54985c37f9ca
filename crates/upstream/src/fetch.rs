//! Reads base values from the upstream, using the most efficient RPC methods that it supports.

use crate::{
    Call, ForkError, Key, Origin, Outcome, Record, RemoteError, Retry, Upstream, anchor::BlockHash,
    error::printable,
};
use alloy_primitives::{B256, Bytes, U64, U256};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// How often the origin's hash is checked while state is read by number.
const HASH_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Fetches accounts, slots and block hashes from an upstream, and learns which RPC methods it
/// supports.
#[derive(Debug)]
pub(crate) struct Fetcher {
    pub(crate) upstream: Arc<Upstream>,
    methods: Mutex<Methods>,
    hash_checked: Mutex<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Methods {
    /// Whether the upstream supports `eth_getAccountInfo`, which replaces three calls. `None` until
    /// it has served an account.
    has_account_info: Option<bool>,
    /// Whether requests name the block by hash (EIP-1898), so that a reorganisation cannot mix two
    /// states.
    by_hash: bool,
}

#[derive(Deserialize)]
struct AccountInfo {
    nonce: U64,
    balance: U256,
    code: Bytes,
}

impl Methods {
    fn account_methods(self) -> &'static [&'static str] {
        match self.has_account_info {
            Some(false) => &["eth_getTransactionCount", "eth_getBalance", "eth_getCode"],
            _ => &["eth_getAccountInfo"],
        }
    }
}

impl Fetcher {
    /// Creates a fetcher that uses only the endpoints which have `origin`.
    pub(crate) fn new(upstream: &Upstream, origin: &Origin) -> Self {
        let capabilities =
            Methods { has_account_info: None, by_hash: !upstream.options().state_by_number };
        let upstream = Arc::new(upstream.pinned(origin.anchor()));
        Self {
            upstream,
            methods: Mutex::new(capabilities),
            hash_checked: Mutex::new(Instant::now()),
        }
    }

    /// Returns the number of calls that fetching a key takes.
    pub(crate) fn cost(&self, key: &Key) -> usize {
        match key {
            Key::Account(_) => self.methods.lock().account_methods().len(),
            _ => 1,
        }
    }

    /// Fetches keys concurrently and adds the returned values to `records`, even if other keys
    /// fail. If the upstream rejects a method or a block hash, falls back to more basic requests,
    /// and keeps using them if they succeed.
    pub(crate) async fn fetch(
        &self,
        origin: &Origin,
        mut keys: Vec<Key>,
        records: &mut Vec<Record>,
    ) -> Result<(), ForkError> {
        let mut capabilities = *self.methods.lock();
        let accounts =
            |keys: &[Key]| keys.iter().filter(|key| matches!(key, Key::Account(_))).count();
        let mut was_hash_refused = false;
        loop {
            if !capabilities.by_hash {
                self.check_hash(origin, was_hash_refused).await?;
            }
            // Some providers report an unknown method as a server error, which is not worth all
            // retries.
            let wanted = keys.len();
            let wanted_accounts = accounts(&keys);
            let is_probing = capabilities.has_account_info.is_none() && wanted_accounts > 0;
            let retry = if is_probing { Retry::Brief } else { Retry::Full };
            let fetched = self.fetch_by(capabilities, retry, origin, &mut keys, records).await;
            if accounts(&keys) < wanted_accounts {
                capabilities.has_account_info.get_or_insert(true);
            }
            if keys.len() < wanted {
                *self.methods.lock() = capabilities;
            }
            let Err(error) = fetched else { return Ok(()) };
            let remote = error.remote();
            if let Some(remote) = remote.filter(|remote| remote.is_pruned_state()) {
                let host = self.upstream.host();
                let reason = printable(&remote.message);
                return Err(ForkError::StateGone { host, number: origin.number, reason });
            }
            let may_lack_info = accounts(&keys) > 0 && capabilities.has_account_info != Some(false);
            let was_cut_short = is_probing && error.is_outage();
            if was_cut_short && capabilities.has_account_info.is_some() {
                continue;
            }
            if may_lack_info && (was_cut_short || error.is_unsupported()) {
                capabilities.has_account_info = Some(false);
            } else if capabilities.by_hash
                && (error.is_unsupported() || remote.is_some_and(RemoteError::is_unknown_block))
            {
                capabilities.by_hash = false;
                was_hash_refused = true;
            } else {
                return Err(error);
            }
        }
    }

    async fn check_hash(&self, origin: &Origin, is_urgent: bool) -> Result<(), ForkError> {
        if is_urgent || self.hash_checked.lock().elapsed() > HASH_CHECK_INTERVAL {
            origin.check_block(&self.upstream).await?;
            *self.hash_checked.lock() = Instant::now();
        }
        Ok(())
    }

    /// Fetches `keys`, and moves those that succeed to `records`. Returns the error of the first
    /// key that fails.
    async fn fetch_by(
        &self,
        capabilities: Methods,
        retry: Retry,
        origin: &Origin,
        keys: &mut Vec<Key>,
        records: &mut Vec<Record>,
    ) -> Result<(), ForkError> {
        let block = if capabilities.by_hash {
            json!({ "blockHash": origin.hash })
        } else {
            json!(U64::from(origin.number))
        };
        let calls: Vec<Call> =
            keys.iter().flat_map(|key| calls_for(key, capabilities, &block)).collect();
        let mut outcomes = self.upstream.call_all(&calls, retry).await.into_iter();
        let mut next = || outcomes.next().expect("one outcome for each call");
        let mut first_error = None;
        keys.retain(|key| match self.record(*key, capabilities, &mut next) {
            Ok(record) => {
                records.push(record);
                false
            }
            Err(error) => {
                first_error.get_or_insert(error);
                true
            }
        });
        first_error.map_or(Ok(()), Err)
    }

    /// Decodes the outcomes of [`calls_for`]. It takes all of them, also after an error.
    fn record(
        &self,
        key: Key,
        capabilities: Methods,
        next: &mut impl FnMut() -> Outcome,
    ) -> Result<Record, ForkError> {
        let upstream = &self.upstream;
        Ok(match key {
            Key::Account(address) if capabilities.has_account_info == Some(false) => {
                let nonce = next();
                let balance = next();
                let code = next();
                let nonce = upstream.decode::<U64>(nonce)?.to();
                Record::Account(address, nonce, upstream.decode(balance)?, upstream.decode(code)?)
            }
            Key::Account(address) => {
                let AccountInfo { nonce, balance, code } = upstream.decode(next())?;
                Record::Account(address, nonce.to(), balance, code)
            }
            Key::Slot(address, slot) => Record::Slot(address, slot, upstream.decode(next())?),
            Key::BlockHash(number) => {
                Record::BlockHash(number, upstream.decode::<BlockHash>(next())?.hash)
            }
        })
    }
}

fn calls_for(key: &Key, capabilities: Methods, block: &Value) -> Vec<Call> {
    match key {
        Key::Account(address) => {
            let call = |name: &&str| Call::new(name, json!([address, block]));
            capabilities.account_methods().iter().map(call).collect()
        }
        Key::Slot(address, slot) => {
            vec![Call::new("eth_getStorageAt", json!([address, B256::from(*slot), block]))]
        }
        Key::BlockHash(number) => {
            vec![Call::new("eth_getBlockByNumber", json!([U64::from(*number), false]))]
        }
    }
}
