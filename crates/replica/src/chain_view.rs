//! Read access to a member's chain.

use crate::BaseFeeLevels;
use alloy_consensus::{Header, Sealed};
use alloy_primitives::{Address, B256};
use blockraft_genesis::ClusterGenesis;
use blockraft_primitives::{
    Account, AppliedLogPosition, DevelopmentChainState, ReplicatedSettings, SealedBlock, StateDiff,
    StateDiffIndex, StateReadError, StateReader, to_fork_local_diff,
};
use blockraft_txpool::TransactionPool;
use std::{ops::Deref, sync::Arc};

/// A stage of transaction processing that holds the pool's lock. The node measures the time of
/// each.
#[derive(Clone, Copy, Debug)]
pub enum TxPoolLockStage {
    /// The leader checks a transaction batch against the pool before it proposes the batch.
    Precheck,
    /// A log entry without a block, such as a transaction batch, is applied to the pool.
    Admit,
    /// The leader selects a block's candidate transactions from the pool.
    SelectCandidates,
    /// A block is checked against the pool, or applied.
    IncludeBlock,
}

/// Read access to a member's chain, as of the last state machine step that it has stored.
pub trait ChainView {
    /// A reader of the state after one block.
    type State: StateReader;

    /// Returns the position of the last applied log entry, and the sequence number of the next
    /// transaction that enters the pool.
    fn applied_position(&self) -> AppliedLogPosition;

    /// Returns the index of the last applied entry.
    fn applied_index(&self) -> Option<u64> {
        self.applied_position().position.map(|position| position.index)
    }

    /// Returns the genesis. Its accounts may be omitted.
    fn genesis(&self) -> Arc<ClusterGenesis>;

    /// Returns the cluster-wide settings, which are replicated through the Raft log.
    fn settings(&self) -> Arc<ReplicatedSettings>;

    /// Returns the state that test RPC methods (such as `anvil_*`) have set. It is empty on a
    /// production chain.
    fn development_state(&self) -> Arc<DevelopmentChainState>;

    /// Returns the header of the last block.
    fn head(&self) -> Arc<Sealed<Header>>;

    /// Returns a header of the chain, or `None` if there is no block at this height.
    fn header(&self, number: u64) -> Result<Option<Sealed<Header>>, StateReadError>;

    /// Returns a block of the chain, or `None` if there is no block at this height.
    fn block(&self, number: u64) -> Result<Option<Arc<SealedBlock>>, StateReadError>;

    /// Returns whether a block of the chain contains the transaction.
    fn is_transaction_included(&self, hash: &B256) -> bool;

    /// Returns the state after a block, with `edits` on top. It reports the storage of every
    /// account, whatever the chain's rules.
    ///
    /// # Errors
    /// [`StateReadError::Pruned`] if this member no longer has that state.
    fn state_at(
        &self,
        number: u64,
        edits: Option<Arc<StateDiffIndex>>,
    ) -> Result<Self::State, StateReadError>;

    /// Locks the pool for reading. Steps are stored under the write lock, so while the guard
    /// exists, the pool, the head, the settings and the development state belong to one log index.
    fn pool(&self) -> impl Deref<Target = TransactionPool>;

    /// Locks the pool like [`Self::pool`], and attributes the time for which the lock is held to a
    /// stage.
    fn pool_for_stage(&self, _stage: TxPoolLockStage) -> impl Deref<Target = TransactionPool> {
        self.pool()
    }

    /// Returns the levels of the base fee after the head, or `None` if they are unknown.
    fn base_fee_levels(&self) -> Option<BaseFeeLevels> {
        None
    }

    /// Returns whether this chain was forked from another chain, whose state it continues.
    fn is_forked_chain(&self) -> bool;
}

/// Returns the index of the last applied entry, or 0 before the first.
pub(crate) fn applied_index_or_zero(chain: &impl ChainView) -> u64 {
    chain.applied_index().unwrap_or(0)
}

/// Returns the state after the head, with the account edits of test RPC methods (such as
/// `anvil_*`).
pub(crate) fn head_state<C: ChainView>(chain: &C) -> Result<C::State, StateReadError> {
    let number = chain.head().number;
    chain.state_at(
        number,
        chain
            .development_state()
            .account_edits_at_block(number)?
            .map(|edits| edits.diff_index.clone()),
    )
}

/// Converts a block's changes to the form that the chain stores. A forked chain adds tombstones for
/// the keys that hide a value of the upstream chain's state.
pub(crate) fn to_stored_diff(
    chain: &impl ChainView,
    diff: StateDiff,
    before: &impl StateReader,
) -> Result<StateDiff, StateReadError> {
    if chain.is_forked_chain() { to_fork_local_diff(diff, before) } else { Ok(diff) }
}

/// Calls `run` with the infallible account reader that the pool requires. Fails afterwards if any
/// read has failed.
pub(crate) fn with_account_reader<T>(
    state: &impl StateReader,
    run: impl FnOnce(&mut dyn FnMut(Address) -> Account) -> T,
) -> Result<T, StateReadError> {
    let mut failure = None;
    let value = run(&mut |address| {
        state.account(address).map(Option::unwrap_or_default).unwrap_or_else(|error| {
            failure.get_or_insert(error);
            Account::default()
        })
    });
    failure.map_or(Ok(value), Err)
}
