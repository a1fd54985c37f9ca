//! Blocks in the tables of disk format 3, from a data directory or a snapshot file of an earlier release.
//!
//! These blocks stay in place until they are sealed. They have no checksums, so each is verified against its header. Lookups by
//! hash use the old hash tables.

use super::{
    blocks::{put_values, set_head},
    catalog::Extent,
    record::{self, Part, Values},
};
use crate::{
    StorageError,
    mdbx::env::{Env, ReadTx, WriteTx},
    tables::{BLOCK_HASHES, BLOCKS, BODIES, HEADERS, LOG_INDEX, RECEIPTS, TRANSACTIONS, Table},
};
use alloy_consensus::{
    EMPTY_ROOT_HASH,
    proofs::{calculate_ommers_root, calculate_withdrawals_root},
};
use alloy_primitives::{B256, Bytes, keccak256};
use blockraft_primitives::{
    SealedBlock, bloom_of, receipts_root, transactions_root, without_sidecar,
};

/// The tables whose keys are block numbers, in the order of [`Part::STORED`].
pub(super) const BLOCK_TABLES: [Table; 3] = [HEADERS, BODIES, RECEIPTS];
/// Rows that one MDBX transaction deletes.
const CLEARED_AT_ONCE: usize = 100_000;

/// Records that the blocks up to `head` are in the format 3 tables, if they are and this is not yet recorded.
pub(super) fn adopt(env: &Env, head: u64) -> Result<(), StorageError> {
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
        (extent.genesis, extent.table) = (genesis, head + 1);
    })?;
    set_head(&tx, head, &last)?;
    tx.commit()
}

/// Returns a header as format 4 stores it. Its checksum is right only if it matches its hash.
pub(super) fn header(tx: &ReadTx<'_>, number: u64) -> Result<Bytes, StorageError> {
    let row = tx.get(HEADERS, &number.to_be_bytes())?.unwrap_or_default();
    let is_intact = row.split_first_chunk::<32>().is_some_and(|(hash, rlp)| keccak256(rlp) == hash);
    let value = Part::Header.with_checksum(number, row.to_vec());
    Ok(if is_intact { value } else { spoil(&value) })
}

/// Returns a block as format 4 stores it. The checksums are right only if it matches its header.
pub(super) fn values(tx: &ReadTx<'_>, number: u64) -> Result<Values, StorageError> {
    let [_, body, receipts] = unverified(tx, number)?;
    let mut values = [header(tx, number)?, body, receipts];
    let block = record::decode(number, &values).ok().map(|(block, _)| block);
    if !block.as_ref().is_some_and(is_body_intact) {
        values[1] = spoil(&values[1]);
    }
    if !block.as_ref().is_some_and(are_receipts_intact) {
        values[2] = spoil(&values[2]);
    }
    Ok(values)
}

/// Replaces the rows of a damaged block.
pub(super) fn put(tx: &WriteTx<'_>, number: u64, values: &Values) -> Result<(), StorageError> {
    for (part, value) in Part::STORED.into_iter().zip(values) {
        tx.put(BLOCK_TABLES[part as usize], &number.to_be_bytes(), part.verify(number, value)?)?;
    }
    Ok(())
}

/// Returns the number that the old table has for a block hash.
pub(super) fn number_of(tx: &ReadTx<'_>, hash: &B256) -> Result<Option<u64>, StorageError> {
    Ok(tx.get(BLOCK_HASHES, hash.as_slice())?.and_then(|row| number(&row)))
}

/// Returns the block that the old table has for a transaction hash.
pub(super) fn block_of_transaction(
    tx: &ReadTx<'_>,
    hash: &B256,
) -> Result<Option<u64>, StorageError> {
    Ok(tx.get(TRANSACTIONS, hash.as_slice())?.and_then(|row| number(&row)))
}

/// Deletes some rows of the old tables, all of whose blocks are sealed. Returns whether there were any.
pub(super) fn clear(env: &Env) -> Result<bool, StorageError> {
    for table in [TRANSACTIONS, LOG_INDEX, BLOCK_HASHES].into_iter().chain(BLOCK_TABLES) {
        if env.read()?.cursor(table)?.first()?.is_none() {
            continue;
        }
        let tx = env.write()?;
        {
            let mut cursor = tx.cursor(table)?;
            for _ in 0..CLEARED_AT_ONCE {
                if cursor.last()?.is_none() {
                    break;
                }
                cursor.delete_here()?;
            }
        }
        tx.commit()?;
        return Ok(true);
    }
    Ok(false)
}

