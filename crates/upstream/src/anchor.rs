//! The check that an endpoint serves the expected chain.

use crate::{Call, ForkError, Upstream, endpoint::Endpoint};
use alloy_primitives::{B256, U64};
use futures::future::join_all;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::timeout;

/// The time that [`Upstream::check_endpoints`] waits for an endpoint.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// The identity of a chain. An endpoint of a [pinned](Upstream::pinned) upstream is not used until
/// it has matched this identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Anchor {
    /// The chain id.
    pub chain_id: u64,
    /// The number and hash of a block that the chain must have.
    pub block: Option<(u64, B256)>,
}

#[derive(Deserialize)]
pub(crate) struct BlockHash {
    pub(crate) hash: B256,
}

impl Upstream {
    /// Checks all endpoints now, and fails if one has another chain or block. An endpoint that does
    /// not respond is checked before its first use instead.
    pub async fn check_endpoints(&self) -> Result<(), ForkError> {
        let endpoints = self.endpoints().iter().filter(|_| !self.options().is_offline);
        let checks =
            join_all(endpoints.map(|endpoint| timeout(CHECK_TIMEOUT, self.check(endpoint))));
        let mut errors = checks.await.into_iter().flatten().filter_map(Result::err);
        errors.find(ForkError::is_other_chain).map_or(Ok(()), Err)
    }

    /// Fails unless the endpoint has this upstream's anchor. Only the first successful check makes
    /// requests.
    pub(crate) async fn check(&self, endpoint: &Endpoint) -> Result<(), ForkError> {
        let Some(anchor) = self.anchor.filter(|anchor| !endpoint.is_checked(anchor)) else {
            return Ok(());
        };
        let host = endpoint.url.to_string();
        let chain = Anchor { block: None, ..anchor };
        if !self.options().trusts_chain_id && !endpoint.is_checked(&chain) {
            let got = self.ask::<U64>(endpoint, "eth_chainId", json!([])).await?.to();
            if got != anchor.chain_id {
                return Err(ForkError::OtherChain { host, got, expected: anchor.chain_id });
            }
            endpoint.set_checked(chain);
        }
        if let Some((number, expected)) = anchor.block {
            let params = json!([U64::from(number), false]);
            match self.ask(endpoint, "eth_getBlockByNumber", params).await? {
                Some(BlockHash { hash }) if hash == expected => {}
                Some(BlockHash { hash: got }) => {
                    return Err(ForkError::OtherBlock { host, number, got, expected });
                }
                None => return Err(ForkError::Missing { host, what: format!("block {number}") }),
            }
        }
        endpoint.set_checked(anchor);
        Ok(())
    }

    async fn ask<T: DeserializeOwned>(
        &self,
        endpoint: &Endpoint,
        method: &str,
        params: Value,
    ) -> Result<T, ForkError> {
        let result = self.send_once(endpoint, vec![&Call::new(method, params)]).await.remove(0)?;
        serde_json::from_str(result.get()).map_err(|error| endpoint.malformed(&error.to_string()))
    }
}
