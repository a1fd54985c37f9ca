//! Opens the chain that `blockraft anvil` switches to on a reset. It has the same flags, and forks
//! another block or is not a fork.

use super::genesis;
use crate::{
    accounts::DevAccount,
    cli::{AnvilArgs, check_not_own},
    development::fork::Fork,
};
use anyhow::{Context, ensure};
use blockraft_api::{BackendError, ForkOpener, ForkTarget, async_trait};
use blockraft_upstream::{Base, EndpointUrl, Upstream};
use std::{net::SocketAddr, sync::Arc};

#[derive(Debug)]
pub(super) struct Opener {
    pub(super) args: Arc<AnvilArgs>,
    pub(super) accounts: Vec<DevAccount>,
    /// This node's RPC address.
    pub(super) address: SocketAddr,
}

impl Opener {
    fn connect(&self, url: &str) -> anyhow::Result<Arc<Upstream>> {
        let url: EndpointUrl = url.parse()?;
        ensure!(url.ipc_path().is_none(), "a request cannot name an IPC socket: use --fork-url");
        let urls = vec![url];
        check_not_own(&urls, self.address)?;
        let mut options = self.args.fork.upstream.options();
        // The headers contain the API key for the provider of `--fork-url`, and a request could
        // name any host.
        options.headers.clear();
        Ok(Arc::new(Upstream::new(urls, options)?))
    }

    async fn chain(
        &self,
        target: Option<ForkTarget>,
        current_backend: Option<Base>,
    ) -> anyhow::Result<(String, Option<Base>)> {
        let mut fork = None;
        if let Some(ForkTarget { url, number }) = target {
            let matches_url = |upstream: &Arc<Upstream>| {
                url.as_ref().is_none_or(|url| {
                    url.parse().is_ok_and(|url| upstream.urls().any(|known| *known == url))
                })
            };
            let upstream = match current_backend.map(|base| base.upstream()).filter(matches_url) {
                Some(upstream) => upstream,
                None => {
                    self.connect(&url.context("this chain is no fork yet: give `jsonRpcUrl`")?)?
                }
            };
            fork = Some(Fork::at(&self.args.fork, upstream, number).await?);
        }
        let mut json = Vec::new();
        genesis::build_on(&self.args, &self.accounts, None, fork.as_ref())
            .await?
            .write_json(&mut json)?;
        Ok((String::from_utf8(json)?, fork.map(|fork| fork.base)))
    }
}

#[async_trait]
impl ForkOpener for Opener {
    async fn open(
        &self,
        target: Option<ForkTarget>,
        current_backend: Option<Base>,
    ) -> Result<(String, Option<Base>), BackendError> {
        self.chain(target, current_backend).await.map_err(Into::into)
    }

    fn upstream(&self, url: &str) -> Result<Arc<Upstream>, BackendError> {
        self.connect(url).map_err(Into::into)
    }
}
