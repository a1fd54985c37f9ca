//! The first steps of opening a data directory, which run before anything in it is unwound or
//! deleted.

use crate::{
    RaftLog, StorageError, StoreOptions,
    chain::Chain,
    datadir::{DATA_FILE, DataDir, Generation, absence, disk},
    migrate,
    state::shard::Shard,
};
use blockraft_primitives::{ClusterGenesis, limits::START_DISK_BYTES_MIN};

/// Opens the chain of the current generation. This is the first use of a database in the directory,
/// so it checks for disk space.
pub(super) fn open_chain(
    dir: &DataDir,
    current: &Generation,
    options: StoreOptions,
) -> Result<Chain, StorageError> {
    for folder in
        [dir.root().to_owned(), dir.log(), current.chain()].iter().filter(|path| path.exists())
    {
        disk::require(folder, START_DISK_BYTES_MIN)?;
    }
    let chain = Chain::open(&current.chain(), options).map_err(StorageError::at_opening)?;
    migrate::blocks::adopt(&chain)?;
    Ok(chain)
}

/// Reads the genesis. Its accounts are not parsed if the chain has the genesis block, whose header
/// gives their root.
pub(super) fn stored_rules(dir: &DataDir, chain: &Chain) -> Result<ClusterGenesis, StorageError> {
    let Some(header) = chain.header(chain.blocks.genesis()?)? else {
        return dir.read_genesis()?.ok_or_else(|| dir.not_initialised());
    };
    let rules = dir.read_rules(header.state_root)?;
    dir.check_genesis(&rules, header.hash())?;
    Ok(rules)
}

/// Fails if the chain is an outdated copy, so that opening would delete the only copy of newer
/// data.
///
/// After a crash, later generations are leftovers and shards that are ahead are unwound. That is
/// safe only while the log has every entry after the chain's applied position.
pub(super) fn check_is_newest(
    dir: &DataDir,
    current: &Generation,
    chain: &Chain,
    log: &RaftLog,
    options: StoreOptions,
) -> Result<(), StorageError> {
    let Some(meta) = chain.meta()? else { return Ok(()) };
    let applied = meta.applied.position.map(|position| position.index);
    if log.purged_index() <= applied {
        return Ok(());
    }
    let later = dir.later_generations(current.number)?;
    if let Some(newest) = later.iter().rfind(|later| later.is_complete()) {
        return Err(dir.wrong_current(newest));
    }
    let count = usize::from(meta.shards);
    for index in 0..count {
        let folder = current.shard(index);
        // A shard that cannot be read is reported when it is opened for use.
        if !matches!(absence(&folder.join(DATA_FILE)), Ok(None)) {
            continue;
        }
        let marker = Shard::open(&folder, index, count, options).and_then(|shard| shard.marker());
        if let Some(marker) = marker.ok().flatten().filter(|marker| marker.number > meta.head.0) {
            let problem = format!(
                "it is an older copy: it ends at block {}, the state is at block {}, and the log lacks the entries in between",
                meta.head.0, marker.number
            );
            let place = current.chain_file().display().to_string();
            return Err(StorageError::beyond_repair(place, problem));
        }
    }
    Ok(())
}
