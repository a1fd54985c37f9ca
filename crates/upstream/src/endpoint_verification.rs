//! Verifies that an endpoint serves the expected chain.

use crate::{Anchor, Call, ForkError, Upstream, anchor::BlockHash, endpoint::Endpoint};
use alloy_primitives::U64;
use futures::future::join_all;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::timeout;

/// The time that [`Upstream::check_endpoints`] waits for an endpoint.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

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

    /// Fails unless the endpoint has the chain id and block that this client is pinned to. Only the
    /// first successful check makes requests.
    pub(crate) async fn check(&self, endpoint: &Endpoint) -> Result<(), ForkError> {
        let Some(identity) = self.anchor.filter(|identity| !endpoint.is_checked(identity)) else {
            return Ok(());
        };
        let host = endpoint.url.to_string();
        let chain = Anchor { block: None, ..identity };
        if !self.options().trusts_chain_id && !endpoint.is_checked(&chain) {
            let got = self.ask::<U64>(endpoint, "eth_chainId", json!([])).await?.to();
            if got != identity.chain_id {
                return Err(ForkError::OtherChain { host, got, expected: identity.chain_id });
            }
            endpoint.set_checked(chain);
        }
        if let Some((number, expected)) = identity.block {
            let params = json!([U64::from(number), false]);
            match self.ask(endpoint, "eth_getBlockByNumber", params).await? {
                Some(BlockHash { hash }) if hash == expected => {}
                Some(BlockHash { hash: got }) => {
                    return Err(ForkError::OtherBlock { host, number, got, expected });
                }
                None => return Err(ForkError::Missing { host, what: format!("block {number}") }),
            }
        }
        endpoint.set_checked(identity);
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
