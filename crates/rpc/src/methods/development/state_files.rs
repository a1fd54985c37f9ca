//! Saving and loading for the program's own state files, which have no limit of size or time.

use super::{dump, load, state_index::IndexedState};
use crate::context::api::Api;
use futures::future::BoxFuture;
use std::{
    fmt,
    io::{self, Write},
    sync::Arc,
};

/// A handle that saves and loads the state of a development chain in anvil's format.
#[derive(Clone)]
pub struct SavedStates(Arc<Api>);

impl SavedStates {
    pub(crate) fn new(api: Arc<Api>) -> Self {
        Self(api)
    }

    /// Returns a number that changes whenever the state does.
    pub fn version(&self) -> u64 {
        self.0.store.applied().position.map_or(0, |position| position.index)
    }

    /// Writes the state's JSON, one block at a time. Fails if blocks are unwound meanwhile.
    /// Blocking.
    pub fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        dump::write(&self.0, out)
    }

    /// Loads a saved state into the chain. Returns whether the chain now has all of its history.
    pub fn load(&self, state: IndexedState) -> BoxFuture<'_, io::Result<bool>> {
        Box::pin(async { load::apply(&self.0, state).await.map_err(io::Error::other) })
    }
}

impl fmt::Debug for SavedStates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SavedStates").finish_non_exhaustive()
    }
}
