//! A whole import as a pipeline: decoding, recovering senders, executing, hashing and writing run
//! at the same time.

use super::{
    ChainSource, FailedBlock, ImportError, ImportFailure, RawBlock, SourceError, Workers,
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

/// The progress of an import.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ImportProgress {
    /// Blocks of the file that this import found valid, on the best branch or beside it.
    pub imported: u64,
    /// Blocks of the file that were there already.
    pub known: u64,
    /// Gas of the imported ones.
    pub gas: u64,
    /// Transactions of the imported ones.
    pub transactions: u64,
}

impl ImportProgress {
    /// Returns the number of the file's blocks that have been processed.
    pub fn blocks(&self) -> u64 {
        self.imported + self.known
    }
}

/// The time that each stage of an import was busy. Stages run at the same time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ImportStages {
    /// Reading and decoding blocks, and comparing bodies with headers.
    pub decode: Duration,
    /// Recovering senders.
    pub recover: Duration,
    /// Executing blocks.
    pub execute: Duration,
    /// Computing state roots.
    pub hash: Duration,
    /// Writing to disk.
    pub write: Duration,
}

/// The result of an import.
#[derive(Debug)]
pub struct ImportSummary {
    /// The imported blocks.
    pub progress: ImportProgress,
    /// The busy time of each stage.
    pub stages: ImportStages,
    /// Number of the best branch's last block.
    pub number: u64,
    /// The hash of the head block.
    pub head: B256,
    /// The state root of the head block.
    pub root: B256,
    /// The failure that ended the import early, if any. The valid blocks before it are kept.
    pub failure: Option<ImportFailure>,
}

/// Blocks in the order of the file. One that does not decode is the last.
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
    let (failure, [decode, recover]) = thread::scope(|scope| {
        let (decoded, without_senders) = mpsc::sync_channel(0);
        let (recovered, batches) = mpsc::sync_channel(IMPORT_BATCH_QUEUE_LEN_MAX);
        let named = |name: &str| thread::Builder::new().name(name.to_owned());
        let reader = named("import-reader")
            .spawn_scoped(scope, move || read_ahead(source, spec, &decoded))
            .map_err(ImportError::Thread)?;
        let recoverer = named("import-senders")
            .spawn_scoped(scope, move || recover_ahead(spec, without_senders, &recovered))
            .map_err(ImportError::Thread)?;
        named("import-writer")
            .spawn_scoped(scope, || writes.run(store))
            .map_err(ImportError::Thread)?;
        // A stage ends when its receiver is gone.
        let failure = take(&mut chain, batches, &writes, &mut progress, report);
        writes.stop();
        let busy =
            [reader, recoverer].map(|stage| stage.join().unwrap_or_else(|p| resume_unwind(p)));
        Ok::<_, ImportError>((failure, busy))
    })?;
    let stages = ImportStages { decode, recover, write: writes.busy_time(), ..chain.stages() };
    let failure = match writes.result().map_err(ImportError::from).and_then(|()| chain.flush_trie())
    {
        Ok(()) => failure,
        Err(error) => Some(ImportFailure { block: FailedBlock::None, error }),
    };
    let head = chain.head();
    Ok(ImportSummary {
        progress,
        stages,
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
        let known = FailedBlock::Known { number, hash };
        let failed = |error| Some(ImportFailure { block: known, error });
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
    let mut last = None;
    let mut busy = Duration::ZERO;
    loop {
        let decoding = Stopwatch::start();
        let (raw, broken) = read_batch(&mut source);
        let batch = decode(spec, &raw, broken, &mut last);
        busy += decoding.elapsed();
        let ends = batch.last().is_none_or(Result::is_err);
        // The import may have ended at a block that it refused.
        if decoded.send(batch).is_err() || ends {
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

/// Decodes blocks on all cores. `last` is the number of the last block that was read.
fn decode(
    spec: &ChainSpec,
    raw: &[RawBlock],
    broken: Option<SourceError>,
    last: &mut Option<u64>,
) -> Batch {
    let decoded = raw.par_iter().map(|raw| PreparedBlock::decode(spec, &raw.bytes));
    let decoded: Vec<_> = decoded.collect();
    let mut blocks = Vec::with_capacity(decoded.len());
    for (raw, decoded) in raw.iter().zip(decoded) {
        match decoded {
            Ok(block) => {
                *last = Some(block.header.number);
                blocks.push(Ok(PreparedBlock { total_difficulty: raw.total_difficulty, ..block }));
            }
            Err(error) => {
                let block = match number_of_broken(&raw.bytes) {
                    Some(number) => FailedBlock::Known { number, hash: None },
                    None => FailedBlock::After { number: *last },
                };
                blocks.push(Err(ImportFailure { block, error }));
                return blocks;
            }
        }
    }
    let failure = broken.map(|error| ImportFailure {
        block: FailedBlock::After { number: *last },
        error: error.into(),
    });
    blocks.extend(failure.map(Err));
    blocks
}
