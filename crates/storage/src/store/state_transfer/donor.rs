//! Serves the parts of a state transfer from a running store, using only short read transactions.

use super::{
    BLOCK_HASH_WINDOW, BlockNumberAndHash, DonorChainSummary, EncodedBlockRange, EncodedStateRange,
    ForkBaseValueRange, StateKeyCursor, StateMachineMetadata, StateTransferError,
    StateTransferPart, StateTransferRequest, StateTransferSource, TransferStore,
};
use crate::{
    EncodedBlockRecord, PagePrefetcher, StorageError, Store,
    chain::development_record::DevelopmentPartHold,
    datadir::{self, write_file_durably},
    state::shard::{
        block_diffs::{BlockStateDiff, StateDiffDirection},
        shard_index_of,
    },
    store::database::GenerationDatabase,
    tables::{ACCOUNTS, CODES, STORAGE},
};
use alloy_primitives::{B256, keccak256};
use blockraft_primitives::{StateDiff, StateReadError, limits::STATE_TRANSFER_PART_BYTES};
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
const BACKUP_BATCH_PART_COUNT: usize = 16;
/// Upper bound on the encoded size of an account or a slot in a state transfer's response.
const ENCODED_KEY_BYTES_MAX: usize = 128;
/// The file which records that the state cannot be reproduced from the Raft log alone: see
/// [`TransferStore::mark_state_not_in_log`].
const UNLOGGED_STATE_FILE_NAME: &str = "UNLOGGED";

/// Serves the parts of a state transfer or backup. The store prunes no history while this exists.
#[derive(Debug)]
pub struct StateTransferDonor {
    store: Store,
    history_hold: HistoryRetentionGuard,
    _development_hold: DevelopmentPartHold,
    part_bytes: usize,
    /// Number of block range responses whose state diffs are computed in one batch.
    batch_part_count: usize,
    /// The request for the next range of blocks, and its first diffs. The request fixes the chain
    /// by the hash of its last block, so the diffs stay valid for it after any unwind.
    prepared_diffs: Mutex<Option<(StateTransferRequest, VecDeque<BlockStateDiff>)>>,
    prefetcher: PagePrefetcher,
}

/// Prevents the pruning of states and blocks in one database until it is dropped.
#[derive(Debug)]
pub struct HistoryRetentionGuard(Arc<GenerationDatabase>);

impl Store {
    /// Returns the sending side of a state transfer or backup, which serves this store's data. No
    /// history is pruned while it exists.
    pub fn state_transfer_donor(&self) -> StateTransferDonor {
        StateTransferDonor {
            store: self.clone(),
            history_hold: self.suspend_pruning(),
            _development_hold: self.database().chain.hold_development_parts(),
            part_bytes: STATE_TRANSFER_PART_BYTES,
            batch_part_count: 1,
            prepared_diffs: Mutex::default(),
            prefetcher: PagePrefetcher::for_background_scan(),
        }
    }

    /// Suspends pruning until the returned guard is dropped, so that every state from
    /// [`Self::oldest_state_block`] on stays readable. It waits for a write in progress.
    pub fn suspend_pruning(&self) -> HistoryRetentionGuard {
        let database = self.database();
        // Wait for a running write, which has already decided which history it prunes.
        let writer = database.write_lock.lock();
        database.history_hold_count.fetch_add(1, Ordering::AcqRel);
        drop(writer);
        HistoryRetentionGuard(database)
    }
}

