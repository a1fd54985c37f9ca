//! A whole import: reading ahead, executing, and writing behind, each on threads of its own.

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

impl ImportStages {
    pub(super) fn and(self, other: Self) -> Self {
        Self {
            decode: self.decode + other.decode,
            recover: self.recover + other.recover,
            execute: self.execute + other.execute,
            hash: self.hash + other.hash,
            write: self.write + other.write,
        }
    }
}

impl ImportProgress {
    /// Blocks of the file that are done with.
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
    /// Its hash.
    pub head: B256,
    /// Its state root.
    pub root: B256,
    /// Why it ended before the end of the file, if it did. What was valid is kept.
    pub failure: Option<ImportFailure>,
}

/// Blocks in the order of the file, up to the first that does not decode.
struct Batch {
    blocks: Vec<PreparedBlock>,
    failure: Option<ImportFailure>,
}

/// Imports the blocks of a chain file into an open data directory, and writes them to disk. `genesis` is the
/// file that the caller names; `report` is told after every block. Runs on the current rayon pool.
///
/// # Errors
/// The directory cannot take blocks; nothing was imported then.
pub fn import_chain<R: Read + Send>(
    store: &Store,
    genesis: &ClusterGenesis,
    workers: Workers,
    source: ChainSource<R>,
    report: &mut dyn FnMut(&ImportProgress),
) -> Result<ImportSummary, ImportError> {
    let mut chain = StoredChain::open(store.clone(), genesis, workers)?;
    let spec = chain.rules().spec().clone();
    let writes = WriteBehind::default();
    let mut progress = ImportProgress::default();
    let (failure, ahead) = thread::scope(|scope| {
        let (sender, batches) = mpsc::sync_channel(IMPORT_BATCH_QUEUE_LEN_MAX);
        let named = |name: &str| thread::Builder::new().name(name.to_owned());
        let reader = named("import-reader")
            .spawn_scoped(scope, move || read_ahead(source, &spec, &sender))
            .map_err(ImportError::Thread)?;
        named("import-writer")
            .spawn_scoped(scope, || writes.run(store))
            .map_err(ImportError::Thread)?;
        let failure = take(&mut chain, &batches, &writes, &mut progress, report);
        // The reader ends when its receiver is gone.
        drop(batches);
        writes.stop();
        let ahead = reader.join().unwrap_or_else(|panic| resume_unwind(panic));
        Ok::<_, ImportError>((failure, ahead))
    })?;
    let stages = ImportStages { write: writes.busy_time(), ..ahead.and(chain.stages()) };
    let failure = match writes.result() {
        Ok(()) => failure,
        Err(error) => Some(ImportFailure { block: FailedBlock::None, error: error.into() }),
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

/// Takes blocks until there are no more or one is refused.
fn take(
    chain: &mut StoredChain,
    batches: &Receiver<Batch>,
    writes: &WriteBehind,
    progress: &mut ImportProgress,
    report: &mut dyn FnMut(&ImportProgress),
) -> Option<ImportFailure> {
    for batch in batches {
        for block in batch.blocks {
            let (number, hash) = (block.header.number, Some(block.header.hash()));
            let known = FailedBlock::Known { number, hash };
            let failed = |error| Some(ImportFailure { block: known, error });
            match chain.import_prepared(block) {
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
        if batch.failure.is_some() {
            return batch.failure;
        }
    }
    None
}

/// Reads the file and prepares its blocks, batch by batch. Returns the busy time of its stages.
fn read_ahead<R: Read>(
    mut source: ChainSource<R>,
    spec: &ChainSpec,
    batches: &SyncSender<Batch>,
) -> ImportStages {
    let (mut last, mut stages) = (None, ImportStages::default());
    loop {
        let decoding = Stopwatch::start();
        let (raw, broken) = read_batch(&mut source);
        let at_end = raw.is_empty() || broken.is_some();
        let mut batch = decode(spec, &raw, broken, &mut last);
        stages.decode += decoding.elapsed();
        let recovering = Stopwatch::start();
        batch.blocks.par_iter_mut().for_each(|block| block.recover(spec));
        stages.recover += recovering.elapsed();
        let ends = at_end || batch.failure.is_some();
        // The import may have ended at a block that it refused.
        if batches.send(batch).is_err() || ends {
            return stages;
        }
    }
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
                blocks.push(PreparedBlock { total_difficulty: raw.total_difficulty, ..block });
            }
            Err(error) => {
                let block = match number_of_broken(&raw.bytes) {
                    Some(number) => FailedBlock::Known { number, hash: None },
                    None => FailedBlock::After { number: *last },
                };
                return Batch { blocks, failure: Some(ImportFailure { block, error }) };
            }
        }
    }
    let failure = broken.map(|error| ImportFailure {
        block: FailedBlock::After { number: *last },
        error: error.into(),
    });
    Batch { blocks, failure }
}
