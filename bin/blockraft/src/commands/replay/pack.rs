//! Writes packs, and unpacks their archives: tar, plain or compressed with gzip or zstd.

use super::{
    blocks::{BLOCK, CHAIN, PRE_STATE, WITNESS, Witness},
    chain,
    fetch::Reads,
};
use crate::system::{compression::decompressed, output_file};
use alloy_genesis::ChainConfig;
use anyhow::{Context, ensure};
use blockraft_storage::create_dirs;
use serde::Serialize;
use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};
use tempfile::TempDir;

const TAR_HEADER_BYTES: u64 = 512;
const DAMAGED: &str = "the archive is damaged";

/// Unpacks an archive into a temporary folder. The format is detected from the first bytes, not
/// from the file name.
pub(super) fn unpack(archive: &Path) -> anyhow::Result<TempDir> {
    let mut bytes = decompressed(File::open(archive)?)?;
    let mut start = Vec::new();
    bytes.by_ref().take(TAR_HEADER_BYTES).read_to_end(&mut start).context(DAMAGED)?;
    let is_tar = start.get(257..262) == Some(b"ustar");
    ensure!(is_tar, "expected a directory or an archive (tar, tar.gz or tar.zst)");
    let mut archive = tar::Archive::new(start.as_slice().chain(bytes));
    let folder = tempfile::Builder::new().prefix("blockraft-pack-").tempdir()?;
    for entry in archive.entries()? {
        let mut entry = entry.context(DAMAGED)?;
        // No links; and `unpack_in` leaves out a path that leads outside.
        if entry.header().entry_type().is_file() {
            entry.unpack_in(folder.path())?;
        }
    }
    // The checksum follows the last entry.
    io::copy(&mut archive.into_inner(), &mut io::sink()).context(DAMAGED)?;
    Ok(folder)
}

/// Creates the folder of a pack, and writes the rules of its chain.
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
