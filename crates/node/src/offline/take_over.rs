//! Takes over the chain of a stopped data directory: the blocks above its head become the cluster's
//! own.

use crate::{chain::read_only::is_read_only, follow::kept_settings};
use alloy_primitives::B256;
use blockraft_primitives::{AppliedStep, BlockSource, ForeignBlock, SettingsRecord, node_number};
use blockraft_raft::survey;
use blockraft_replica::Origin;
use blockraft_storage::{StorageError, Store};
use std::{collections::BTreeSet, sync::Arc};

/// The reason why a stopped directory cannot be taken over.
#[derive(Debug, thiserror::Error)]
pub enum TakeOverError {
    /// The operator has named a block that is not the head.
    #[error("the last block of this directory is {} ({}), not {expected}: check --at, or import the missing blocks first", head.number, head.hash)]
    OtherHead {
        /// The directory's head.
        head: ForeignBlock,
        /// The hash that the operator has named.
        expected: B256,
    },
    /// The directory follows a chain that may still be running.
    #[error(
        "cannot check that the old chain has stopped while this node is not running: start the node, and run `take-over` \
         again. If you are sure that the old chain ended at block {}, skip the check with --at {}", head.number, head.hash
    )]
    Unchecked {
        /// The directory's head.
        head: ForeignBlock,
    },
    /// The directory's node already builds its own blocks, so there is nothing to take over.
    #[error(
        "there is nothing to take over: a node on this directory builds its own blocks already"
    )]
    OwnChain,
    /// A consensus client supplies the blocks.
    #[error(
        "cannot take over a chain that gets its blocks from a consensus client (`config.blockraft.engine`)"
    )]
    ConsensusClient,
    /// Other members have the chain, too, and would not learn of the change.
    #[error(
        "cannot take over offline, because this directory belongs to a cluster of {count} members: if they follow a \
         chain, start them and run `take-over` again; otherwise import the chain into a new directory"
    )]
    Members {
        /// The number of members.
        count: usize,
    },
    /// The log has unapplied entries, which may hold followed blocks above the head.
    #[error(
        "the node did not stop cleanly, and its log may have later blocks: start it, and run `take-over` again"
    )]
    UnappliedEntries,
    /// A database operation failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// Records that the blocks above the head are the cluster's own, and returns the old chain's last
/// block. A repeated call returns the same block. With `expected_hash`, that block must have this
/// hash.
pub fn take_over(
    store: &Store,
    expected_hash: Option<B256>,
) -> Result<ForeignBlock, TakeOverError> {
    let settings = store.settings();
    let head = store.head();
    let last = match settings.record().source {
        BlockSource::TakenOver(last) => last,
        _ => ForeignBlock { number: head.number, hash: head.hash() },
    };
    if let Some(expected) = expected_hash.filter(|expected_hash| *expected_hash != last.hash) {
        return Err(TakeOverError::OtherHead { head: last, expected });
    }
    if settings.taken_over_at().is_some() {
        return Ok(last);
    }
    check_directory(store)?;
    if settings.is_following() && expected_hash.is_none() {
        return Err(TakeOverError::Unchecked { head: last });
    }
    // The log does not have this change, so new members must pull the state.
    store.set_unlogged()?;
    let mut record =
        SettingsRecord { source: BlockSource::TakenOver(last), ..settings.record().clone() };
    if let Some(retained) = kept_settings(store) {
        record.add(retained);
    }
    let step = AppliedStep::blank(store.applied());
    store.apply(AppliedStep { settings: Some(Arc::new(record)), ..step });
    store.persist()?;
    Ok(last)
}

/// Checks that the head was imported or followed, and that no other member and no log entry can
/// contradict the take-over.
fn check_directory(store: &Store) -> Result<(), TakeOverError> {
    let log = store.raft_log();
    let applied = store.applied();
    let is_following = store.settings().is_following();
    if store.genesis().options.engine {
        return Err(TakeOverError::ConsensusClient);
    }
    let is_unused = applied.position.is_none() && !Origin::is_marked(&store.head());
    if !(is_following || is_unused || is_read_only(store)) {
        return Err(TakeOverError::OwnChain);
    }
    let Some(last) = log.bounds()?.last else { return Ok(()) };
    let members = survey(&log, &applied)?.members;
    let count = members.keys().map(|id| node_number(*id)).collect::<BTreeSet<_>>().len();
    if count > 1 {
        return Err(TakeOverError::Members { count });
    }
    if is_following && applied.position.is_none_or(|position| position.index < last) {
        Err(TakeOverError::UnappliedEntries)
    } else {
        Ok(())
    }
}
