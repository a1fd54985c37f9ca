//! Serves the parts of a state transfer from a running store, using only short read transactions.

use super::{
    BLOCK_HASH_WINDOW, BaseValueRange, BlockId, BlockRange, Part, Position, Request, Source,
    StateCursor, StateRange, Summary, TransferError,
};
use crate::{
    BlockRecord, Prefetcher, StorageError, Store,
    datadir::{self, write_file},
    state::shard::{
        diffs::{BlockDiff, Direction},
        shard_of,
    },
    store::database::Database,
    tables::{ACCOUNTS, CODES, STORAGE},
};
use alloy_primitives::{B256, keccak256};
use blockraft_primitives::{StateDiff, StateError, limits::TRANSFER_PART_BYTES};
use bytes::Bytes;
use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
};

/// Number of parts whose diffs a backup computes in one batch: half a million keys, at about 200
/// bytes each. The more keys are looked up together, the fewer passes over the flat state they
/// take.
const BACKUP_BATCH_PARTS: usize = 16;
/// Upper bound on the encoded size of an account or a slot in a part.
const KEY_BYTES: usize = 128;
/// The marker file of [`Store::set_unlogged`].
const UNLOGGED: &str = "UNLOGGED";

/// Serves the parts of a state transfer or backup. The store prunes no history while this exists.
#[derive(Debug)]
pub struct Donor {
    store: Store,
    held: HistoryHold,
    part_bytes: usize,
    /// Number of parts whose diffs are computed in one batch.
    batch_parts: usize,
    /// The request for the next range of blocks, and its first diffs. The request fixes the chain
    /// by the hash of its last block, so the diffs stay valid for it after any unwind.
    prepared: Mutex<Option<(Request, VecDeque<BlockDiff>)>>,
    prefetcher: Prefetcher,
}

/// Prevents the pruning of states and blocks in one generation until it is dropped.
#[derive(Debug)]
pub struct HistoryHold(Arc<Database>);

impl Store {
    /// Returns a donor that serves this store's data. No history is pruned while it exists.
    pub fn donor(&self) -> Donor {
        Donor {
            store: self.clone(),
            held: self.hold_history(),
            part_bytes: TRANSFER_PART_BYTES,
            batch_parts: 1,
            prepared: Mutex::default(),
            prefetcher: Prefetcher::background(),
        }
    }

    /// Suspends pruning until the returned guard is dropped, so that every state from
    /// [`Self::oldest_state`] on stays readable. It waits for a write in progress.
    pub fn hold_history(&self) -> HistoryHold {
        let database = self.database();
        // Wait for a running write, which has already decided which history it prunes.
        let writer = database.writer.lock();
        database.history_holds.fetch_add(1, Ordering::AcqRel);
        drop(writer);
        HistoryHold(database)
    }

    /// Records on disk whether another member is pulling the state, for [`Self::was_donating`].
    pub fn set_donating(&self, is_donating: bool) -> Result<(), StorageError> {
        let path = self.hold_file();
        if is_donating { write_file(&path, &[]) } else { datadir::remove_file(&path) }
    }

    /// Returns whether another member was pulling this member's state when it last stopped.
    pub fn was_donating(&self) -> bool {
        self.hold_file().exists()
    }

    /// Durably records that the state cannot be reproduced from the log alone, so new members must
    /// fetch it by state transfer.
    pub fn set_unlogged(&self) -> Result<(), StorageError> {
        write_file(&self.dir().root().join(UNLOGGED), &[])
    }

    /// Returns whether the state cannot be reproduced from the log alone: [`Self::set_unlogged`]
    /// was called for this directory, or the log began on another genesis.
    pub fn is_unlogged(&self) -> bool {
        self.was_fork_reset() || self.dir().root().join(UNLOGGED).exists()
    }

    fn hold_file(&self) -> PathBuf {
        self.dir().root().join("HOLD")
    }
}

impl Donor {
    /// Overrides the approximate size of a part. It is public only for this crate's integration
    /// tests, which use small parts to split a small state.
    pub fn with_part_bytes(mut self, part_bytes: usize) -> Self {
        self.part_bytes = part_bytes;
        self
    }

    /// Configures the donor to read further ahead, for a single reader on this machine. That is
    /// faster overall, but some requests take longer than a member would wait.
    pub fn for_backup(self) -> Self {
        Self { batch_parts: BACKUP_BATCH_PARTS, prefetcher: Prefetcher::bulk(), ..self }
    }

    /// Returns whether the store still uses the generation whose history this donor holds.
    pub fn is_current(&self) -> bool {
        Arc::ptr_eq(&self.held.0, &self.store.database())
    }

