//! Writes the state of block 0.

use crate::{
    StorageError, StoreOptions,
    datadir::Generation,
    state::shard::{Marker, Shard},
    store::database::HashedDiffs,
};
use blockraft_primitives::ClusterGenesis;

/// Creates the shards at `indices` with the accounts of the genesis. The accounts are written part by part, so that a large
/// allocation is never unpacked as a whole; a shard gets its marker last.
pub(crate) fn write_state(
    generation: &Generation,
    genesis: &ClusterGenesis,
    indices: impl Iterator<Item = usize>,
    options: StoreOptions,
) -> Result<(), StorageError> {
    let count = usize::from(genesis.options.shards);
    let open = |index| Ok((index, Shard::open(&generation.shard(index), index, count, options)?));
    let shards = indices.map(open).collect::<Result<Vec<_>, StorageError>>()?;
    for part in genesis.accounts.parts() {
        let hashed = HashedDiffs::new(vec![(0, &part)]);
        let mut work = hashed.divide(count);
        for (index, shard) in &shards {
            let work = &mut work[*index];
            work.sort();
            shard.write_genesis_part(&work.changes, &work.codes)?;
        }
    }
    for (_, shard) in shards {
        let number = genesis.header.number;
        shard.write(&[], &[], Marker { number, hash: genesis.hash(), oldest: number })?;
        shard.env().sync()?;
    }
    Ok(())
}
