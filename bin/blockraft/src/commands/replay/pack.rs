//! Writes a pack: a folder of recorded blocks with their pre-states, which can be replayed offline.

use super::{
    blocks::{BLOCK, CHAIN, PRE_STATE, WITNESS, Witness},
    chain,
    pre_state::Reads,
};
use crate::system::output_file;
use alloy_genesis::ChainConfig;
use anyhow::Context;
use blockraft_storage::create_dirs;
use serde::Serialize;
use std::path::Path;

/// Creates the folder of a pack, and writes the chain configuration into it.
pub(super) fn save_config(pack: &Path, config: &ChainConfig) -> anyhow::Result<()> {
    create_dirs(pack).with_context(|| format!("cannot create {}", pack.display()))?;
    write(&pack.join(CHAIN), &chain::to_json(config))
}

/// Writes the folder of one block. The block is written last, so that its presence shows that the
/// folder is complete.
pub(super) fn save_block(
    folder: &Path,
    block: &impl Serialize,
    reads: &Reads,
    witness: Option<&Witness>,
) -> anyhow::Result<()> {
    create_dirs(folder).with_context(|| format!("cannot create {}", folder.display()))?;
    if let Some(witness) = witness {
        write(&folder.join(WITNESS), witness)?;
    }
    write(&folder.join(PRE_STATE), &reads.accounts)?;
    write(&folder.join("block_hashes.json"), &reads.block_hashes)?;
    write(&folder.join(BLOCK), block)
}

fn write(path: &Path, value: &impl Serialize) -> anyhow::Result<()> {
    output_file::write(path, serde_json::to_vec(value)?)
        .with_context(|| format!("cannot write {}", path.display()))
}
