//! Compares the cost of storing a block in the tables with that of append-only files.

use super::{
    BenchThresholdReport, process_cpu_seconds,
    synthetic_chain::{SyntheticChainStore, numbered_address},
};
use crate::{performance_targets::NO_BOUNDS, stats::SampleSpread};
use alloy_consensus::{Eip658Value, Signed, TxEip1559, TxEnvelope, transaction::Recovered};
use alloy_primitives::{B256, Signature, TxKind, U256};
use blockraft_primitives::{
    Receipt, StateDiff, Transaction, encode_stored_receipts, encode_stored_transactions,
    limits::MDBX_MAP_BYTES_MAX,
};
use blockraft_storage::MdbxBenchmarkTables;
use rand::{Rng, SeedableRng, rngs::SmallRng};
use std::{
    fs::File,
    hint::black_box,
    io::{BufWriter, Write as _},
    os::unix::fs::FileExt as _,
    path::Path,
    sync::Arc,
};

const TRANSACTIONS_PER_BLOCK: usize = 100;
const BLOCKS_PER_BATCH: usize = 100;
const BATCH_COUNT: usize = 30;
/// Number of unmeasured batches at the start, during which files and memory are allocated.
const WARM_UP_BATCH_COUNT: usize = 3;
const RANDOM_READ_COUNT: usize = 20_000;

/// Encoded values, each keyed by its big-endian block number.
type RecordsByBlockNumber = Vec<([u8; 8], Vec<u8>)>;

/// Measures the total cost of persisting blocks, and compares MDBX tables with append-only files
/// for their bodies and receipts.
pub(super) fn measure_block_storage(
    dir: &Path,
    report: &mut BenchThresholdReport,
) -> anyhow::Result<()> {
    let dir = tempfile::tempdir_in(dir)?;
    let mut chain = SyntheticChainStore::new(&dir.path().join("store"))?;
    let tables = MdbxBenchmarkTables::open(&dir.path().join("tables"), MDBX_MAP_BYTES_MAX)?;
    let mut files = [
        AppendOnlyValueFile::new(&dir.path().join("bodies"))?,
        AppendOnlyValueFile::new(&dir.path().join("receipts"))?,
    ];
    let mut rng = SmallRng::seed_from_u64(9);
    let mut persist_us_per_tx = Vec::new();
    let mut ratios = Vec::new();
    let mut tables_min = f64::MAX;
    let mut files_min = f64::MAX;
    for batch in 0..BATCH_COUNT {
        let mut bodies = RecordsByBlockNumber::new();
        let mut receipts = RecordsByBlockNumber::new();
        for number in batch * BLOCKS_PER_BATCH..(batch + 1) * BLOCKS_PER_BATCH {
            let (transactions, results) = random_transfer_block(&mut rng);
            let key = (number as u64).to_be_bytes();
            bodies.push((key, encode_stored_transactions(&transactions)));
            receipts.push((key, encode_stored_receipts(&results)));
            chain.apply_block(StateDiff::default(), transactions, results);
        }
        let store = process_cpu_seconds(|| chain.store.persist().map(drop))?;
        let in_tables = process_cpu_seconds(|| tables.upsert(&bodies, &receipts))?;
        let in_files = process_cpu_seconds(|| {
            files[0].append(&bodies)?;
            files[1].append(&receipts)
        })?;
        if batch >= WARM_UP_BATCH_COUNT {
            persist_us_per_tx
                .push(store * 1e6 / (BLOCKS_PER_BATCH * TRANSACTIONS_PER_BLOCK) as f64);
            ratios.push(in_tables / in_files);
            tables_min = tables_min.min(in_tables);
            files_min = files_min.min(in_files);
        }
    }
    let SampleSpread { min, value, max } = SampleSpread::from_values(persist_us_per_tx);
    report.add(
        format!(
            "persistence CPU of a transaction with its receipt, blocks of {TRANSACTIONS_PER_BLOCK}"
        ),
        value,
        "us",
        format!(
            "{min:.2} to {max:.2} in {} batches of {BLOCKS_PER_BATCH} blocks",
            BATCH_COUNT - WARM_UP_BATCH_COUNT
        ),
        NO_BOUNDS,
    );
    let SampleSpread { min, value, max } = SampleSpread::from_values(ratios);
    let to_us_per_tx = 1e6 / (BLOCKS_PER_BATCH * TRANSACTIONS_PER_BLOCK) as f64;
    report.add(
        "writing bodies and receipts to MDBX tables against files that are appended to, synced",
        value,
        "x",
        format!(
            "{min:.2} to {max:.2}; {:.2} us against {:.2} us a transaction",
            tables_min * to_us_per_tx,
            files_min * to_us_per_tx
        ),
        NO_BOUNDS,
    );
    measure_body_reads(&tables, &files[0], report)
}

