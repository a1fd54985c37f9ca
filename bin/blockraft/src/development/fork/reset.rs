//! Moves a persistent fork to another block of its upstream.

use super::{Fork, genesis::SYSTEM_CONTRACTS, genesis_template::Recipe};
use crate::{
    accounts::{self, DERIVATION_PATH, DEV_MNEMONIC},
    commands::init::identifying_hashes,
    development::hardforks::set_forks,
};
use alloy_eips::eip7702::constants::EIP7702_DELEGATION_DESIGNATOR;
use anyhow::{Context, ensure};
use blockraft_api::{BackendError, ForkOpener, ForkTarget, async_trait};
use blockraft_primitives::{ClusterGenesis, ClusterOptions, ForkedBlock, Hardfork};
use blockraft_upstream::{Base, OriginBlock, Upstream};
use std::sync::Arc;

/// The number of well-known development accounts that are checked for a delegation.
const PUBLIC_ACCOUNT_COUNT: u32 = 20;
const KEEPS_UPSTREAM: &str =
    "a persistent fork keeps its upstream: restart the node with another --fork-url";

/// Builds the genesis of a persistent fork that is reset to another block. It depends on no flag,
/// so all members build equivalent ones.
#[derive(Debug)]
pub(super) struct Reset {
    /// The genesis that this node started with.
    pub(super) genesis: ClusterGenesis,
}

impl Reset {
    async fn chain(
        &self,
        target: Option<ForkTarget>,
        current_backend: Option<Base>,
    ) -> anyhow::Result<(String, Base)> {
        let (ForkTarget { url, number }, current_backend) = target
            .zip(current_backend)
            .context("a persistent fork cannot be reset to a chain that is not a fork")?;
        let upstream = current_backend.upstream();
        let expected = current_backend.origin().chain_id;
        let is_current_url =
            |url: String| url.parse().is_ok_and(|url| upstream.urls().any(|known| *known == url));
        ensure!(url.is_none_or(is_current_url), KEEPS_UPSTREAM);
        let trusted = upstream.options().trusts_chain_id.then_some(expected);
        let open = |block| Fork::open(upstream.clone(), block, trusted, None);
        let fork = open(number.map_or(OriginBlock::BelowHead(0), OriginBlock::Number)).await?;
        let got = fork.base.origin().chain_id;
        ensure!(got == expected, "the upstream now has chain id {got}, not {expected}");
        let template =
            self.recipe(&open(OriginBlock::Number(self.genesis.header.number)).await?)?;
        let mut json = Vec::new();
        template.genesis(&fork).await?.write_json(&mut json)?;
        Ok((String::from_utf8(json)?, fork.base))
    }

    /// Reconstructs the inputs from which the genesis was built. `original` is the fork at the
    /// genesis block; a value that differs from it was chosen by the user.
    fn recipe(&self, original: &Fork) -> anyhow::Result<Recipe> {
        let mut genesis = self.genesis.to_genesis();
        // Nonces, delegations and system contracts depend on the block, and are filled in again.
        genesis.alloc.retain(|address, _| !SYSTEM_CONTRACTS.iter().any(|(_, it)| it == address));
        for account in genesis.alloc.values_mut() {
            account.nonce = None;
            account.code.take_if(|code| code.starts_with(&EIP7702_DELEGATION_DESIGNATOR));
        }
        let forked = self.genesis.options.fork.clone().context("this chain is no fork")?;
        let forked = ForkedBlock {
            first_number: forked.first_number.or(Some(self.genesis.header.number)),
            first_hashes: Some(identifying_hashes(&self.genesis)),
            ..forked
        };
        let options = ClusterOptions {
            development: true,
            fork: Some(forked),
            ..self.genesis.options.clone()
        };
        genesis.config.extra_fields.insert_value("blockraft".to_owned(), options)?;
        let mut detected = genesis.config.clone();
        set_forks(&mut detected, original.hardfork);
        let differs = |fork: Hardfork| {
            fork.begins_at_time() && fork.start(&detected) != fork.start(&genesis.config)
        };
        let has_hardfork = Hardfork::required().any(differs);
        Ok(Recipe {
            signers: accounts::derive(DEV_MNEMONIC, DERIVATION_PATH, PUBLIC_ACCOUNT_COUNT)?,
            chain_id: Some(genesis.config.chain_id),
            gas_limit: Some(genesis.gas_limit)
                .filter(|gas| *gas != original.base.origin().gas_limit),
            has_hardfork,
            keeps_contracts: true,
            plain: ClusterGenesis::new(genesis)?,
        })
    }
}

#[async_trait]
impl ForkOpener for Reset {
    async fn open(
        &self,
        target: Option<ForkTarget>,
        current_backend: Option<Base>,
    ) -> Result<(String, Option<Base>), BackendError> {
        let (genesis, base) = self.chain(target, current_backend).await?;
        Ok((genesis, Some(base)))
    }

    fn upstream(&self, _: &str) -> Result<Arc<Upstream>, BackendError> {
        Err(KEEPS_UPSTREAM.into())
    }
}
