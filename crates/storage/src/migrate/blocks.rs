//! Migrates the blocks in the tables of disk format 3 into segments.
//!
//! The rows have no checksums, so each block is verified against its header. One that fails is
//! sealed with a wrong checksum, and is then reported and repaired like any damaged block. The old
//! tables are cleared only after every block is in a verified segment.
//!
//! The blocks `sealed..table` of the [`Extent`] are those that remain. The previous release
//! converted them in the background and recorded its progress in the same way, so a directory that
//! it left half converted continues here.

use super::{Progress, explain_full_disk};
use crate::{
    StorageError,
    chain::{
        Chain,
        blocks::{put_values, set_head},
        catalog::Extent,
        record::{self, Part, Values},
    },
    datadir::disk,
    mdbx::env::{Env, ReadTx},
    tables::{BLOCK_HASHES, BLOCKS, BODIES, HEADERS, LOG_INDEX, RECEIPTS, TRANSACTIONS, Table},
};
use alloy_consensus::{
    EMPTY_ROOT_HASH,
    proofs::{calculate_ommers_root, calculate_withdrawals_root},
};
use alloy_primitives::{Bytes, keccak256};
use blockraft_primitives::{
    SealedBlock, bloom_of,
    limits::{SEGMENT_BYTES, START_DISK_BYTES_MIN},
    receipts_root, transactions_root, without_sidecar,
};

/// The tables of format 3. The first three hold the blocks, in the order of [`Part::STORED`]; the
/// others are indices.
pub(super) const TABLES: [Table; 6] =
    [HEADERS, BODIES, RECEIPTS, BLOCK_HASHES, TRANSACTIONS, LOG_INDEX];
/// Maximum number of rows that one MDBX transaction deletes.
const CLEARED_AT_ONCE: usize = 100_000;

/// Copies the genesis block and records the range of the blocks in the old tables, unless that is
/// already done. It changes no old row, so a release of format 3 can still use the directory.
pub(crate) fn adopt(chain: &Chain) -> Result<(), StorageError> {
    let Some((head, _)) = chain.meta()?.map(|meta| meta.head) else { return Ok(()) };
    let env = chain.env();
    let tx = env.read()?;
    if Extent::read(&tx)?.end == head + 1 || tx.get(HEADERS, &head.to_be_bytes())?.is_none() {
        return Ok(());
    }
    let mut headers = tx.cursor(HEADERS)?;
    let genesis = headers.first()?.and_then(|(key, _)| number(&key)).unwrap_or(0);
    let first = headers.next()?.and_then(|(key, _)| number(&key)).unwrap_or(genesis + 1);
    let values = unverified(&tx, genesis)?;
    let last = if head == genesis { values[0].clone() } else { header(&tx, head)? };
    drop(headers);
    drop(tx);
    let tx = env.write()?;
    // The genesis block is compared with the genesis file at every start.
    put_values(&tx, genesis, &values)?;
    tx.put(BLOCKS, &Part::Keys.key(genesis), &Part::Keys.with_checksum(genesis, Vec::new()))?;
    Extent::update(&tx, |extent| {
        extent.begin_at(first);
        extent.genesis = genesis;
        extent.table = head + 1;
    })?;
    set_head(&tx, head, &last)?;
    tx.commit()
}

/// Seals the blocks that [`adopt`] has recorded, one segment at a time, and then clears the old
/// tables. No block but the genesis block may be read before this has succeeded.
///
/// # Errors
/// [`StorageError::MigrationNoRoom`] if the disk is full. The next call continues after the last
/// segment.
pub(crate) fn convert(chain: &Chain) -> Result<(), StorageError> {
    let env = chain.env();
    let (extent, rows, bytes) = {
        let tx = env.read()?;
        let mut rows = 0;
        let mut bytes = 0;
        for (index, table) in TABLES.into_iter().enumerate() {
            let size = tx.table_size(table)?;
            rows += size.entries;
            bytes += if index < Part::STORED.len() { size.bytes } else { 0 };
        }
        (Extent::read(&tx)?, rows, bytes)
    };
    if extent.sealed < extent.table {
        seal(chain, extent, bytes)
            .map_err(|error| explain_full_disk(error, bytes + START_DISK_BYTES_MIN))?;
    }
    if rows > 0 {
        clear(env, rows).map_err(|error| explain_full_disk(error, SEGMENT_BYTES))?;
    }
    Ok(())
}

