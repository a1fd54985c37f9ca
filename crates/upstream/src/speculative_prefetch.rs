//! Speculative execution that discovers which keys a run reads, so that they can be fetched in
//! bulk.
//!
//! A run substitutes zero for unknown values and records their keys. These are fetched together,
//! and the run is repeated. Only the result of a run without guesses is valid.
//!
//! A wrong guess can lead a run through thousands of keys that the real run never reads, so guesses
//! are limited. A key is *confirmed* when a run reads it before its first guess. The calls for
//! unconfirmed keys never exceed [`INITIAL_GUESS_CREDIT`] plus [`GUESS_CREDIT_PER_CONFIRMED_CALL`]
//! times the calls for confirmed ones.

use crate::{ForkBackend, UpstreamStateKey};
use alloy_primitives::{Address, B256, Bytes, U256, map::U256Set};
use blockraft_primitives::{
    Account, StateReadError, StateReader, limits::FORK_PREFETCH_KEY_COUNT_MAX,
};
use parking_lot::Mutex;
use std::{collections::BTreeSet, sync::Arc};

/// The number of upstream calls per transaction that may be spent on speculatively fetched state
/// keys, before any has proved to be needed.
const INITIAL_GUESS_CREDIT: usize = 24;
/// The number of further speculative upstream calls that are allowed for each call whose state key
/// proved to be needed.
const GUESS_CREDIT_PER_CONFIRMED_CALL: usize = 2;
/// The part of the speculative fetch budget, in upstream calls per transaction, that one trial
/// execution may always spend. It keeps one wrong loop from using all of it.
const GUESS_ALLOWANCE_PER_RUN: usize = 8;
/// The further upstream calls that a trial execution may spend for each speculative call that it
/// has proved to be needed.
const GUESS_ALLOWANCE_PER_CONFIRMED_CALL: usize = 4;

/// A non-blocking reader of a fork's base state, which guesses values that are not fetched yet and
/// records their keys. One trial serves all runs of a request.
#[derive(Debug)]
pub struct SpeculativeForkStateReader {
    backend: ForkBackend,
    guesses: Mutex<SpeculativeFetchBudget>,
}

/// The unfetched state keys whose values trial executions have guessed, and the remaining budget of
/// upstream calls for further guesses.
#[derive(Debug)]
struct SpeculativeFetchBudget {
    /// The unfetched state keys whose values this trial execution has guessed, in the order of
    /// their reads.
    missing_keys: Vec<UpstreamStateKey>,
    /// The keys of `missing_keys`, for lookup.
    guessed: BTreeSet<UpstreamStateKey>,
    /// The state keys whose values earlier trial executions have guessed, and that have not proved
    /// to be needed yet.
    unconfirmed: BTreeSet<UpstreamStateKey>,
    credit: usize,
    /// The number of speculative upstream calls that this trial execution may still cause.
    run_allowance: usize,
    tx_count: usize,
}

impl SpeculativeFetchBudget {
    fn new(tx_count: usize) -> Self {
        Self {
            missing_keys: Vec::new(),
            guessed: BTreeSet::new(),
            unconfirmed: BTreeSet::new(),
            credit: INITIAL_GUESS_CREDIT * tx_count,
            run_allowance: GUESS_ALLOWANCE_PER_RUN * tx_count,
            tx_count,
        }
    }

    /// Records that a trial execution read a value which was already fetched from the upstream.
    fn record_known_read(&mut self, key: &UpstreamStateKey, cost: impl FnOnce() -> usize) {
        if self.missing_keys.is_empty() && self.unconfirmed.remove(key) {
            let cost = cost();
            self.credit += (1 + GUESS_CREDIT_PER_CONFIRMED_CALL) * cost;
            self.run_allowance += GUESS_ALLOWANCE_PER_CONFIRMED_CALL * cost;
        }
    }

    /// Records that a trial execution read a value which is not fetched yet, and returns whether
    /// the run may continue. The first guess of a run is always allowed.
    fn try_guess(&mut self, key: UpstreamStateKey, cost: usize) -> bool {
        if self.guessed.contains(&key) {
            return true;
        }
        let is_affordable = cost <= self.credit.min(self.run_allowance)
            && self.missing_keys.len() < FORK_PREFETCH_KEY_COUNT_MAX;
        if !is_affordable && !self.missing_keys.is_empty() {
            return false;
        }
        self.credit = self.credit.saturating_sub(cost);
        self.run_allowance = self.run_allowance.saturating_sub(cost);
        self.missing_keys.push(key);
        self.guessed.insert(key)
    }

    fn end_run(&mut self) -> Vec<UpstreamStateKey> {
        self.unconfirmed.append(&mut self.guessed);
        self.run_allowance = GUESS_ALLOWANCE_PER_RUN * self.tx_count;
        std::mem::take(&mut self.missing_keys)
    }
}

impl SpeculativeForkStateReader {
    /// Creates the reader for the trial executions of one call or transaction, which discover the
    /// upstream state that it reads.
    pub fn new(backend: &ForkBackend) -> Arc<Self> {
        Self::for_block(backend, 1)
    }

