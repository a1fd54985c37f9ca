//! Reads base values from the upstream, using the most efficient RPC methods that it supports.

use crate::{
    FetchedUpstreamValue, ForkOriginBlock, UpstreamCall, UpstreamCallResult, UpstreamClient,
    UpstreamError, UpstreamRetryPolicy, UpstreamRpcError, UpstreamStateKey,
    chain_identity::BlockHashResponse, error::sanitize_provider_message,
};
use alloy_primitives::{B256, Bytes, U64, U256};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// How often the hash of the forked block is checked for a reorg, while upstream state is requested
/// by block number.
const ORIGIN_HASH_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Fetches accounts, slots and block hashes from an upstream, and learns which RPC methods it
/// supports.
#[derive(Debug)]
pub(crate) struct UpstreamStateFetcher {
    pub(crate) upstream: Arc<UpstreamClient>,
    capabilities: Mutex<UpstreamCapabilities>,
    hash_verified_at: Mutex<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct UpstreamCapabilities {
    /// Whether the upstream supports `eth_getAccountInfo`, which replaces three calls. `None` until
    /// it has served an account.
    has_account_info: Option<bool>,
    /// Whether requests name the block by hash (EIP-1898), so that a reorganisation cannot mix two
    /// states.
    accepts_block_hash: bool,
}

#[derive(Deserialize)]
struct AccountInfoResponse {
    nonce: U64,
    balance: U256,
    code: Bytes,
}

impl UpstreamCapabilities {
    fn account_methods(self) -> &'static [&'static str] {
        match self.has_account_info {
            Some(false) => &["eth_getTransactionCount", "eth_getBalance", "eth_getCode"],
            _ => &["eth_getAccountInfo"],
        }
    }
}

impl UpstreamStateFetcher {
    /// Creates a fetcher that uses only the endpoints which have `origin`.
    pub(crate) fn new(upstream: &UpstreamClient, origin: &ForkOriginBlock) -> Self {
        let capabilities = UpstreamCapabilities {
            has_account_info: None,
            accepts_block_hash: !upstream.options().reads_state_by_number,
        };
        let upstream = Arc::new(upstream.pinned_to_chain(origin.chain_identity()));
        Self {
            upstream,
            capabilities: Mutex::new(capabilities),
            hash_verified_at: Mutex::new(Instant::now()),
        }
    }

    /// Returns the number of JSON-RPC calls needed to fetch an account, slot or block hash from the
    /// upstream.
    pub(crate) fn calls_to_fetch(&self, key: &UpstreamStateKey) -> usize {
        match key {
            UpstreamStateKey::Account(_) => self.capabilities.lock().account_methods().len(),
            _ => 1,
        }
    }

    /// Fetches keys concurrently and adds the returned values to `records`, even if other keys
    /// fail. If the upstream rejects a method or a block hash, falls back to more basic requests,
    /// and keeps using them if they succeed.
    pub(crate) async fn fetch(
        &self,
        origin: &ForkOriginBlock,
        mut keys: Vec<UpstreamStateKey>,
        records: &mut Vec<FetchedUpstreamValue>,
    ) -> Result<(), UpstreamError> {
        let mut capabilities = *self.capabilities.lock();
        let accounts = |keys: &[UpstreamStateKey]| {
            keys.iter().filter(|key| matches!(key, UpstreamStateKey::Account(_))).count()
        };
        let mut was_hash_refused = false;
        loop {
            if !capabilities.accepts_block_hash {
                self.verify_origin_hash_if_due(origin, was_hash_refused).await?;
            }
            // Some providers report an unknown method as a server error, which is not worth all
            // retries.
            let wanted = keys.len();
            let wanted_accounts = accounts(&keys);
            let is_probing = capabilities.has_account_info.is_none() && wanted_accounts > 0;
            let retry =
                if is_probing { UpstreamRetryPolicy::Brief } else { UpstreamRetryPolicy::Full };
            let fetched =
                self.fetch_with_capabilities(capabilities, retry, origin, &mut keys, records).await;
            if accounts(&keys) < wanted_accounts {
                capabilities.has_account_info.get_or_insert(true);
            }
            if keys.len() < wanted {
                *self.capabilities.lock() = capabilities;
            }
            let Err(error) = fetched else { return Ok(()) };
            let remote = error.rpc_error();
            if let Some(remote) = remote.filter(|remote| remote.is_pruned_state()) {
                let host = self.upstream.host();
                let reason = sanitize_provider_message(&remote.message);
                return Err(UpstreamError::StateGone { host, number: origin.number, reason });
            }
            let may_lack_info = accounts(&keys) > 0 && capabilities.has_account_info != Some(false);
            let was_cut_short = is_probing && error.is_outage();
            if was_cut_short && capabilities.has_account_info.is_some() {
                continue;
            }
            if may_lack_info && (was_cut_short || error.is_unsupported()) {
                capabilities.has_account_info = Some(false);
            } else if capabilities.accepts_block_hash
                && (error.is_unsupported()
                    || remote.is_some_and(UpstreamRpcError::is_unknown_block))
            {
                capabilities.accepts_block_hash = false;
                was_hash_refused = true;
            } else {
                return Err(error);
            }
        }
    }

