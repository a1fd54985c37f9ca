//! Verifies that an endpoint serves the expected chain.

use crate::{
    UpstreamCall, UpstreamChainIdentity, UpstreamClient, UpstreamError,
    chain_identity::BlockHashResponse, endpoint::UpstreamEndpoint,
};
use alloy_primitives::U64;
use futures::future::join_all;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::timeout;

/// The time that [`UpstreamClient::verify_endpoints`] waits for an endpoint.
const ENDPOINT_VERIFICATION_TIMEOUT: Duration = Duration::from_secs(5);

impl UpstreamClient {
    /// Checks all endpoints now, and fails if one has another chain or block. An endpoint that does
    /// not respond is checked before its first use instead.
    pub async fn verify_endpoints(&self) -> Result<(), UpstreamError> {
        let endpoints = self.endpoints().iter().filter(|_| !self.options().is_offline);
        let checks = join_all(endpoints.map(|endpoint| {
            timeout(ENDPOINT_VERIFICATION_TIMEOUT, self.verify_endpoint(endpoint))
        }));
        let mut errors = checks.await.into_iter().flatten().filter_map(Result::err);
        errors.find(UpstreamError::is_chain_mismatch).map_or(Ok(()), Err)
    }

    /// Fails unless the endpoint has the chain id and block that this client is pinned to. Only the
    /// first successful check makes requests.
    pub(crate) async fn verify_endpoint(
        &self,
        endpoint: &UpstreamEndpoint,
    ) -> Result<(), UpstreamError> {
        let Some(identity) =
            self.expected_identity.filter(|identity| !endpoint.is_verified(identity))
        else {
            return Ok(());
        };
        let host = endpoint.url.to_string();
        let chain = UpstreamChainIdentity { block: None, ..identity };
        if !self.options().trusts_chain_id && !endpoint.is_verified(&chain) {
            let got =
                self.request_from_endpoint::<U64>(endpoint, "eth_chainId", json!([])).await?.to();
            if got != identity.chain_id {
                return Err(UpstreamError::OtherChain { host, got, expected: identity.chain_id });
            }
            endpoint.mark_verified(chain);
        }
        if let Some((number, expected)) = identity.block {
            let params = json!([U64::from(number), false]);
            match self.request_from_endpoint(endpoint, "eth_getBlockByNumber", params).await? {
                Some(BlockHashResponse { hash }) if hash == expected => {}
                Some(BlockHashResponse { hash: got }) => {
                    return Err(UpstreamError::OtherBlock { host, number, got, expected });
                }
                None => {
                    return Err(UpstreamError::Missing { host, what: format!("block {number}") });
                }
            }
        }
        endpoint.mark_verified(identity);
        Ok(())
    }

    async fn request_from_endpoint<T: DeserializeOwned>(
        &self,
        endpoint: &UpstreamEndpoint,
        method: &str,
        params: Value,
    ) -> Result<T, UpstreamError> {
        let result =
            self.send_once(endpoint, vec![&UpstreamCall::new(method, params)]).await.remove(0)?;
        serde_json::from_str(result.get())
            .map_err(|error| endpoint.malformed_response_error(&error.to_string()))
    }
}
