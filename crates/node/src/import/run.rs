//! A whole import as a pipeline: decoding, recovering senders, executing, hashing and writing run
//! at the same time.

use super::{
    ChainSource, FailedBlock, ImportError, ImportFailure, ImportStages, RawBlock, SourceError,
    Workers,
    durable::{ImportResult, StoredChain},
    prepare::{PreparedBlock, number_of_broken},
    write_behind::WriteBehind,
};
use crate::clock::Stopwatch;
use alloy_primitives::B256;
use blockraft_primitives::{
    ChainSpec, ClusterGenesis,
    limits::{IMPORT_BATCH_BLOCK_COUNT_MAX, IMPORT_BATCH_BYTES, IMPORT_BATCH_QUEUE_LEN_MAX},
};
use blockraft_storage::Store;
use blockraft_validation::check_quorum_block;
use rayon::prelude::*;
use std::{
    io::Read,
    panic::resume_unwind,
    sync::mpsc::{self, Receiver, SyncSender},
    thread,
    time::Duration,
};

/// The progress of importing a chain file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ImportProgress {
    /// The number of blocks that this import found valid, on the best branch or a side branch.
    pub imported: u64,
    /// The number of the file's blocks that the chain already had.
    pub known: u64,
    /// The total gas used by the imported blocks.
    pub gas: u64,
    /// The number of transactions in the imported blocks.
    pub transactions: u64,
}

impl ImportProgress {
    /// Returns the number of the file's blocks that have been processed.
    pub fn blocks(&self) -> u64 {
        self.imported + self.known
    }
}

/// The result of importing a chain file.
#[derive(Debug)]
pub struct ImportSummary {
    /// The final counts of blocks, gas and transactions.
    pub progress: ImportProgress,
    /// The busy time of each stage.
    pub stages: ImportStages,
    /// The number of the head block.
    pub number: u64,
    /// The hash of the head block.
    pub head: B256,
    /// The state root of the head block.
    pub root: B256,
    /// The failure that ended the import early, if any. The valid blocks before it are kept.
    pub failure: Option<ImportFailure>,
}

/// Decoded blocks in file order. A block that does not decode ends the batch.
type Batch = Vec<Result<PreparedBlock, ImportFailure>>;

/// Imports the blocks of a chain file into an open data directory, and writes them to disk.
/// `genesis` is the one that the caller expects the directory to have. `report` is called after
/// every block. Runs on the current rayon pool.
///
/// # Errors
/// Fails if the directory cannot accept blocks, in which case nothing was imported.
pub fn import_chain<R: Read + Send>(
    store: &Store,
    genesis: &ClusterGenesis,
    workers: Workers,
    trie_memory_bytes: Option<usize>,
    mut source: ChainSource<R>,
    report: &mut dyn FnMut(&ImportProgress),
) -> Result<ImportSummary, ImportError> {
    let mut chain = StoredChain::open(store.clone(), genesis, workers, trie_memory_bytes)?;
    if let Some(record) = source.settings()? {
        chain.adopt_settings(record)?;
    }
    let spec = &chain.rules().spec().clone();
    let writes = WriteBehind::default();
    let mut progress = ImportProgress::default();
    let (failure, [decode, recover_senders]) = thread::scope(|scope| {
        let (decoded, without_senders) = mpsc::sync_channel(0);
        let (recovered, batches) = mpsc::sync_channel(IMPORT_BATCH_QUEUE_LEN_MAX);
        let thread_builder = |name: &str| thread::Builder::new().name(name.to_owned());
        let reader = thread_builder("import-reader")
            .spawn_scoped(scope, move || read_ahead(source, spec, &decoded))
            .map_err(ImportError::Thread)?;
        let recoverer = thread_builder("import-senders")
            .spawn_scoped(scope, move || recover_ahead(spec, without_senders, &recovered))
            .map_err(ImportError::Thread)?;
        thread_builder("import-writer")
            .spawn_scoped(scope, || writes.run(store))
            .map_err(ImportError::Thread)?;
        // A stage ends when its receiver is gone.
        let failure = take(&mut chain, batches, &writes, &mut progress, report);
        writes.stop();
        let busy = [reader, recoverer]
            .map(|stage| stage.join().unwrap_or_else(|payload| resume_unwind(payload)));
        Ok::<_, ImportError>((failure, busy))
    })?;
    let stage_times = ImportStages {
        decode,
        recover: recover_senders,
        write: writes.busy_time(),
        ..chain.stages()
    };
    let failure = match writes.result().map_err(ImportError::from).and_then(|()| chain.flush_trie())
    {
        Ok(()) => failure,
        Err(error) => Some(ImportFailure { block: FailedBlock::None, error }),
    };
    let head = chain.head();
    Ok(ImportSummary {
        progress,
        stages: stage_times,
        number: head.number,
        head: head.hash(),
        root: head.state_root,
        failure,
    })
}

