//! Writing a chain as a file of concatenated block RLP.

use super::{
    BlockImportError,
    chain_file_settings::{encode_settings_record, settings_omitted_from_export},
};
use blockraft_primitives::StateReadError;
use blockraft_storage::Store;
use std::{io::Write, ops::RangeInclusive};

/// An error while exporting a chain.
#[derive(Debug, thiserror::Error)]
pub enum ChainExportError {
    /// The requested range is descending, or reaches beyond the head.
    #[error("cannot export blocks {from} to {to}: choose an ascending range within 0 to {head}")]
    InvalidRange {
        /// The first block requested.
        from: u64,
        /// The last block requested.
        to: u64,
        /// The chain's head.
        head: u64,
    },
    /// Some of the requested blocks were pruned.
    #[error(
        "the blocks before {first} are not kept in this directory: export the remaining blocks with `--from {first}`, or \
         use a member that has all blocks"
    )]
    Pruned {
        /// The first retained block after the genesis block.
        first: u64,
    },
    /// The chain cannot be read.
    #[error(transparent)]
    Chain(#[from] BlockImportError),
    /// The file cannot be written.
    #[error("cannot write the exported blocks: {0}")]
    Write(#[from] std::io::Error),
}

/// The result of exporting blocks to a chain file.
#[derive(Debug)]
pub struct ChainExportSummary {
    /// The size of the written file, in bytes.
    pub file_size_bytes: u64,
    /// The settings that an import of the file does not restore.
    pub omitted_settings: Vec<String>,
}

/// Validates and returns the range of blocks to export. The end defaults to the head.
///
/// # Errors
/// [`ChainExportError::InvalidRange`] or [`ChainExportError::Pruned`] when the chain does not have
/// them all.
pub fn resolve_export_range(
    store: &Store,
    from: u64,
    to: Option<u64>,
) -> Result<RangeInclusive<u64>, ChainExportError> {
    let head = store.head().number;
    let to = to.unwrap_or(head);
    // A chain that begins at a later block has none before it.
    let first = store.genesis().header.number;
    let from = if from < first { first + 1 } else { from };
    if from > to || to > head {
        return Err(ChainExportError::InvalidRange { from, to, head });
    }
    let first_retained = store.first_available_block().map_err(BlockImportError::from)?;
    if from < first_retained && to > first {
        return Err(ChainExportError::Pruned { first: first_retained });
    }
    Ok(from..=to)
}

/// Writes the blocks in order, holding one in memory at a time and calling `report` for each.
/// The settings come first if the blocks cannot be validated without them.
pub fn export_chain(
    store: &Store,
    blocks: RangeInclusive<u64>,
    out: &mut impl Write,
    report: &mut dyn FnMut(),
) -> Result<ChainExportSummary, ChainExportError> {
    let record = encode_settings_record(store, &blocks)?.unwrap_or_default();
    out.write_all(&record)?;
    let mut file_size_bytes = record.len() as u64;
    for number in blocks {
        let block = store.block(number).map_err(BlockImportError::from)?;
        let block =
            block.ok_or(StateReadError::UnknownBlock(number)).map_err(BlockImportError::from)?;
        let block = block.to_rlp();
        out.write_all(&block)?;
        file_size_bytes += block.len() as u64;
        report();
    }
    out.flush()?;
    let omitted_settings = settings_omitted_from_export(store, !record.is_empty());
    Ok(ChainExportSummary { file_size_bytes, omitted_settings })
}