impl TransferStore<'_> {
    /// Records on disk whether another member is pulling the state, for
    /// [`Self::was_serving_state_transfer`].
    pub fn set_serving_state_transfer(&self, is_donating: bool) -> Result<(), StorageError> {
        let path = self.history_hold_path();
        if is_donating {
            write_file_durably(&path, &[])
        } else {
            datadir::remove_file_if_exists(&path)
        }
    }

    /// Returns whether another member was pulling this member's state when it last stopped.
    pub fn was_serving_state_transfer(&self) -> bool {
        self.history_hold_path().exists()
    }

    /// Durably records that the state cannot be reproduced from the log alone, so new members must
    /// fetch it by state transfer.
    pub fn mark_state_not_in_log(&self) -> Result<(), StorageError> {
        write_file_durably(&self.store.dir().root().join(UNLOGGED_STATE_FILE_NAME), &[])
    }

    /// Returns whether the state cannot be reproduced from the log alone:
    /// [`Self::mark_state_not_in_log`] was called for this directory, or the log began on another
    /// genesis.
    pub fn has_state_not_in_log(&self) -> bool {
        self.store.was_fork_reset()
            || self.store.dir().root().join(UNLOGGED_STATE_FILE_NAME).exists()
    }

    fn history_hold_path(&self) -> PathBuf {
        self.store.dir().root().join("HOLD")
    }
}

impl StateTransferDonor {
    /// Overrides the approximate size of one state transfer response. It is public only for this
    /// crate's integration tests, which use small parts to split a small state.
    pub fn with_part_bytes(mut self, part_bytes: usize) -> Self {
        self.part_bytes = part_bytes;
        self
    }

    /// Configures the donor to read further ahead, for a single reader on this machine. That is
    /// faster overall, but some requests take longer than a member would wait.
    pub fn for_backup(self) -> Self {
        Self {
            batch_part_count: BACKUP_BATCH_PART_COUNT,
            prefetcher: PagePrefetcher::for_bulk_scan(),
            ..self
        }
    }

    /// Returns whether the store still uses the database whose history this donor protects from
    /// pruning.
    pub fn holds_current_generation(&self) -> bool {
        Arc::ptr_eq(&self.history_hold.0, &self.store.database())
    }

    /// Reads the data that a state transfer request asks for from the store.
    pub fn serve(
        &self,
        request: &StateTransferRequest,
    ) -> Result<StateTransferPart, StateTransferError> {
        Ok(match *request {
            StateTransferRequest::Summary => StateTransferPart::Summary(self.read_summary()?),
            StateTransferRequest::Hash(number) => {
                StateTransferPart::Hash(self.persisted_hash(number)?)
            }
            StateTransferRequest::State { base, from } => StateTransferPart::State(
                self.read_if_canonical(base, || self.read_state_range(base.0, from))?,
            ),
            StateTransferRequest::Blocks { from, base, last } => {
                let prepared =
                    self.prepared_diffs.lock().take().filter(|(next, _)| next == request);
                let mut diffs = prepared.map(|(_, diffs)| diffs).unwrap_or_default();
                let read = || self.read_block_range(from, base, last.0, &mut diffs);
                let part = StateTransferPart::Blocks(self.read_if_canonical(last, read)?);
                *self.prepared_diffs.lock() = request.next_request(&part).map(|next| (next, diffs));
                part
            }
            StateTransferRequest::Position => {
                StateTransferPart::Position(self.read_position(usize::MAX)?)
            }
            StateTransferRequest::PagedPosition => {
                StateTransferPart::Position(self.read_position(self.part_bytes)?)
            }
            StateTransferRequest::DevelopmentParts(from) => StateTransferPart::DevelopmentParts(
                self.store.database().chain.development_parts_from(&from, self.part_bytes)?,
            ),
            StateTransferRequest::BaseValues(from) => {
                let (values, next) =
                    self.store.database().chain.base_values(&from, self.part_bytes)?;
                StateTransferPart::BaseValues(ForkBaseValueRange { values, next })
            }
            StateTransferRequest::Genesis => self.read_genesis()?,
        })
    }

    fn read_genesis(&self) -> Result<StateTransferPart, StorageError> {
        let (genesis, _) = self.store.dir().read_verified_genesis(self.store.genesis().hash())?;
        let mut file = Vec::new();
        let number = genesis.header.number;
        genesis.write_json(&mut file).expect("writing to memory cannot fail");
        let record =
            EncodedBlockRecord::encode_all(&self.store.block_records(number..number + 1, 0)?);
        Ok(StateTransferPart::Genesis { file: file.into(), record: record.into() })
    }

