//! A data directory from a backup: a cluster begins where another one was.

use crate::{NodeError, chain::trie, cluster::bootstrap::give_new_id};
use blockraft_primitives::ClusterGenesis;
use blockraft_raft::{Member, go_alone};
use blockraft_storage::{Identity, Staging, Store, has_chain, transfer::Progress};
use std::path::Path;

/// Makes a data directory that begins with a snapshot. Its member is then the only one of a cluster. Returns the last
/// block.
///
/// # Errors
/// The directory holds a chain already, or the snapshot is damaged or of another chain. Nothing has changed then, and
/// there is no directory where there was none.
pub fn restore(
    datadir: &Path,
    genesis: &ClusterGenesis,
    identity: &Identity,
    snapshot: &Path,
    member: Member,
    progress: &mut dyn FnMut(Progress),
) -> Result<u64, NodeError> {
    if has_chain(datadir) {
        // One that was initialised for this and never used may be replaced.
        blockraft_storage::init(datadir, genesis, identity)?;
        let store = Store::open(datadir)?;
        if store.head().number > 0 || store.raft_log().bounds()?.last.is_some() {
            return Err(NodeError::InUse(datadir.to_owned()));
        }
    }
    let staging = Staging::begin(datadir, genesis, identity)?;
    let block = {
        let mut store = Store::open(staging.path())?;
        give_new_id(&mut store)?;
        let staged = store.stage_backup(snapshot, progress)?;
        trie::build_table(staged.store())?;
        let applied = staged.store().applied();
        store.install(staged)?;
        go_alone(&store.raft_log(), &applied, store.identity().node_id, member)?;
        store.head().number
    };
    staging.adopt()?;
    Ok(block)
}