    /// Creates the reader for the trial executions of a block, which discover the upstream state
    /// that it reads. Each of its transactions adds to the guesses that are allowed.
    pub fn for_block(backend: &ForkBackend, transactions: usize) -> Arc<Self> {
        Arc::new(Self {
            backend: backend.clone(),
            guesses: Mutex::new(SpeculativeFetchBudget::new(transactions.max(1))),
        })
    }

    /// Returns the hash of the block whose state this trial reads.
    pub fn fork_block_hash(&self) -> B256 {
        self.backend.origin().hash
    }

    /// Returns whether this trial execution has used a placeholder for a value that is not fetched
    /// from the upstream yet.
    pub fn has_unfetched_reads(&self) -> bool {
        !self.guesses.lock().missing_keys.is_empty()
    }

    /// Ends a run and returns the keys whose values it guessed, for
    /// [`ForkBackend::fetch_speculated_keys`]. The run's result is valid only if there are none.
    pub fn take_missing_keys(&self) -> Vec<UpstreamStateKey> {
        self.guesses.lock().end_run()
    }

    /// Repeats `run` until all upstream state that it reads has been fetched, and blocks the thread
    /// for the fetches in between.
    pub fn repeat_until_fetched<T>(
        self: Arc<Self>,
        mut run: impl FnMut(Arc<Self>) -> T,
    ) -> Result<T, StateReadError> {
        loop {
            let result = run(self.clone());
            match self.take_missing_keys() {
                missing if missing.is_empty() => return Ok(result),
                missing => self.backend.fetch_blocking(&missing)?,
            }
        }
    }

    /// Returns the fetched upstream value, or the default value as a guess. A run that has
    /// exhausted its guesses is aborted with an error, which is discarded with its result.
    fn known_or_guess<T: Default>(
        &self,
        key: UpstreamStateKey,
        known: Option<T>,
    ) -> Result<T, StateReadError> {
        let mut guesses = self.guesses.lock();
        match known {
            Some(value) => {
                guesses.record_known_read(&key, || self.backend.calls_to_fetch(&key));
                Ok(value)
            }
            None if guesses.try_guess(key, self.backend.calls_to_fetch(&key)) => Ok(T::default()),
            None => Err(StateReadError::Remote(
                "the state is not fetched yet; execution will be retried once it is".to_owned(),
            )),
        }
    }
}

impl StateReader for SpeculativeForkStateReader {
    fn account(&self, address: Address) -> Result<Option<Account>, StateReadError> {
        let known = self.backend.values().account(address)?;
        self.known_or_guess(UpstreamStateKey::Account(address), known)
    }

    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateReadError> {
        let known = self.backend.values().slot(address, slot)?;
        self.known_or_guess(UpstreamStateKey::Slot(address, slot), known)
    }

    fn has_storage_except(
        &self,
        address: Address,
        cleared: &U256Set,
    ) -> Result<bool, StateReadError> {
        self.backend.has_storage_except(address, cleared)
    }

    fn code(&self, code_hash: B256) -> Result<Bytes, StateReadError> {
        self.backend.code(code_hash)
    }

    fn block_hash(&self, number: u64) -> Result<B256, StateReadError> {
        if number > self.backend.origin().number {
            return Ok(B256::ZERO);
        }
        let known = self.backend.values().block_hash(number)?;
        self.known_or_guess(UpstreamStateKey::BlockHash(number), known)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a program until it guesses nothing, and returns the numbers of fetches and of fetched
    /// keys. `next` gets a slot and whether its value is known, and returns the next slot that is
    /// read.
    fn cost_of(next: impl Fn(u64, bool) -> Option<u64>) -> (usize, usize) {
        let mut guesses = SpeculativeFetchBudget::new(1);
        let mut known = BTreeSet::new();
        for fetches in 0.. {
            let mut slot = Some(0);
            while let Some(at) = slot {
                let key = UpstreamStateKey::Slot(Address::ZERO, U256::from(at));
                if known.contains(&key) {
                    guesses.record_known_read(&key, || 1);
                } else if !guesses.try_guess(key, 1) {
                    break;
                }
                slot = next(at, known.contains(&key));
            }
            match guesses.end_run() {
                missing if missing.is_empty() => return (fetches, known.len()),
                missing => known.extend(missing),
            }
        }
        unreachable!("the loop has no end")
    }

    #[test]
    fn independent_state_keys_are_fetched_in_few_round_trips() {
        for (count, fetches_max) in [(8, 1), (200, 4), (5_000, 7)] {
            let (fetches, keys) = cost_of(|slot, _| Some(slot + 1).filter(|next| *next < count));
            assert!(fetches <= fetches_max && keys as u64 == count, "{count}: {fetches}");
        }
    }

    #[test]
    fn speculative_upstream_state_fetches_are_bounded_by_a_multiple_of_the_actual_reads() {
        // Each of the real reads starts an endless walk while its value is unknown.
        for count in [1, 2, 10, 500] {
            let (_, keys) = cost_of(|slot, is_known| {
                if is_known && slot < count {
                    Some(slot + 1).filter(|next| *next < count)
                } else {
                    Some(slot + count)
                }
            });
            assert!(keys <= 3 * count as usize + INITIAL_GUESS_CREDIT, "{count}: {keys}");
        }
    }
}