    fn read_summary(&self) -> Result<DonorChainSummary, StorageError> {
        // A receiver rejects a donor whose head is below the base of its download.
        self.store.persist_queued_empty_blocks();
        let mut keys = 0;
        for shard in &self.store.database().shards {
            let tx = shard.env().begin_read()?;
            keys += tx.table_size(ACCOUNTS)?.entries + tx.table_size(STORAGE)?.entries;
        }
        // Clients are not served the blocks that are retained for `BLOCKHASH`, but a copy needs
        // them.
        let stored = self.store.database().chain.blocks.stored_range()?.start;
        let first_block =
            self.store.first_available_block()?.saturating_sub(BLOCK_HASH_WINDOW).max(stored);
        Ok(DonorChainSummary {
            genesis: self.store.genesis().hash(),
            oldest_state: self.store.oldest_state_block(),
            head: self.store.persisted_head_number(),
            first_block,
            keys,
        })
    }

    fn persisted_hash(&self, number: u64) -> Result<Option<B256>, StorageError> {
        if number > self.store.persisted_head_number() {
            return Ok(None);
        }
        match self.store.database().chain.blocks.block_hash(number) {
            Err(StorageError::BlockPruned { .. }) => Ok(None),
            hash => hash,
        }
    }

    /// Runs `read`, and fails unless `block` was part of the persisted chain throughout.
    fn read_if_canonical<T>(
        &self,
        block: BlockNumberAndHash,
        read: impl FnOnce() -> Result<T, StateTransferError>,
    ) -> Result<T, StateTransferError> {
        let (number, hash) = block;
        let database = self.store.database();
        let unwinds = database.unwind_tracker.count();
        let check = || match self.persisted_hash(number)? {
            Some(local_hash) if local_hash == hash => {
                Ok(database.unwind_tracker.ensure_not_unwound(unwinds, number)?)
            }
            _ => Err(StateTransferError::Unavailable(format!(
                "the source node does not have block {number} with hash {hash}"
            ))),
        };
        check()?;
        let result = read()?;
        check().map(|()| result)
    }

    fn read_state_range(
        &self,
        base: u64,
        from: StateKeyCursor,
    ) -> Result<EncodedStateRange, StateTransferError> {
        if from == StateKeyCursor::START {
            self.prefetcher.restart();
        }
        let mut diff = StateDiff::default();
        let next = match from {
            StateKeyCursor::Code(hash) => Some(self.read_codes(hash, &mut diff)?),
            StateKeyCursor::Account(account, slot) => {
                self.read_accounts(base, (account, slot), &mut diff)?
            }
        };
        let keys = diff.key_count() as u64;
        Ok(EncodedStateRange { from, next, keys, diff: alloy_rlp::encode(&diff).into() })
    }

    fn read_codes(&self, from: B256, diff: &mut StateDiff) -> Result<StateKeyCursor, StorageError> {
        let database = self.store.database();
        let mut bytes = 0;
        for shard in &database.shards[shard_index_of(&from, database.shards.len())..] {
            let tx = shard.env().begin_read()?;
            let mut codes = tx.cursor(CODES)?;
            let mut next = codes.seek(from.as_slice())?;
            while let Some((key, code)) = next {
                // The state root does not cover codes.
                let hash = keccak256(&code);
                if hash[..] != key[..] {
                    return Err(StorageError::corrupt(
                        "codes",
                        "a contract's code does not match its hash",
                    ));
                }
                if bytes >= self.part_bytes {
                    return Ok(StateKeyCursor::Code(hash));
                }
                bytes += code.len() + 1;
                diff.codes.push(code.to_vec().into());
                next = codes.next()?;
            }
        }
        Ok(StateKeyCursor::Account(B256::ZERO, B256::ZERO))
    }

    fn read_accounts(
        &self,
        base: u64,
        from: (B256, B256),
        diff: &mut StateDiff,
    ) -> Result<Option<StateKeyCursor>, StateReadError> {
        let database = self.store.database();
        let mut keys_left = self.part_bytes.div_ceil(ENCODED_KEY_BYTES_MAX);
        for shard in &database.shards[shard_index_of(&from.0, database.shards.len())..] {
            let accounts = &mut diff.accounts;
            let next =
                shard.read_state_range(base, from, &mut keys_left, &self.prefetcher, accounts)?;
            if let Some((account, slot)) = next {
                return Ok(Some(StateKeyCursor::Account(account, slot)));
            }
        }
        Ok(None)
    }

