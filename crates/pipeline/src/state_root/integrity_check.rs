//! Scrubbing of one partition on disk: computing its root from the flat state alone, and repairing
//! its trie table. Both stream on one thread, in little memory.

use super::{
    database_node_source::{StoredTrieSource, TrieReadHook, TrieRecordWriter},
    head_trie::HeadStateTrie,
};
use crate::error::ChainError;
use blockraft_primitives::StateReadError;
use blockraft_storage::{TrieTableWrite, TrieWriteKind};
use blockraft_trie::{BuiltSubtrie, SubtrieRoot, TrieMemoryBudget};

impl HeadStateTrie {
    /// Computes the root of a partition from the flat state after a block that is on disk. It
    /// calls `before_read` at least every thousand leaves, outside any MDBX transaction, and fails
    /// with its error.
    pub fn partition_root_from_flat_state(
        &self,
        prefix: u8,
        number: u64,
        before_read: TrieReadHook,
    ) -> Result<SubtrieRoot, ChainError> {
        let mut source =
            StoredTrieSource::flat_state_only(&self.store.trie_store().with_read_ahead(), number);
        source.before_read = Some(before_read);
        let load = || BuiltSubtrie::load(prefix, &source, &TrieMemoryBudget::new(0), None);
        let built = self.on_scrub_thread(load)?;
        Ok(built.map_err(|error| source.to_chain_error(error))?.root())
    }

    /// Runs `work` on the single thread of the scrub (the background state check), which confines
    /// the trie's parallel code to one core. Nested calls run in place.
    pub fn on_scrub_thread<T: Send>(
        &self,
        work: impl FnOnce() -> T + Send,
    ) -> Result<T, ChainError> {
        Ok(self.scrub_pool.get_or_start("scrub", 1)?.install(work))
    }

    /// Rebuilds a partition's stored trie records from the flat state, unless they are intact.
    /// Returns whether it did.
    pub fn repair_partition_records(&self, prefix: u8) -> Result<bool, ChainError> {
        let trie_store = self.store.trie_store();
        let table = trie_store.lock();
        if trie_store.is_partition_intact(prefix)? {
            return Ok(false);
        }
        // No written flush is newer than this block, so the head trie's stubs will find their
        // records again.
        let number = self.store.persisted_head_number();
        let hash = self.store.header(number)?.ok_or(StateReadError::UnknownBlock(number))?.hash();
        let source = StoredTrieSource::flat_state_only(&trie_store, number);
        let writer = TrieRecordWriter::new(&table);
        let load = || {
            source.load_partition_and_write_records(
                prefix,
                hash,
                &TrieMemoryBudget::new(0),
                &writer,
            )
        };
        self.on_scrub_thread(load)??;
        writer.finish()?;
        Ok(true)
    }

    /// Removes the marker (which names the block of the stored trie records) of a partition whose
    /// flat state is damaged: the next start reads all of it, and so finds the damage.
    pub fn invalidate_partition_marker(&self, prefix: u8) -> Result<(), ChainError> {
        let trie_store = self.store.trie_store();
        let prefix = vec![prefix >> 4, prefix & 0x0f];
        let table = trie_store.lock();
        let records = vec![(prefix.clone(), None)];
        table.write(&[TrieTableWrite { prefix, records, kind: TrieWriteKind::Partial }])?;
        Ok(table.sync()?)
    }
}
