//! Finds the keys of a run in bulk. The run takes unknown values for zero and notes their keys; these are fetched together, and
//! the run begins again. Only a run without a guess counts.

use crate::{Base, Key};
use alloy_primitives::{Address, B256, Bytes, U256};
use blockraft_primitives::{Account, StateError, StateReader, limits::FORK_TRIAL_KEY_COUNT_MAX};
use parking_lot::Mutex;
use std::{collections::BTreeSet, sync::Arc};

/// A base that never waits.
#[derive(Debug)]
pub struct Trial {
    base: Base,
    missing: Mutex<BTreeSet<Key>>,
}

impl Trial {
    /// Begins a run on a base.
    pub fn new(base: &Base) -> Arc<Self> {
        Arc::new(Self { base: base.clone(), missing: Mutex::default() })
    }

    /// Returns whether a value was guessed so far.
    pub fn has_guessed(&self) -> bool {
        !self.missing.lock().is_empty()
    }

    /// Returns the keys whose values were guessed. Unless there are none, the result of the run is void.
    pub fn take_missing(&self) -> BTreeSet<Key> {
        std::mem::take(&mut self.missing.lock())
    }

    /// Repeats `run` until it has made no guess, and blocks the thread for the fetches in between.
    pub fn repeat<T>(base: &Base, mut run: impl FnMut(Arc<Self>) -> T) -> Result<T, StateError> {
        loop {
            let trial = Self::new(base);
            let result = run(trial.clone());
            match trial.take_missing() {
                missing if missing.is_empty() => return Ok(result),
                missing => base.fetch_blocking(missing)?,
            }
        }
    }

    /// Returns the known value or the guess. A run that guesses without end is stopped by an error, as void as its result.
    fn or_guess<T: Default>(&self, key: Key, known: Option<T>) -> Result<T, StateError> {
        if let Some(value) = known {
            return Ok(value);
        }
        let mut missing = self.missing.lock();
        if missing.len() >= FORK_TRIAL_KEY_COUNT_MAX {
            return Err(StateError::Remote(
                "the run begins again when its keys are fetched".to_owned(),
            ));
        }
        missing.insert(key);
        Ok(T::default())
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