    async fn verify_origin_hash_if_due(
        &self,
        origin: &ForkOriginBlock,
        is_urgent: bool,
    ) -> Result<(), UpstreamError> {
        if is_urgent || self.hash_verified_at.lock().elapsed() > ORIGIN_HASH_CHECK_INTERVAL {
            origin.verify_block_hash(&self.upstream).await?;
            *self.hash_verified_at.lock() = Instant::now();
        }
        Ok(())
    }

    /// Fetches `keys`, and moves those that succeed to `records`. Returns the error of the first
    /// key that fails.
    async fn fetch_with_capabilities(
        &self,
        capabilities: UpstreamCapabilities,
        retry: UpstreamRetryPolicy,
        origin: &ForkOriginBlock,
        keys: &mut Vec<UpstreamStateKey>,
        records: &mut Vec<FetchedUpstreamValue>,
    ) -> Result<(), UpstreamError> {
        let block = if capabilities.accepts_block_hash {
            json!({ "blockHash": origin.hash })
        } else {
            json!(U64::from(origin.number))
        };
        let calls: Vec<UpstreamCall> =
            keys.iter().flat_map(|key| calls_for_key(key, capabilities, &block)).collect();
        let mut outcomes = self.upstream.call_all(&calls, retry).await.into_iter();
        let mut next = || outcomes.next().expect("one outcome for each call");
        let mut first_error = None;
        keys.retain(|key| match self.decode_record(*key, capabilities, &mut next) {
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

    /// Decodes an account, slot or block hash from the results of [`calls_for_key`]. It takes all
    /// of them, also after an error.
    fn decode_record(
        &self,
        key: UpstreamStateKey,
        capabilities: UpstreamCapabilities,
        next: &mut impl FnMut() -> UpstreamCallResult,
    ) -> Result<FetchedUpstreamValue, UpstreamError> {
        let upstream = &self.upstream;
        Ok(match key {
            UpstreamStateKey::Account(address) if capabilities.has_account_info == Some(false) => {
                let nonce = next();
                let balance = next();
                let code = next();
                let nonce = upstream.decode_result::<U64>(nonce)?.to();
                FetchedUpstreamValue::Account(
                    address,
                    nonce,
                    upstream.decode_result(balance)?,
                    upstream.decode_result(code)?,
                )
            }
            UpstreamStateKey::Account(address) => {
                let AccountInfoResponse { nonce, balance, code } = upstream.decode_result(next())?;
                FetchedUpstreamValue::Account(address, nonce.to(), balance, code)
            }
            UpstreamStateKey::Slot(address, slot) => {
                FetchedUpstreamValue::Slot(address, slot, upstream.decode_result(next())?)
            }
            UpstreamStateKey::BlockHash(number) => FetchedUpstreamValue::BlockHash(
                number,
                upstream.decode_result::<BlockHashResponse>(next())?.hash,
            ),
        })
    }
}

fn calls_for_key(
    key: &UpstreamStateKey,
    capabilities: UpstreamCapabilities,
    block: &Value,
) -> Vec<UpstreamCall> {
    match key {
        UpstreamStateKey::Account(address) => {
            let call = |name: &&str| UpstreamCall::new(name, json!([address, block]));
            capabilities.account_methods().iter().map(call).collect()
        }
        UpstreamStateKey::Slot(address, slot) => {
            vec![UpstreamCall::new("eth_getStorageAt", json!([address, B256::from(*slot), block]))]
        }
        UpstreamStateKey::BlockHash(number) => {
            vec![UpstreamCall::new("eth_getBlockByNumber", json!([U64::from(*number), false]))]
        }
    }
}
