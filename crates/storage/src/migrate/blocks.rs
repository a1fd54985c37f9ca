//! Migrates the blocks in the tables of disk format 3 into segments.
//!
//! The rows have no checksums, so each block is verified against its header. One that fails is
//! sealed with a wrong checksum, and is then reported and repaired like any damaged block. The old
//! tables are cleared only after every block is in a verified segment.
//!
//! The blocks `sealed..table` of the [`StoredBlockRanges`] are those that remain. The previous
//! release converted them in the background and recorded its progress in the same way, so a
//! directory that it left half converted continues here.

use super::{MigrationProgress, explain_full_disk};
use crate::{
    StorageError,
    chain::{
        ChainDatabase,
        block_location_catalog::StoredBlockRanges,
        block_record::{self, EncodedBlockParts, StoredBlockPart},
        blocks::{put_block_parts, set_head},
    },
    datadir::disk_space,
    mdbx::env::{MdbxEnv, MdbxReadTx},
    tables::{
        BLOCK_HASHES, BLOCKS, BODIES, HEADERS, LOG_INDEX, RECEIPTS, TRANSACTIONS, TableDefinition,
    },
};
use alloy_consensus::{
    EMPTY_ROOT_HASH,
    proofs::{calculate_ommers_root, calculate_withdrawals_root},
};
use alloy_primitives::{Bytes, keccak256};
use blockraft_primitives::{
    SealedBlock,
    limits::{BLOCK_SEGMENT_TARGET_BYTES, STARTUP_FREE_DISK_BYTES_MIN},
    receipts_logs_bloom, receipts_root, transactions_root, without_blob_sidecar,
};

/// The block tables of the earlier disk format 3. The first three hold the blocks, in the order of
/// [`StoredBlockPart::STORED`]; the others are indices.
pub(super) const LEGACY_BLOCK_TABLES: [TableDefinition; 6] =
    [HEADERS, BODIES, RECEIPTS, BLOCK_HASHES, TRANSACTIONS, LOG_INDEX];
/// Maximum number of rows that one MDBX transaction deletes.
const DELETE_BATCH_ROW_COUNT: usize = 100_000;

/// Copies the genesis block and records the range of the blocks in the old tables, unless that is
/// already done. It changes no old row, so a release of format 3 can still use the directory.
pub(crate) fn register_legacy_blocks(chain: &ChainDatabase) -> Result<(), StorageError> {
    let Some((head, _)) = chain.read_meta()?.map(|meta| meta.head) else { return Ok(()) };
    let env = chain.env();
    let tx = env.begin_read()?;
    if StoredBlockRanges::read(&tx)?.end == head + 1
        || tx.get(HEADERS, &head.to_be_bytes())?.is_none()
    {
        return Ok(());
    }
    let mut headers = tx.cursor(HEADERS)?;
    let genesis = headers.first()?.and_then(|(key, _)| decode_block_number(&key)).unwrap_or(0);
    let first =
        headers.next()?.and_then(|(key, _)| decode_block_number(&key)).unwrap_or(genesis + 1);
    let values = read_unverified_block(&tx, genesis)?;
    let last = if head == genesis { values[0].clone() } else { read_legacy_header(&tx, head)? };
    drop(headers);
    drop(tx);
    let tx = env.begin_write()?;
    // The genesis block is compared with the genesis file at every start.
    put_block_parts(&tx, genesis, &values)?;
    tx.put(
        BLOCKS,
        &StoredBlockPart::IndexKeys.table_key(genesis),
        &StoredBlockPart::IndexKeys.with_checksum(genesis, Vec::new()),
    )?;
    StoredBlockRanges::update(&tx, |extent| {
        extent.set_first_block(first);
        extent.genesis = genesis;
        extent.table = head + 1;
    })?;
    set_head(&tx, head, &last)?;
    tx.commit()
}

/// Moves the blocks that [`register_legacy_blocks`] has recorded into segment files, one file at a
/// time, and then clears the old tables. No block but the genesis block may be read before this has
/// succeeded.
///
/// # Errors
/// [`StorageError::MigrationOutOfSpace`] if the disk is full. The next call continues after the
/// last segment.
pub(crate) fn convert_legacy_blocks(chain: &ChainDatabase) -> Result<(), StorageError> {
    let env = chain.env();
    let (extent, rows, bytes) = {
        let tx = env.begin_read()?;
        let mut rows = 0;
        let mut bytes = 0;
        for (index, table) in LEGACY_BLOCK_TABLES.into_iter().enumerate() {
            let size = tx.table_size(table)?;
            rows += size.entries;
            bytes += if index < StoredBlockPart::STORED.len() { size.bytes } else { 0 };
        }
        (StoredBlockRanges::read(&tx)?, rows, bytes)
    };
    if extent.sealed < extent.table {
        seal_legacy_blocks(chain, extent, bytes)
            .map_err(|error| explain_full_disk(error, bytes + STARTUP_FREE_DISK_BYTES_MIN))?;
    }
    if rows > 0 {
        clear_legacy_tables(env, rows)
            .map_err(|error| explain_full_disk(error, BLOCK_SEGMENT_TARGET_BYTES))?;
    }
    Ok(())
}