fn unverified(tx: &ReadTx<'_>, number: u64) -> Result<Values, StorageError> {
    let [header, body, receipts] = Part::STORED.map(|part| {
        let row = tx.get(BLOCK_TABLES[part as usize], &number.to_be_bytes())?;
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
    let (header, receipts) = (&block.header, &block.receipts);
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

/// Makes a value's checksum wrong. The damaged bytes are kept until another member replaces them.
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        BlockScrub, BlockSearch, LogQuery, Order, Sealing,
        chain::{blocks::Blocks, body::encode_body, search::Wanted},
        tables::CHAIN_TABLES,
    };
    use alloy_consensus::{
        Header, Sealable, SignableTransaction, TxEip1559, TxEnvelope, transaction::Recovered,
    };
    use alloy_primitives::{Address, Log, Signature};
    use blockraft_primitives::{Receipt, encode_receipts};
    use signet_libmdbx::SyncMode;
    use std::sync::Arc;

    /// Writes six blocks as format 3 did. Each has a transaction, and a log of the address that repeats its number.
    fn old_chain(env: &Env) -> Vec<SealedBlock> {
        let (tx, mut blocks) = (env.write().unwrap(), Vec::<SealedBlock>::new());
        for number in 0..6 {
            let unsigned = TxEip1559 { nonce: number, ..Default::default() };
            let signed: TxEnvelope = unsigned.into_signed(Signature::test_signature()).into();
            let transactions = vec![Arc::new(Recovered::new_unchecked(signed, Address::ZERO))];
            let log = Log { address: Address::repeat_byte(number as u8), ..Default::default() };
            let receipts = vec![Receipt { logs: vec![log], ..Default::default() }];
            let header = Header {
                number,
                parent_hash: blocks.last().map(SealedBlock::hash).unwrap_or_default(),
                transactions_root: transactions_root(&transactions),
                receipts_root: receipts_root(&transactions, &receipts),
                logs_bloom: bloom_of(&receipts),
                ..Default::default()
            };
            let (rlp, header) = (alloy_rlp::encode(&header), header.seal_slow());
            let block =
                SealedBlock { header, transactions, receipts, ommers: vec![], withdrawals: None };
            let key = number.to_be_bytes();
            tx.put(HEADERS, &key, &[&block.hash()[..], &rlp].concat()).unwrap();
            tx.put(BODIES, &key, &encode_body(&block)).unwrap();
            tx.put(RECEIPTS, &key, &encode_receipts(&block.receipts)).unwrap();
            tx.put(BLOCK_HASHES, &block.hash()[..], &key).unwrap();
            let location = [&key[..], &[0; 4]].concat();
            tx.put(TRANSACTIONS, &block.transactions[0].tx_hash()[..], &location).unwrap();
            blocks.push(block);
        }
        tx.commit().unwrap();
        blocks
    }

    fn open_env(dir: &tempfile::TempDir) -> Arc<Env> {
        Arc::new(Env::open(dir.path(), CHAIN_TABLES, SyncMode::SafeNoSync, 1 << 30).unwrap())
    }

    #[test]
    fn old_blocks_are_found_after_every_step_of_their_migration() {
        let dir = tempfile::tempdir().unwrap();
        let env = open_env(&dir);
        let chain = old_chain(&env);
        loop {
            let blocks = Arc::new(Blocks::open(env.clone(), Some(5)).unwrap());
            for (number, block) in (1..).zip(&chain[1..]) {
                assert_eq!(*blocks.block(number).unwrap().unwrap(), *block);
                assert_eq!(blocks.number_of(&block.hash()).unwrap(), Some(number));
                let location = blocks.transaction(block.transactions[0].tx_hash()).unwrap();
                assert_eq!(location.map(|at| at.block), Some(number));
                let addresses = vec![Address::repeat_byte(number as u8)];
                let wanted = LogQuery { addresses, ..Default::default() };
                let (wanted, order) = (Wanted::Logs(&wanted), Order::Ascending);
                let found = BlockSearch::new(blocks.clone(), wanted, 0..6, order, [].into());
                assert_eq!(found.map(Result::unwrap).collect::<Vec<_>>(), [number]);
            }
            if !blocks.maintain(Sealing::Full, 0).unwrap() {
                break;
            }
        }
        let tx = env.read().unwrap();
        assert!(CHAIN_TABLES[..6].iter().all(|table| tx.table_size(*table).unwrap().entries == 0));
    }

    #[test]
    fn an_old_row_that_does_not_match_its_header_is_damage_before_and_after_sealing() {
        for table in BLOCK_TABLES {
            let dir = tempfile::tempdir().unwrap();
            let env = open_env(&dir);
            old_chain(&env);
            let tx = env.write().unwrap();
            let mut row = tx.get(table, &3u64.to_be_bytes()).unwrap().unwrap().to_vec();
            let at = row.len() - 5;
            row[at] ^= 1;
            tx.put(table, &3u64.to_be_bytes(), &row).unwrap();
            tx.commit().unwrap();
            let blocks = Blocks::open(env, Some(5)).unwrap();
            for _ in 0..2 {
                assert!(blocks.block(3).is_err(), "{}", table.name);
                let (mut at, mut damage) = (BlockScrub::default(), Vec::new());
                while blocks.scrub(&mut at, &mut damage).unwrap() {}
                assert_eq!(damage.iter().map(|d| d.block).collect::<Vec<_>>(), [Some(3)]);
                while blocks.maintain(Sealing::Full, 0).unwrap() {}
            }
        }
    }
}
