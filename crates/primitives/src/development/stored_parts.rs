//! Large values of a development chain's state that leave memory once the database has them: the
//! edits of blocks and snapshots, and the pools of snapshots.
//!
//! Where a value is held never affects an outcome, so each member decides that for itself.

use super::state_edits::DevChainStateEdits;
use crate::{StateReadError, Transaction, decode_state_diff, decode_stored_transactions};
use alloy_primitives::{B256, Bytes};
use serde::{Deserialize, Serialize};
use std::{
    fmt::{Debug, Display},
    sync::{Arc, PoisonError, RwLock},
};

/// The place that has the parts which the record of a development chain's state names.
pub trait DevelopmentPartSource: Debug + Send + Sync {
    /// Returns the part whose bytes have this hash.
    fn read_part(&self, hash: &B256) -> Result<Bytes, StateReadError>;

    /// Returns the part that holds staged accounts. Their load has chosen its id.
    fn read_staged_accounts(&self, id: &B256) -> Result<Bytes, StateReadError>;

    /// Returns the result of [`StoredAccountEdits::decode`], which it may have cached.
    fn read_edits(
        &self,
        stored: &StoredAccountEdits,
    ) -> Result<Arc<DevChainStateEdits>, StateReadError>;
}

/// The edits on top of one block, as the record names them.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StoredAccountEdits {
    /// The hashes of the layers that are parts, lowest first.
    pub(super) parts: Vec<B256>,
    /// The encoded diff on top of those layers.
    pub(super) rest: Option<Bytes>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_loaded_accounts: bool,
}

impl StoredAccountEdits {
    /// Reads and decodes the layers.
    pub fn decode(
        &self,
        source: &dyn DevelopmentPartSource,
    ) -> Result<DevChainStateEdits, StateReadError> {
        let parts = self.parts.iter().map(|hash| source.read_part(hash));
        let mut edits: Option<DevChainStateEdits> = None;
        for layer in parts.chain(self.rest.clone().map(Ok)) {
            let diff = decode_state_diff(&layer?).map_err(corrupt_part_error)?;
            edits = Some(DevChainStateEdits::stacked_on(edits.map(Arc::new), diff));
        }

        let mut edits = edits.ok_or_else(|| corrupt_part_error("edits have no layer"))?;
        edits.has_loaded_accounts = self.has_loaded_accounts;
        Ok(edits)
    }
}

/// The edits on top of one block.
pub(super) type EditsHandle = Evictable<DevChainStateEdits, StoredAccountEdits>;
/// The pool of a snapshot, which is stored as one part.
pub(super) type PoolHandle = Evictable<Vec<Transaction>, B256>;

/// An immutable value that is in memory, or is read by its stored name. Clones share it, so an
/// eviction frees the memory for all states that have the value.
#[derive(Debug)]
pub(super) struct Evictable<Value, Name>(Arc<RwLock<ValueLocation<Value, Name>>>);

/// The place of an [`Evictable`]'s value.
#[derive(Debug)]
pub(super) enum ValueLocation<Value, Name> {
    Memory(Arc<Value>),
    Stored(Name, Arc<dyn DevelopmentPartSource>),
}

impl<Value, Name: Clone> Evictable<Value, Name> {
    pub(super) fn in_memory(value: Arc<Value>) -> Self {
        Self(Arc::new(RwLock::new(ValueLocation::Memory(value))))
    }

    pub(super) fn stored(name: Name, source: Arc<dyn DevelopmentPartSource>) -> Self {
        Self(Arc::new(RwLock::new(ValueLocation::Stored(name, source))))
    }

    pub(super) fn location(&self) -> ValueLocation<Value, Name> {
        match &*self.0.read().unwrap_or_else(PoisonError::into_inner) {
            ValueLocation::Memory(value) => ValueLocation::Memory(value.clone()),
            ValueLocation::Stored(name, source) => {
                ValueLocation::Stored(name.clone(), source.clone())
            }
        }
    }

    /// Drops the value from memory. `source` must have it under `name`.
    pub(super) fn evict(&self, name: Name, source: Arc<dyn DevelopmentPartSource>) {
        let mut location = self.0.write().unwrap_or_else(PoisonError::into_inner);
        *location = ValueLocation::Stored(name, source);
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl<Value, Name> Clone for Evictable<Value, Name> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl EditsHandle {
    pub(super) fn load(&self) -> Result<Arc<DevChainStateEdits>, StateReadError> {
        match self.location() {
            ValueLocation::Memory(edits) => Ok(edits),
            ValueLocation::Stored(stored, source) => source.read_edits(&stored),
        }
    }

    /// Returns whether the edits hold accounts of a saved state, without reading them.
    pub(super) fn has_loaded_accounts(&self) -> bool {
        match self.location() {
            ValueLocation::Memory(edits) => edits.has_loaded_accounts,
            ValueLocation::Stored(stored, _) => stored.has_loaded_accounts,
        }
    }
}

impl PoolHandle {
    pub(super) fn load(&self) -> Result<Vec<Transaction>, StateReadError> {
        match self.location() {
            ValueLocation::Memory(transactions) => Ok(Arc::unwrap_or_clone(transactions)),
            ValueLocation::Stored(hash, source) => {
                decode_stored_transactions(&mut source.read_part(&hash)?.as_ref())
                    .map_err(corrupt_part_error)
            }
        }
    }

    /// Returns whether the pool has no transaction. An empty pool is never a part.
    pub(super) fn is_empty(&self) -> bool {
        matches!(self.location(), ValueLocation::Memory(transactions) if transactions.is_empty())
    }
}

impl PartialEq for EditsHandle {
    fn eq(&self, other: &Self) -> bool {
        self.is_same(other) || matches!((self.load(), other.load()), (Ok(a), Ok(b)) if a == b)
    }
}

impl PartialEq for PoolHandle {
    fn eq(&self, other: &Self) -> bool {
        self.is_same(other) || matches!((self.load(), other.load()), (Ok(a), Ok(b)) if a == b)
    }
}

pub(super) fn corrupt_part_error(problem: impl Display) -> StateReadError {
    StateReadError::Corrupt { location: "development".to_owned(), problem: problem.to_string() }
}