/// Compares reading the bodies of random blocks from an MDBX table and from a file, both in the
/// page cache.
fn measure_body_reads(
    tables: &MdbxBenchmarkTables,
    file: &AppendOnlyValueFile,
    report: &mut BenchThresholdReport,
) -> anyhow::Result<()> {
    let mut rng = SmallRng::seed_from_u64(10);
    let picks: Vec<u64> = (0..RANDOM_READ_COUNT)
        .map(|_| rng.random_range(0..(BATCH_COUNT * BLOCKS_PER_BATCH) as u64))
        .collect();
    let from_tables = process_cpu_seconds(|| {
        picks.iter().try_for_each(|n| {
            tables.read_account(&n.to_be_bytes()).map(|body| drop(black_box(body)))
        })
    })?;
    let from_file = process_cpu_seconds(|| {
        picks.iter().try_for_each(|n| file.read(*n).map(|body| drop(black_box(body))))
    })?;
    report.add(
        "reading the body of a random block from an MDBX table against a file",
        from_tables / from_file,
        "x",
        format!(
            "{:.2} us against {:.2} us",
            from_tables * 1e6 / RANDOM_READ_COUNT as f64,
            from_file * 1e6 / RANDOM_READ_COUNT as f64
        ),
        NO_BOUNDS,
    );
    Ok(())
}

/// Returns one block's random transfers, with unchecked signatures, and their receipts.
fn random_transfer_block(rng: &mut SmallRng) -> (Vec<Transaction>, Vec<Receipt>) {
    (0..TRANSACTIONS_PER_BLOCK)
        .map(|index| {
            let tx = TxEip1559 {
                chain_id: 1337,
                nonce: rng.random_range(0..1 << 20),
                gas_limit: 21_000,
                max_fee_per_gas: rng.random_range(0..1 << 40),
                max_priority_fee_per_gas: rng.random_range(0..1 << 30),
                to: TxKind::Call(numbered_address(rng.random_range(0..1 << 40))),
                value: U256::from(rng.random::<u64>()),
                ..TxEip1559::default()
            };
            let signature = Signature::new(rng.random(), rng.random(), rng.random());
            let hash = B256::from(rng.random::<[u8; 32]>());
            let signed = TxEnvelope::Eip1559(Signed::new_unchecked(tx, signature, hash));
            let sender = numbered_address(rng.random_range(0..1 << 40));
            let receipt = Receipt {
                status: Eip658Value::success(),
                cumulative_gas_used: 21_000 * (index as u64 + 1),
                logs: Vec::new(),
            };
            (Arc::new(Recovered::new_unchecked(signed, sender)), receipt)
        })
        .unzip()
}

/// A file of concatenated values and a file of their end offsets: the minimal custom layout.
struct AppendOnlyValueFile {
    values: File,
    end_offsets: File,
    values_len: u64,
}

impl AppendOnlyValueFile {
    fn new(path: &Path) -> std::io::Result<Self> {
        let create =
            |path: &Path| File::options().read(true).append(true).create_new(true).open(path);
        Ok(Self {
            values: create(path)?,
            end_offsets: create(&path.with_extension("ends"))?,
            values_len: 0,
        })
    }

    fn append(&mut self, records: &RecordsByBlockNumber) -> std::io::Result<()> {
        let mut values = BufWriter::new(&self.values);
        let mut ends = BufWriter::new(&self.end_offsets);
        for (_, value) in records {
            values.write_all(value)?;
            self.values_len += value.len() as u64;
            ends.write_all(&self.values_len.to_be_bytes())?;
        }
        values.flush()?;
        ends.flush()?;
        self.values.sync_data()?;
        self.end_offsets.sync_data()
    }

    fn read(&self, number: u64) -> std::io::Result<Vec<u8>> {
        let mut at = [0; 16];
        let (start, end) = match number.checked_sub(1) {
            None => {
                self.end_offsets.read_exact_at(&mut at[..8], 0)?;
                (0, read_u64_at(&at, 0))
            }
            Some(before) => {
                self.end_offsets.read_exact_at(&mut at, before * 8)?;
                (read_u64_at(&at, 0), read_u64_at(&at, 8))
            }
        };
        let mut value = vec![0; (end - start) as usize];
        self.values.read_exact_at(&mut value, start)?;
        Ok(value)
    }
}

fn read_u64_at(bytes: &[u8; 16], at: usize) -> u64 {
    u64::from_be_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}
