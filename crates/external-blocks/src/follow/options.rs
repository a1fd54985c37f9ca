//! A member's options for following another chain.

use blockraft_upstream::{EndpointUrl, UpstreamClient, UpstreamError, UpstreamOptions};
use std::{sync::Arc, time::Duration};

/// Options for following another chain.
#[derive(Clone, Debug)]
pub struct FollowChainOptions {
    /// One client for each URL that blocks are taken from.
    pub upstreams: Vec<Arc<UpstreamClient>>,
    /// The endpoint to which transactions are forwarded, instead of the upstreams.
    pub tx_forward_endpoint: Option<Arc<UpstreamClient>>,
    /// The maximum lag behind the upstream's head at which this member is still ready.
    pub lag_max: Duration,
    /// The `config.transitions` entries that the given genesis file adds to those in the data
    /// directory.
    pub poa_transitions: Vec<blockraft_primitives::PoaGenesisTransition>,
}

impl Default for FollowChainOptions {
    fn default() -> Self {
        Self {
            upstreams: Vec::new(),
            tx_forward_endpoint: None,
            poa_transitions: Vec::new(),
            lag_max: Duration::from_secs(30),
        }
    }
}

impl FollowChainOptions {
    /// Creates the upstream clients. The headers go only to `urls`. Errors on a malformed header.
    pub fn connect(
        urls: Vec<EndpointUrl>,
        headers: &[String],
        forwarder: Option<EndpointUrl>,
    ) -> Result<Self, UpstreamError> {
        let connect = |url, headers: &[String]| {
            let options = UpstreamOptions {
                headers: headers.to_vec(),
                timeout: Duration::from_secs(10),
                // The follower decides when to retry, and at which URL.
                retry_count_max: 0,
                initial_backoff: Duration::from_millis(20),
                compute_units_per_second: None,
                ..UpstreamOptions::default()
            };
            UpstreamClient::new(vec![url], options).map(Arc::new)
        };
        Ok(Self {
            upstreams: urls
                .into_iter()
                .map(|url| connect(url, headers))
                .collect::<Result<_, _>>()?,
            tx_forward_endpoint: forwarder.map(|url| connect(url, &[])).transpose()?,
            ..Self::default()
        })
    }
}