    /// Reads a range of blocks. `prepared` holds the diffs from the first block above `base` on,
    /// and keeps those that are left over.
    fn read_block_range(
        &self,
        from: u64,
        base: u64,
        last: u64,
        prepared: &mut VecDeque<BlockStateDiff>,
    ) -> Result<EncodedBlockRange, StateTransferError> {
        if from > last {
            return Err(StateTransferError::Unavailable(format!(
                "the first requested block {from} is after the last one, {last}"
            )));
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
        let last = records.last().map_or(last, EncodedBlockRecord::number);
        Ok(EncodedBlockRange {
            last,
            records: EncodedBlockRecord::encode_all(&records).into(),
            diffs,
        })
    }

    /// Returns the diff of block `number`, which is the first of `prepared`. If that is empty,
    /// refills it with diffs up to `last`.
    fn forward_diff(
        &self,
        number: u64,
        last: u64,
        prepared: &mut VecDeque<BlockStateDiff>,
    ) -> Result<StateDiff, StateReadError> {
        let database = self.store.database();
        if prepared.is_empty() {
            let keys = self.batch_part_count * self.part_bytes.div_ceil(ENCODED_KEY_BYTES_MAX);
            let prefetcher = Some(&self.prefetcher);
            *prepared = database
                .block_diffs(number..=last, keys, StateDiffDirection::Forward, prefetcher)?
                .into();
        }
        let BlockStateDiff { mut diff, new_codes } = prepared.pop_front().expect("just filled");
        for (_, hash) in new_codes {
            diff.codes.extend(database.find_code(&hash)?);
        }
        Ok(diff)
    }

    /// Reads the position. It contains the development state's parts if they have at most
    /// `part_bytes_max` bytes, so that release 0.9.0 can read the backups of most chains.
    fn read_position(
        &self,
        part_bytes_max: usize,
    ) -> Result<StateMachineMetadata, StateTransferError> {
        let database = self.store.database();
        let _writer = database.lock_for_write()?;
        // Persist up to the applied position, which covers everything acknowledged to clients so
        // far.
        let applied = database.live_state.read().applied.position;
        while database.persisted_meta.read().applied.position < applied
            && !database.live_state.read().unpersisted_steps.is_empty()
        {
            database.persist_locked()?;
        }
        let chain = &database.chain;
        let meta = database.persisted_meta.read().clone();
        let finality = *chain.finality.lock();
        let settings =
            serde_json::to_vec(&chain.read_settings()?).expect("settings are plain data");
        let development = chain.read_development()?;
        let development = if chain.development_parts_exceed(part_bytes_max)? {
            development.to_bytes_without_stored_parts()?
        } else {
            development.to_bytes()?
        };
        Ok(StateMachineMetadata {
            applied: meta.applied,
            head: meta.head,
            finality: (finality.safe, finality.finalized),
            settings: settings.into(),
            development: development.into(),
            pool: chain.read_pool()?.iter().map(|record| record.encode().into()).collect(),
        })
    }
}

impl super::backup::BackupSource for StateTransferDonor {
    fn datadir(&self) -> &std::path::Path {
        self.store.dir().root()
    }

    fn has_consensus_client(&self) -> bool {
        self.store.genesis().options.engine
    }
}

impl StateTransferSource for StateTransferDonor {
    fn fetch(
        &mut self,
        request: &StateTransferRequest,
    ) -> Result<StateTransferPart, StateTransferError> {
        self.serve(request)
    }
}

impl Drop for HistoryRetentionGuard {
    fn drop(&mut self) {
        self.0.history_hold_count.fetch_sub(1, Ordering::AcqRel);
    }
}

impl From<StateReadError> for StateTransferError {
    fn from(error: StateReadError) -> Self {
        Self::Unavailable(error.to_string())
    }
}
