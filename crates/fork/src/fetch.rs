//! Reads base values from the upstream, by the best methods that it has.

use crate::{Call, ForkError, Key, Origin, Record, Upstream, endpoint::Outcome};
use alloy_primitives::{B256, Bytes, U64, U256};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// How often the origin's hash is checked while state is read by number.
const HASH_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// An upstream, and what has been learnt about it.
#[derive(Debug)]
pub(crate) struct Fetcher {
    pub(crate) upstream: Arc<Upstream>,
    methods: Mutex<Methods>,
    hash_checked: Mutex<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Methods {
    /// An account is one `eth_getAccountInfo`, not three calls.
    has_account_info: bool,
    /// The block is named by its hash (EIP-1898), so that a reorganisation cannot mix two states.
    by_hash: bool,
}

#[derive(Deserialize)]
struct AccountInfo {
    nonce: U64,
    balance: U256,
    code: Bytes,
}

#[derive(Deserialize)]
struct Hashed {
    hash: B256,
}

impl Fetcher {
    pub(crate) fn new(upstream: Arc<Upstream>) -> Self {
        let methods =
            Methods { has_account_info: true, by_hash: !upstream.options().state_by_number };
        Self { upstream, methods: Mutex::new(methods), hash_checked: Mutex::new(Instant::now()) }
    }

    /// Fetches keys in one round trip. Where the upstream refuses a method or a block hash, plainer requests follow, and are
    /// used from then on if they succeed.
    pub(crate) async fn fetch(
        &self,
        origin: &Origin,
        keys: &[Key],
    ) -> Result<Vec<Record>, ForkError> {
        let mut methods = *self.methods.lock();
        let has_accounts = keys.iter().any(|key| matches!(key, Key::Account(_)));
        let mut has_lost_hash = false;
        loop {
            if !methods.by_hash {
                self.check_hash(origin, has_lost_hash).await?;
            }
            let error = match self.fetch_by(methods, origin, keys).await {
                Ok(records) => {
                    *self.methods.lock() = methods;
                    return Ok(records);
                }
                Err(error) => error,
            };
            if let Some(remote) = error.remote().filter(|remote| remote.is_pruned_state()) {
                let (host, reason) = (self.upstream.host(), remote.message.clone());
                return Err(ForkError::StateGone { host, number: origin.number, reason });
            }
            match methods {
                _ if !error.is_unsupported() => return Err(error),
                Methods { has_account_info: true, .. } if has_accounts => {
                    methods.has_account_info = false
                }
                Methods { by_hash: true, .. } => (methods.by_hash, has_lost_hash) = (false, true),
                _ => return Err(error),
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

    async fn fetch_by(
        &self,
        methods: Methods,
        origin: &Origin,
        keys: &[Key],
    ) -> Result<Vec<Record>, ForkError> {
        let block = match methods.by_hash {
            true => json!({ "blockHash": origin.hash }),
            false => json!(U64::from(origin.number)),
        };
        let calls: Vec<Call> =
            keys.iter().flat_map(|key| calls_for(key, methods, &block)).collect();
        let mut outcomes = self.upstream.call_all(&calls).await.into_iter();
        let mut next = || outcomes.next().expect("one outcome for each call");
        keys.iter().map(|key| self.record(*key, methods, &mut next)).collect()
    }

    /// Decodes the outcomes of [`calls_for`].
    fn record(
        &self,
        key: Key,
        methods: Methods,
        next: &mut impl FnMut() -> Outcome,
    ) -> Result<Record, ForkError> {
        let upstream = &self.upstream;
        Ok(match key {
            Key::Account(address) => {
                let AccountInfo { nonce, balance, code } = match methods.has_account_info {
                    true => upstream.decode(next())?,
                    false => AccountInfo {
                        nonce: upstream.decode(next())?,
                        balance: upstream.decode(next())?,
                        code: upstream.decode(next())?,
                    },
                };
                Record::Account(address, nonce.to(), balance, code)
            }
            Key::Slot(address, slot) => Record::Slot(address, slot, upstream.decode(next())?),
            Key::BlockHash(number) => {
                Record::BlockHash(number, upstream.decode::<Hashed>(next())?.hash)
            }
        })
    }
}

fn calls_for(key: &Key, methods: Methods, block: &Value) -> Vec<Call> {
    match key {
        Key::Account(address) => {
            let names: &[&str] = match methods.has_account_info {
                true => &["eth_getAccountInfo"],
                false => &["eth_getTransactionCount", "eth_getBalance", "eth_getCode"],
            };
            names.iter().map(|name| Call::new(name, json!([address, block]))).collect()
        }
        Key::Slot(address, slot) => {
            vec![Call::new("eth_getStorageAt", json!([address, B256::from(*slot), block]))]
        }
        Key::BlockHash(number) => {
            vec![Call::new("eth_getBlockByNumber", json!([U64::from(*number), false]))]
        }
    }
}