/// Imports blocks until the input ends or one is rejected.
fn take(
    chain: &mut StoredChain,
    batches: Receiver<Batch>,
    writes: &WriteBehind,
    progress: &mut ImportProgress,
    report: &mut dyn FnMut(&ImportProgress),
) -> Option<ImportFailure> {
    let mut blocks = batches.into_iter().flatten().peekable();
    while let Some(block) = blocks.next() {
        let block = match block {
            Ok(block) => block,
            Err(failure) => return Some(failure),
        };
        let number = block.header.number;
        let hash = Some(block.header.hash());
        let location = FailedBlock::Known { number, hash };
        let failed = |error| Some(ImportFailure { block: location, error });
        if let Err(error) = check_quorum_block(chain.rules().spec(), &block.block) {
            return failed(error.into());
        }
        let next = blocks.peek_mut().and_then(|next| next.as_mut().ok());
        match chain.import_prepared(block, next) {
            Ok(ImportResult::Known) => progress.known += 1,
            Ok(ImportResult::Imported { gas_used, transactions }) => {
                progress.imported += 1;
                progress.gas += gas_used;
                progress.transactions += transactions as u64;
                if let Err(error) = writes.applied(chain.store()) {
                    return failed(error.into());
                }
            }
            Err(error) => return failed(error),
        }
        report(progress);
    }
    None
}

/// Reads the file and decodes its blocks, batch by batch. Returns the time that it was busy.
fn read_ahead<R: Read>(
    mut source: ChainSource<R>,
    spec: &ChainSpec,
    decoded: &SyncSender<Batch>,
) -> Duration {
    let mut last_number = None;
    let mut busy = Duration::ZERO;
    loop {
        let decoding = Stopwatch::start();
        let (raw, read_error) = read_batch(&mut source);
        let batch = decode(spec, &raw, read_error, &mut last_number);
        busy += decoding.elapsed();
        let is_last_batch = batch.last().is_none_or(Result::is_err);
        // The import may have ended at a block that it rejected.
        if decoded.send(batch).is_err() || is_last_batch {
            return busy;
        }
    }
}

/// Recovers the senders of each batch. Returns the time that it was busy.
fn recover_ahead(
    spec: &ChainSpec,
    decoded: Receiver<Batch>,
    recovered: &SyncSender<Batch>,
) -> Duration {
    let mut busy = Duration::ZERO;
    for mut batch in decoded {
        let recovering = Stopwatch::start();
        batch
            .par_iter_mut()
            .filter_map(|block| block.as_mut().ok())
            .for_each(|block| block.recover(spec));
        busy += recovering.elapsed();
        if recovered.send(batch).is_err() {
            break;
        }
    }
    busy
}

fn read_batch<R: Read>(source: &mut ChainSource<R>) -> (Vec<RawBlock>, Option<SourceError>) {
    let mut raw = Vec::new();
    let mut bytes = 0;
    while raw.len() < IMPORT_BATCH_BLOCK_COUNT_MAX && bytes < IMPORT_BATCH_BYTES {
        match source.next_block() {
            Some(Ok(block)) => {
                bytes += block.bytes.len();
                raw.push(block);
            }
            Some(Err(error)) => return (raw, Some(error)),
            None => break,
        }
    }
    (raw, None)
}

/// Decodes blocks on all cores. `last_number` is the number of the last block that was read.
fn decode(
    spec: &ChainSpec,
    raw: &[RawBlock],
    read_error: Option<SourceError>,
    last_number: &mut Option<u64>,
) -> Batch {
    let decoded = raw.par_iter().map(|raw| PreparedBlock::decode(spec, &raw.bytes));
    let decoded: Vec<_> = decoded.collect();
    let mut blocks = Vec::with_capacity(decoded.len());
    for (raw, decoded) in raw.iter().zip(decoded) {
        match decoded {
            Ok(block) => {
                *last_number = Some(block.header.number);
                blocks.push(Ok(PreparedBlock { total_difficulty: raw.total_difficulty, ..block }));
            }
            Err(error) => {
                let block = match number_of_broken(&raw.bytes) {
                    Some(number) => FailedBlock::Known { number, hash: None },
                    None => FailedBlock::After { number: *last_number },
                };
                blocks.push(Err(ImportFailure { block, error }));
                return blocks;
            }
        }
    }
    let failure = read_error.map(|error| ImportFailure {
        block: FailedBlock::After { number: *last_number },
        error: error.into(),
    });
    blocks.extend(failure.map(Err));
    blocks
}