/// Seals the remaining blocks of the old tables, which take `bytes` in all.
fn seal(chain: &Chain, extent: Extent, bytes: u64) -> Result<(), StorageError> {
    let env = chain.env();
    let mut next = extent.sealed;
    let mut progress = Progress::start("blocks are converted", extent.table - extent.sealed);
    while next < extent.table {
        disk::require(env.path(), bytes.min(SEGMENT_BYTES) + START_DISK_BYTES_MIN)?;
        next = chain.blocks.seal_from(extent.table, |number| values(&env.read()?, number))?;
        fail::fail_point!("blocks-migration-sealed");
        progress.report(next - extent.sealed);
    }
    Ok(())
}

/// Deletes the `total` rows of the old tables, in transactions of bounded size.
fn clear(env: &Env, total: u64) -> Result<(), StorageError> {
    let mut progress = Progress::start("old rows deleted", total);
    let mut deleted = 0;
    for table in TABLES {
        while env.read()?.cursor(table)?.first()?.is_some() {
            let tx = env.write()?;
            let mut cursor = tx.cursor(table)?;
            for _ in 0..CLEARED_AT_ONCE {
                if cursor.last()?.is_none() {
                    break;
                }
                cursor.delete_here()?;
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

/// Returns a header as format 4 stores it. Its checksum is valid only if the header matches its
/// hash.
fn header(tx: &ReadTx<'_>, number: u64) -> Result<Bytes, StorageError> {
    let row = tx.get(HEADERS, &number.to_be_bytes())?.unwrap_or_default();
    let is_intact = row.split_first_chunk::<32>().is_some_and(|(hash, rlp)| keccak256(rlp) == hash);
    let value = Part::Header.with_checksum(number, row.to_vec());
    Ok(if is_intact { value } else { spoil(&value) })
}

/// Returns a block as format 4 stores it. The checksums are valid only if the block matches its
/// header.
pub(super) fn values(tx: &ReadTx<'_>, number: u64) -> Result<Values, StorageError> {
    let [_, body, receipts] = unverified(tx, number)?;
    let mut values = [header(tx, number)?, body, receipts];
    let block = record::decode(number, &values).ok().map(|(block, _)| block);
    let intact =
        [is_body_intact, are_receipts_intact].map(|check| block.as_ref().is_some_and(check));
    for (value, _) in values[1..].iter_mut().zip(intact).filter(|(_, is_intact)| !is_intact) {
        *value = spoil(value);
    }
    if intact.contains(&false) {
        tracing::warn!(
            block = number,
            "found a damaged block during the migration; replace it with `blockraft db repair`"
        );
    }
    Ok(values)
}

fn unverified(tx: &ReadTx<'_>, number: u64) -> Result<Values, StorageError> {
    let [header, body, receipts] = Part::STORED.map(|part| {
        let row = tx.get(TABLES[part as usize], &number.to_be_bytes())?;
        Ok::<_, StorageError>(part.with_checksum(number, row.unwrap_or_default().to_vec()))
    });
    Ok([header?, body?, receipts?])
}

fn is_body_intact(block: &SealedBlock) -> bool {
    let transactions: Vec<_> = block.transactions.iter().map(without_sidecar).collect();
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
            && bloom_of(receipts) == header.logs_bloom
            && receipts.last().map_or(0, |last| last.cumulative_gas_used) == header.gas_used
    };
    receipts.len() == block.transactions.len()
        && (receipts_root(&block.transactions, receipts) == header.receipts_root
            || has_other_root())
}

/// Invalidates a value's checksum. The damaged bytes are retained until another member replaces
/// them.
fn spoil(value: &[u8]) -> Bytes {
    let mut value = value.to_vec();
    if let Some(last) = value.last_mut() {
        *last = !*last;
    }
    value.into()
}

fn number(bytes: &[u8]) -> Option<u64> {
    bytes.first_chunk().copied().map(u64::from_be_bytes)
}
