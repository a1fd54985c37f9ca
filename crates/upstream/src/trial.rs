//! Speculative execution that discovers which keys a run reads, so that they can be fetched in
//! bulk.
//!
//! A run substitutes zero for unknown values and records their keys. These are fetched together,
//! and the run is repeated. Only the result of a run without guesses is valid.
//!
//! A wrong guess can lead a run through thousands of keys that the real run never reads, so guesses
//! are limited. A key is *confirmed* when a run reads it before its first guess. The calls for
//! unconfirmed keys never exceed [`INITIAL_CREDIT`] plus [`CREDIT_PER_CONFIRMED_CALL`] times the
//! calls for confirmed ones.

use crate::{Base, Key};
use alloy_primitives::{Address, B256, Bytes, U256};
use blockraft_primitives::{Account, StateError, StateReader, limits::FORK_TRIAL_KEY_COUNT_MAX};
use parking_lot::Mutex;
use std::{collections::BTreeSet, sync::Arc};

/// The number of upstream calls per transaction that may be spent on guessed keys before any is
/// confirmed.
const INITIAL_CREDIT: usize = 24;
/// The number of further calls for guessed keys that each call for a confirmed key allows.
const CREDIT_PER_CONFIRMED_CALL: usize = 2;
/// The part of the credit, in calls per transaction, that one run may always spend. It keeps one
/// wrong loop from using all of it.
const RUN_ALLOWANCE: usize = 8;
/// The further calls that a run may spend for each call that it has confirmed.
const RUN_GROWTH: usize = 4;

/// A non-blocking reader of a fork's base state, which guesses values that are not fetched yet and
/// records their keys. One trial serves all runs of a request.
#[derive(Debug)]
pub struct Trial {
    base: Base,
    guesses: Mutex<Guesses>,
}

/// The keys that trial runs have guessed, and the remaining budget of upstream calls for further
/// guesses.
#[derive(Debug)]
struct Guesses {
    /// The keys that this run has guessed, in the order of their reads.
    missing: Vec<Key>,
    /// The keys of `missing`, for lookup.
    guessed: BTreeSet<Key>,
    /// The keys that earlier runs have guessed and no run has confirmed.
    unconfirmed: BTreeSet<Key>,
    credit: usize,
    /// The calls that this run may still spend.
    allowance: usize,
    transactions: usize,
}

impl Guesses {
    fn new(transactions: usize) -> Self {
        Self {
            missing: Vec::new(),
            guessed: BTreeSet::new(),
            unconfirmed: BTreeSet::new(),
            credit: INITIAL_CREDIT * transactions,
            allowance: RUN_ALLOWANCE * transactions,
            transactions,
        }
    }

    /// Records the read of a known value.
    fn confirm(&mut self, key: &Key, cost: impl FnOnce() -> usize) {
        if self.missing.is_empty() && self.unconfirmed.remove(key) {
            let cost = cost();
            self.credit += (1 + CREDIT_PER_CONFIRMED_CALL) * cost;
            self.allowance += RUN_GROWTH * cost;
        }
    }

    /// Records the read of an unknown value, and returns whether the run may continue. The first
    /// guess of a run is always allowed.
    fn guess(&mut self, key: Key, cost: usize) -> bool {
        if self.guessed.contains(&key) {
            return true;
        }
        let is_affordable = cost <= self.credit.min(self.allowance)
            && self.missing.len() < FORK_TRIAL_KEY_COUNT_MAX;
        if !is_affordable && !self.missing.is_empty() {
            return false;
        }
        self.credit = self.credit.saturating_sub(cost);
        self.allowance = self.allowance.saturating_sub(cost);
        self.missing.push(key);
        self.guessed.insert(key)
    }

    fn end_run(&mut self) -> Vec<Key> {
        self.unconfirmed.append(&mut self.guessed);
        self.allowance = RUN_ALLOWANCE * self.transactions;
        std::mem::take(&mut self.missing)
    }
}

impl Trial {
    /// Creates the reader for the trial runs of one call or transaction.
    pub fn new(backend: &Base) -> Arc<Self> {
        Self::of_block(backend, 1)
    }

    /// Creates the reader for the trial runs of a block. Each of its transactions adds to the
    /// guesses that are allowed.
    pub fn of_block(backend: &Base, transactions: usize) -> Arc<Self> {
        Arc::new(Self {
            base: backend.clone(),
            guesses: Mutex::new(Guesses::new(transactions.max(1))),
        })
    }

    /// Returns the hash of the block whose state this trial reads.
    pub fn forked_hash(&self) -> B256 {
        self.base.origin().hash
    }

    /// Returns whether this run has guessed a value.
    pub fn has_guessed(&self) -> bool {
        !self.guesses.lock().missing.is_empty()
    }

    /// Ends a run and returns the keys whose values it guessed, for [`Base::fetch_guessed`]. The
    /// run's result is valid only if there are none.
    pub fn take_missing(&self) -> Vec<Key> {
        self.guesses.lock().end_run()
    }

    /// Repeats `run` until it has made no guess, and blocks the thread for the fetches in between.
    pub fn repeat<T>(
        self: Arc<Self>,
        mut run: impl FnMut(Arc<Self>) -> T,
    ) -> Result<T, StateError> {
        loop {
            let result = run(self.clone());
            match self.take_missing() {
                missing if missing.is_empty() => return Ok(result),
                missing => self.base.fetch_blocking(&missing)?,
            }
        }
    }

    /// Returns the known value, or a guess. A run that has exhausted its guesses is aborted with an
    /// error, which is discarded with its result.
    fn or_guess<T: Default>(&self, key: Key, known: Option<T>) -> Result<T, StateError> {
        let mut guesses = self.guesses.lock();
        match known {
            Some(value) => {
                guesses.confirm(&key, || self.base.cost(&key));
                Ok(value)
            }
            None if guesses.guess(key, self.base.cost(&key)) => Ok(T::default()),
            None => {
                Err(StateError::Remote("the run is repeated when its keys are fetched".to_owned()))
            }
        }
    }
}

impl StateReader for Trial {
    fn account(&self, address: Address) -> Result<Option<Account>, StateError> {
        let known = self.base.values().account(address)?;
        self.or_guess(Key::Account(address), known)
    }

    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateError> {
        let known = self.base.values().slot(address, slot)?;
        self.or_guess(Key::Slot(address, slot), known)
    }

    fn has_storage(&self, address: Address) -> Result<bool, StateError> {
        self.base.has_storage(address)
    }

    fn code(&self, code_hash: B256) -> Result<Bytes, StateError> {
        self.base.code(code_hash)
    }

    fn block_hash(&self, number: u64) -> Result<B256, StateError> {
        if number > self.base.origin().number {
            return Ok(B256::ZERO);
        }
        let known = self.base.values().block_hash(number)?;
        self.or_guess(Key::BlockHash(number), known)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a program until it guesses nothing, and returns the numbers of fetches and of fetched
    /// keys. `next` gets a slot and whether its value is known, and returns the next slot that is
    /// read.
    fn cost_of(next: impl Fn(u64, bool) -> Option<u64>) -> (usize, usize) {
        let mut guesses = Guesses::new(1);
        let mut known = BTreeSet::new();
        for fetches in 0.. {
            let mut slot = Some(0);
            while let Some(at) = slot {
                let key = Key::Slot(Address::ZERO, U256::from(at));
                if known.contains(&key) {
                    guesses.confirm(&key, || 1);
                } else if !guesses.guess(key, 1) {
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
            assert!(keys <= 3 * count as usize + INITIAL_CREDIT, "{count}: {keys}");
        }
    }
}
