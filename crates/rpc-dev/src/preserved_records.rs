//! The records of a state file that the chain cannot reproduce, and that later saves repeat.
//!
//! A block from anvil gets another hash in the chain, and loses its call traces and its state. The
//! file keeps the original records, so that anvil still serves them from it.

use super::{
    state_dump_index::{BLOCK_CHANGES_KEY, IndexedStateDump},
    state_dump_source::{copy_range, new_spool, read_record},
};
use alloy_primitives::B256;
use blockraft_primitives::{AccountEdit, SealedBlock};
use blockraft_rpc::extension::RpcApi;
use serde_json::value::RawValue;
use std::{
    collections::BTreeMap,
    io::{self, Seek, Write},
    ops::Range,
};
use tempfile::SpooledTempFile;

/// A copy of a state file's records of the blocks that were loaded without their states.
#[derive(Debug)]
pub struct PreservedRecords {
    /// The JSON of the records. The file itself may be overwritten in place.
    json: SpooledTempFile,
    blocks: BTreeMap<u64, PreservedBlock>,
    /// The byte range of anvil's states of these blocks.
    historical_states: Option<Range<u64>>,
}

#[derive(Debug)]
struct PreservedBlock {
    /// The number and hash in the chain of the loaded block that this record depends on.
    loaded_as: (u64, B256),
    /// The byte range of the block's object, without its account changes and its closing brace.
    fields: Range<u64>,
    outcomes: Vec<Range<u64>>,
}

impl Default for PreservedRecords {
    fn default() -> Self {
        Self { json: new_spool(), blocks: BTreeMap::new(), historical_states: None }
    }
}

impl PreservedRecords {
    /// Copies the records of a state dump that the chain has just loaded. Blocking.
    pub(super) fn copy_from(api: &RpcApi, state: IndexedStateDump) -> io::Result<Self> {
        let IndexedStateDump { mut source, index } = state;
        let genesis = api.store.genesis().header.number;
        let development = api.store.development_state();
        let mut records = Self::default();
        for (&number, range) in index.block_ranges.range(genesis..) {
            // The saved genesis is the parent of the first loaded block.
            let loaded = number.max(genesis + 1);
            if development.loaded_blocks.containing(loaded).is_none() {
                continue;
            }
            let Some(header) = api.store.header(loaded).map_err(io::Error::other)? else { break };

            let mut fields: BTreeMap<String, Box<RawValue>> = read_record(&mut *source, range)?;
            fields.remove(BLOCK_CHANGES_KEY);
            let mut object = serde_json::to_vec(&fields)?;
            object.pop();
            let fields = records.append(|out| out.write_all(&object))?;

            let mut outcomes = Vec::new();
            for range in index.outcomes_of(number) {
                outcomes.push(records.append(|out| copy_range(&mut *source, range, out))?);
            }
            let block = PreservedBlock { loaded_as: (loaded, header.hash()), fields, outcomes };
            records.blocks.insert(number, block);
        }

        if let Some(range) = &index.historical_states {
            let copied = records.append(|out| copy_range(&mut *source, range, out))?;
            records.historical_states = Some(copied);
        }
        Ok(records)
    }

    /// Drops the records of the blocks that a reset or a revert has removed from the chain.
    pub(super) fn drop_unwound(&mut self, api: &RpcApi) -> io::Result<()> {
        while let Some(last) = self.blocks.last_entry() {
            let (number, hash) = last.get().loaded_as;
            let header = api.store.header(number).map_err(io::Error::other)?;
            if header.is_some_and(|header| header.hash() == hash) {
                return Ok(());
            }
            last.remove();
        }
        self.historical_states = None;
        Ok(())
    }

    /// Returns whether the records have this block.
    pub(super) fn contains(&self, block: &SealedBlock) -> bool {
        self.blocks.contains_key(&block.number())
    }

    /// Writes the record of a block that the records contain, with the block's account changes.
    pub(super) fn write_block(
        &mut self,
        block: &SealedBlock,
        changes: &[AccountEdit],
        out: &mut dyn Write,
    ) -> io::Result<()> {
        copy_range(&mut self.json, &self.blocks[&block.number()].fields, out)?;
        if !changes.is_empty() {
            write!(out, r#","{BLOCK_CHANGES_KEY}":"#)?;
            out.write_all(&serde_json::to_vec(changes)?)?;
        }
        out.write_all(b"}")
    }

    /// Writes the transaction outcomes of a block that the records contain, as items of a list.
    pub(super) fn write_outcomes(
        &mut self,
        block: &SealedBlock,
        separator: &mut &str,
        out: &mut dyn Write,
    ) -> io::Result<()> {
        for range in &self.blocks[&block.number()].outcomes {
            out.write_all(std::mem::replace(separator, ",").as_bytes())?;
            copy_range(&mut self.json, range, out)?;
        }
        Ok(())
    }

    /// Writes anvil's historical states as a further field of a state dump, if there are any.
    pub(super) fn write_historical_states(&mut self, out: &mut dyn Write) -> io::Result<()> {
        let Some(range) = &self.historical_states else { return Ok(()) };
        write!(out, r#","historical_states":"#)?;
        copy_range(&mut self.json, range, out)
    }

    /// Appends to the JSON, and returns the range of the new bytes.
    fn append(
        &mut self,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<Range<u64>> {
        let start = self.json.stream_position()?;
        write(&mut self.json)?;
        Ok(start..self.json.stream_position()?)
    }
}
