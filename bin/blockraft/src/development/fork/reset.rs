//! Moves the lasting fork of `blockraft dev` to another block of its upstream.

use super::{Fork, lasting::Recipe};
use anyhow::{Context, ensure};
use blockraft_api::{ForkOpener, ForkTarget, async_trait};
use blockraft_fork::{Base, OriginBlock, Upstream};
use std::{
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
    sync::Arc,
};

/// The file in a data directory that holds the number of the block at which its fork first began. The first reset writes it.
const FIRST_BLOCK: &str = "first-forked-block";
const KEEPS_UPSTREAM: &str =
    "a fork that lasts keeps its upstream: restart the node with another --fork-url";

/// Makes the genesis that the flags of `dev` give at another block.
#[derive(Debug)]
pub(crate) struct Reset {
    pub(super) recipe: Recipe,
    pub(super) datadir: PathBuf,
}

/// Returns the block that a directory's fork first began at, if it may have been reset since.
pub(crate) fn first_forked_block(datadir: &Path) -> Option<u64> {
    fs::read_to_string(datadir.join(FIRST_BLOCK)).ok()?.trim().parse().ok()
}

impl Reset {
    async fn chain(
        &self,
        target: Option<ForkTarget>,
        present: Option<Base>,
    ) -> anyhow::Result<(String, Base)> {
        let (ForkTarget { url, number }, present) =
            target.zip(present).context("a fork that lasts stays a fork")?;
        let upstream = present.upstream();
        let is_present =
            |url: String| url.parse().is_ok_and(|url| upstream.urls().any(|known| *known == url));
        ensure!(url.is_none_or(is_present), KEEPS_UPSTREAM);
        let block = number.map_or(OriginBlock::BelowHead(0), OriginBlock::Number);
        let trusted = upstream.options().trusts_chain_id.then_some(present.origin().chain_id);
        let fork = Fork::open(upstream, block, trusted, None).await?;
        let (got, expected) = (fork.base.origin().chain_id, present.origin().chain_id);
        ensure!(got == expected, "the upstream now has chain id {got}, not {expected}");
        let mut json = Vec::new();
        self.recipe.genesis(&fork).await?.write_json(&mut json)?;
        if first_forked_block(&self.datadir).is_none() {
            let mut file = File::create(self.datadir.join(FIRST_BLOCK))?;
            writeln!(file, "{}", present.origin().number)?;
            file.sync_all()?;
        }
        Ok((String::from_utf8(json)?, fork.base))
    }
}

#[async_trait]
impl ForkOpener for Reset {
    async fn open(
        &self,
        target: Option<ForkTarget>,
        present: Option<Base>,
    ) -> Result<(String, Option<Base>), String> {
        let (genesis, base) =
            self.chain(target, present).await.map_err(|error| format!("{error:#}"))?;
        Ok((genesis, Some(base)))
    }

    fn upstream(&self, _: &str) -> Result<Arc<Upstream>, String> {
        Err(KEEPS_UPSTREAM.to_owned())
    }
}