/// Moves the remaining blocks of disk format 3's tables, which take `bytes` in all, into segment
/// files.
fn seal_legacy_blocks(
    chain: &ChainDatabase,
    extent: StoredBlockRanges,
    bytes: u64,
) -> Result<(), StorageError> {
    let env = chain.env();
    let mut next = extent.sealed;
    let mut progress =
        MigrationProgress::start("blocks are converted", extent.table - extent.sealed);
    while next < extent.table {
        disk_space::require_free_space(
            env.path(),
            bytes.min(BLOCK_SEGMENT_TARGET_BYTES) + STARTUP_FREE_DISK_BYTES_MIN,
        )?;
        next = chain.blocks.seal_external_blocks(extent.table, |number| {
            read_legacy_block(&env.begin_read()?, number)
        })?;
        fail::fail_point!("blocks-migration-sealed");
        progress.report(next - extent.sealed);
    }
    Ok(())
}

/// Deletes the `total` rows of disk format 3's block tables, in transactions of bounded size.
fn clear_legacy_tables(env: &MdbxEnv, total: u64) -> Result<(), StorageError> {
    let mut progress = MigrationProgress::start("old rows deleted", total);
    let mut deleted = 0;
    for table in LEGACY_BLOCK_TABLES {
        while env.begin_read()?.cursor(table)?.first()?.is_some() {
            let tx = env.begin_write()?;
            let mut cursor = tx.cursor(table)?;
            for _ in 0..DELETE_BATCH_ROW_COUNT {
                if cursor.last()?.is_none() {
                    break;
                }
                cursor.delete_current()?;
                deleted += 1;
            }
            drop(cursor);
            tx.commit()?;
            fail::fail_point!("blocks-migration-rows-deleted");
            progress.report(deleted);
        }
    }
    Ok(())
}

/// Reads a header from the tables of disk format 3, and returns it as format 4 stores it. Its
/// checksum is valid only if the header matches its hash.
fn read_legacy_header(tx: &MdbxReadTx<'_>, number: u64) -> Result<Bytes, StorageError> {
    let row = tx.get(HEADERS, &number.to_be_bytes())?.unwrap_or_default();
    let is_intact = row.split_first_chunk::<32>().is_some_and(|(hash, rlp)| keccak256(rlp) == hash);
    let value = StoredBlockPart::Header.with_checksum(number, row.to_vec());
    Ok(if is_intact { value } else { invalidate_checksum(&value) })
}

/// Reads a block from the tables of disk format 3, and returns it as format 4 stores it. The
/// checksums are valid only if the block matches its header.
pub(super) fn read_legacy_block(
    tx: &MdbxReadTx<'_>,
    number: u64,
) -> Result<EncodedBlockParts, StorageError> {
    let [_, body, receipts] = read_unverified_block(tx, number)?;
    let mut values = [read_legacy_header(tx, number)?, body, receipts];
    let block = block_record::decode_block_parts(number, &values).ok().map(|(block, _)| block);
    let intact =
        [is_body_intact, are_receipts_intact].map(|check| block.as_ref().is_some_and(check));
    for (value, _) in values[1..].iter_mut().zip(intact).filter(|(_, is_intact)| !is_intact) {
        *value = invalidate_checksum(value);
    }
    if intact.contains(&false) {
        tracing::warn!(
            block = number,
            "found a damaged block during the migration; replace it with `blockraft db repair`"
        );
    }
    Ok(values)
}

fn read_unverified_block(
    tx: &MdbxReadTx<'_>,
    number: u64,
) -> Result<EncodedBlockParts, StorageError> {
    let [header, body, receipts] = StoredBlockPart::STORED.map(|part| {
        let row = tx.get(LEGACY_BLOCK_TABLES[part as usize], &number.to_be_bytes())?;
        Ok::<_, StorageError>(part.with_checksum(number, row.unwrap_or_default().to_vec()))
    });
    Ok([header?, body?, receipts?])
}

fn is_body_intact(block: &SealedBlock) -> bool {
    let transactions: Vec<_> = block.transactions.iter().map(without_blob_sidecar).collect();
    let withdrawals = block.withdrawals.as_ref().map_or(&[][..], |list| list);
    transactions_root(&transactions) == block.header.transactions_root
        && calculate_ommers_root(&block.ommers) == block.header.ommers_hash
        && calculate_withdrawals_root(withdrawals)
            == block.header.withdrawals_root.unwrap_or(EMPTY_ROOT_HASH)
}

fn are_receipts_intact(block: &SealedBlock) -> bool {
    let header = &block.header;
    let receipts = &block.receipts;
    // Before Byzantium the root covers intermediate state roots, which an import may have left out.
    let has_other_root = || {
        !header.difficulty.is_zero()
            && receipts_logs_bloom(receipts) == header.logs_bloom
            && receipts.last().map_or(0, |last| last.cumulative_gas_used) == header.gas_used
    };
    receipts.len() == block.transactions.len()
        && (receipts_root(&block.transactions, receipts) == header.receipts_root
            || has_other_root())
}

/// Invalidates a value's checksum. The damaged bytes are retained until another member replaces
/// them.
fn invalidate_checksum(value: &[u8]) -> Bytes {
    let mut value = value.to_vec();
    if let Some(last) = value.last_mut() {
        *last = !*last;
    }
    value.into()
}

fn decode_block_number(bytes: &[u8]) -> Option<u64> {
    bytes.first_chunk().copied().map(u64::from_be_bytes)
}
