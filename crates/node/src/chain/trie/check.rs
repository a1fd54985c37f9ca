//! Scrubbing of one partition on disk: computing its root from the flat state alone, and repairing
//! its trie table. Both stream on one thread, in little memory.

use super::{
    head::HeadTrie,
    source::{RecordWriter, StoredSource},
};
use crate::error::NodeError;
use blockraft_primitives::StateError;
use blockraft_storage::{TrieWrite, TrieWriteKind};
use blockraft_trie::{BuiltSubtrie, MemoryBudget, SubtrieRoot};

impl HeadTrie {
    /// Computes the root of a partition from the flat state after a block that is on disk.
    pub(crate) fn flat_root(&self, prefix: u8, number: u64) -> Result<SubtrieRoot, NodeError> {
        let source = StoredSource::flat(&self.store.trie().with_read_ahead(), number);
        let load = || BuiltSubtrie::load(prefix, &source, &MemoryBudget::new(0), None);
        let built = self.on_scrub_thread(load)?;
        Ok(built.map_err(|error| source.explain(error))?.root())
    }

    /// Runs `work` on the scrub's single thread, which confines the trie's parallel code to one
    /// core. Nested calls run in place.
    pub(crate) fn on_scrub_thread<T: Send>(
        &self,
        work: impl FnOnce() -> T + Send,
    ) -> Result<T, NodeError> {
        Ok(self.scrub_pool.get("scrub", 1)?.install(work))
    }

    /// Rebuilds a partition's records from the flat state, unless they are intact. Returns whether
    /// it did.
    pub(crate) fn repair_table(&self, prefix: u8) -> Result<bool, NodeError> {
        let trie_store = self.store.trie();
        let table = trie_store.lock();
        if trie_store.is_intact(prefix)? {
            return Ok(false);
        }
        // No written flush is newer than this block, so the head trie's stubs will find their
        // records again.
        let number = self.store.persisted_head();
        let hash = self.store.header(number)?.ok_or(StateError::UnknownBlock(number))?.hash();
        let source = StoredSource::flat(&trie_store, number);
        let writer = RecordWriter::new(&table);
        let load = || source.load_and_write(prefix, hash, &MemoryBudget::new(0), &writer);
        self.on_scrub_thread(load)??;
        writer.finish()?;
        Ok(true)
    }

    /// Removes the marker of a partition whose flat state is damaged: the next start reads all of
    /// it, and so finds the damage.
    pub(crate) fn distrust(&self, prefix: u8) -> Result<(), NodeError> {
        let trie_store = self.store.trie();
        let prefix = vec![prefix >> 4, prefix & 0x0f];
        let table = trie_store.lock();
        let records = vec![(prefix.clone(), None)];
        table.write(&[TrieWrite { prefix, records, kind: TrieWriteKind::Partial }])?;
        Ok(table.sync()?)
    }
}