    /// Reads the requested part from the store.
    pub fn serve(&self, request: &Request) -> Result<Part, TransferError> {
        Ok(match *request {
            Request::Summary => Part::Summary(self.read_summary()?),
            Request::Hash(number) => Part::Hash(self.persisted_hash(number)?),
            Request::State { base, from } => {
                Part::State(self.on_chain_of(base, || self.state(base.0, from))?)
            }
            Request::Blocks { from, base, last } => {
                let prepared = self.prepared.lock().take().filter(|(next, _)| next == request);
                let mut diffs = prepared.map(|(_, diffs)| diffs).unwrap_or_default();
                let read = || self.blocks(from, base, last.0, &mut diffs);
                let part = Part::Blocks(self.on_chain_of(last, read)?);
                *self.prepared.lock() = request.after(&part).map(|next| (next, diffs));
                part
            }
            Request::Position => Part::Position(self.read_position()?),
            Request::BaseValues(from) => {
                let (values, next) =
                    self.store.database().chain.base_values(&from, self.part_bytes)?;
                Part::BaseValues(BaseValueRange { values, next })
            }
            Request::Genesis => self.read_genesis()?,
        })
    }

    fn read_genesis(&self) -> Result<Part, StorageError> {
        let genesis = super::backup::read_genesis(self, self.store.genesis().hash())?;
        let mut file = Vec::new();
        let number = genesis.header.number;
        genesis.write_json(&mut file).expect("writing to memory cannot fail");
        let record = BlockRecord::encode_all(&self.store.block_records(number..number + 1, 0)?);
        Ok(Part::Genesis { file: file.into(), record: record.into() })
    }

    fn read_summary(&self) -> Result<Summary, StorageError> {
        // A receiver rejects a donor whose head is below the base of its download.
        self.store.flush_idle_backlog();
        let mut keys = 0;
        for shard in &self.store.database().shards {
            let tx = shard.env().read()?;
            keys += tx.table_size(ACCOUNTS)?.entries + tx.table_size(STORAGE)?.entries;
        }
        // Clients are not served the blocks that are retained for `BLOCKHASH`, but a copy needs
        // them.
        let stored = self.store.database().chain.blocks.range()?.start;
        let first_block = self.store.first_block()?.saturating_sub(BLOCK_HASH_WINDOW).max(stored);
        Ok(Summary {
            genesis: self.store.genesis().hash(),
            oldest_state: self.store.oldest_state(),
            head: self.store.persisted_head(),
            first_block,
            keys,
        })
    }

    fn persisted_hash(&self, number: u64) -> Result<Option<B256>, StorageError> {
        if number > self.store.persisted_head() {
            return Ok(None);
        }
        match self.store.database().chain.blocks.hash(number) {
            Err(StorageError::BlockPruned { .. }) => Ok(None),
            hash => hash,
        }
    }

    /// Runs `read`, and fails unless `block` was part of the persisted chain throughout.
    fn on_chain_of<T>(
        &self,
        block: BlockId,
        read: impl FnOnce() -> Result<T, TransferError>,
    ) -> Result<T, TransferError> {
        let (number, hash) = block;
        let database = self.store.database();
        let unwinds = database.unwinds.count();
        let check = || match self.persisted_hash(number)? {
            Some(local_hash) if local_hash == hash => {
                Ok(database.unwinds.check(unwinds, number)?)
            }
            _ => Err(TransferError::Unavailable(format!("block {number} {hash} is not there"))),
        };
        check()?;
        let result = read()?;
        check().map(|()| result)
    }

    fn state(&self, base: u64, from: StateCursor) -> Result<StateRange, TransferError> {
        if from == StateCursor::START {
            self.prefetcher.restart();
        }
        let mut diff = StateDiff::default();
        let next = match from {
            StateCursor::Code(hash) => Some(self.read_codes(hash, &mut diff)?),
            StateCursor::Account(account, slot) => {
                self.read_accounts(base, (account, slot), &mut diff)?
            }
        };
        let keys = diff.key_count() as u64;
        Ok(StateRange { from, next, keys, diff: alloy_rlp::encode(&diff).into() })
    }

    fn read_codes(&self, from: B256, diff: &mut StateDiff) -> Result<StateCursor, StorageError> {
        let database = self.store.database();
        let mut bytes = 0;
        for shard in &database.shards[shard_of(&from, database.shards.len())..] {
            let tx = shard.env().read()?;
            let mut codes = tx.cursor(CODES)?;
            let mut next = codes.seek(from.as_slice())?;
            while let Some((key, code)) = next {
                // The state root does not cover codes.
                let hash = keccak256(&code);
                if hash[..] != key[..] {
                    return Err(StorageError::corrupt("codes", "a code does not match its hash"));
                }
                if bytes >= self.part_bytes {
                    return Ok(StateCursor::Code(hash));
                }
                bytes += code.len() + 1;
                diff.codes.push(code.to_vec().into());
                next = codes.next()?;
            }
        }
        Ok(StateCursor::Account(B256::ZERO, B256::ZERO))
    }

    fn read_accounts(
        &self,
        base: u64,
        from: (B256, B256),
        diff: &mut StateDiff,
    ) -> Result<Option<StateCursor>, StateError> {
        let database = self.store.database();
        let mut keys_left = self.part_bytes.div_ceil(KEY_BYTES);
        for shard in &database.shards[shard_of(&from.0, database.shards.len())..] {
            let accounts = &mut diff.accounts;
            let next = shard.state_range(base, from, &mut keys_left, &self.prefetcher, accounts)?;
            if let Some((account, slot)) = next {
                return Ok(Some(StateCursor::Account(account, slot)));
            }
        }
        Ok(None)
    }

    /// Reads a range of blocks. `prepared` holds the diffs from the first block above `base` on,
    /// and keeps those that are left over.
    fn blocks(
        &self,
        from: u64,
        base: u64,
        last: u64,
        prepared: &mut VecDeque<BlockDiff>,
    ) -> Result<BlockRange, TransferError> {
        if from > last {
            return Err(TransferError::Unavailable(format!("block {from} is after block {last}")));
        }
        let mut records = self.store.block_records(from..last + 1, self.part_bytes / 2)?;
        let mut diffs = Vec::new();
        let mut bytes = 0;
        let mut count = 0;
        for record in &records {
            if record.number() > base {
                let diff = self.forward_diff(record.number(), last, prepared)?;
                let diff = Bytes::from(alloy_rlp::encode(diff));
                bytes += diff.len();
                diffs.push(diff);
            }
            count += 1;
            if bytes >= self.part_bytes / 2 {
                break;
            }
        }
        records.truncate(count);
        let last = records.last().map_or(last, BlockRecord::number);
        Ok(BlockRange { last, records: BlockRecord::encode_all(&records).into(), diffs })
    }

    /// Returns the diff of block `number`, which is the first of `prepared`. If that is empty,
    /// refills it with diffs up to `last`.
    fn forward_diff(
        &self,
        number: u64,
        last: u64,
        prepared: &mut VecDeque<BlockDiff>,
    ) -> Result<StateDiff, StateError> {
        let database = self.store.database();
        if prepared.is_empty() {
            let keys = self.batch_parts * self.part_bytes.div_ceil(KEY_BYTES);
            let prefetcher = Some(&self.prefetcher);
            *prepared = database.diffs(number..=last, keys, Direction::Forward, prefetcher)?.into();
        }
        let BlockDiff { mut diff, new_codes } = prepared.pop_front().expect("just filled");
        for (_, hash) in new_codes {
            diff.codes.extend(database.known_code(&hash)?);
        }
        Ok(diff)
    }

    fn read_position(&self) -> Result<Position, StorageError> {
        let database = self.store.database();
        let _writer = database.writer.lock();
        // Persist up to the applied position, which covers everything acknowledged to clients so
        // far.
        let applied = database.live.read().applied.position;
        while database.durable.read().applied.position < applied
            && !database.live.read().queue.is_empty()
        {
            database.persist_locked()?;
        }
        let chain = &database.chain;
        let meta = database.durable.read().clone();
        let finality = *chain.finality.lock();
        let settings = serde_json::to_vec(&chain.settings()?).expect("settings are plain data");
        Ok(Position {
            applied: meta.applied,
            head: meta.head,
            finality: (finality.safe, finality.finalized),
            settings: settings.into(),
            development: Bytes::copy_from_slice(&chain.development()?.to_bytes()),
            pool: chain.pool()?.iter().map(|record| record.encode().into()).collect(),
        })
    }
}

impl super::backup::BackupSource for Donor {
    fn datadir(&self) -> &std::path::Path {
        self.store.dir().root()
    }

    fn has_consensus_client(&self) -> bool {
        self.store.genesis().options.engine
    }
}

impl Source for Donor {
    fn fetch(&mut self, request: &Request) -> Result<Part, TransferError> {
        self.serve(request)
    }
}

impl Drop for HistoryHold {
    fn drop(&mut self) {
        self.0.history_holds.fetch_sub(1, Ordering::AcqRel);
    }
}

impl From<StateError> for TransferError {
    fn from(error: StateError) -> Self {
        Self::Unavailable(error.to_string())
    }
}
