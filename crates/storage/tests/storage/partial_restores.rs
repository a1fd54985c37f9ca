//! A restore to a block has exactly the blocks and the state of that block, and saves the rest.

use crate::common::{ModelChain, options};
use alloy_eips::Encodable2718;
use alloy_primitives::hex;
use blockraft_primitives::{FinalityHashes, StateDiff};
use blockraft_storage::{
    SegmentSealPolicy, StorageError, Store, StoreOptions, genesis_workspace,
    state_transfer::backup::{
        BackupReader, ChainCut, DroppedTransactionsFile, RestoreTarget, save_backup_to_file,
        save_backup_to_folder,
    },
};
use std::{
    fs::{self, File},
    path::Path,
};
use tempfile::TempDir;

/// A store that was restored to a target.
struct Restored {
    store: Store,
    cut: ChainCut,
    /// The lines of the file of dropped transactions.
    dropped: Vec<String>,
    _dir: TempDir,
}

fn empty_store(chain: &ModelChain, options: StoreOptions) -> (TempDir, Store) {
    let dir = TempDir::new().unwrap();
    chain.init(dir.path());
    let store = Store::open_with_options(dir.path(), options).unwrap();
    (dir, store)
}

fn add_blocks(chain: &mut ModelChain, store: &Store, count: usize) {
    for _ in 0..count {
        store.apply(chain.extend());
        store.persist().unwrap();
    }
}

/// Restores a backup up to a block. The model's diffs take the place of execution.
fn restore(chain: &ModelChain, backup: &Path, number: u64) -> Result<Restored, StorageError> {
    let (dir, store) = empty_store(chain, options(100));
    let mut file = DroppedTransactionsFile::begin(dir.path())?;
    let partial = store.backups().stage_backup_up_to(
        BackupReader::open(backup)?,
        RestoreTarget::Block(number),
        Some(&mut file),
        &mut |_| {},
    )?;
    let cut = partial.cut.clone();
    let staged = partial.finish::<StorageError>(0, &mut |block, parent| {
        assert!(cut.needs_execution);
        chain.check_state(&parent, block.number() - 1);
        let step = &chain.steps[block.number() as usize - 1];
        Ok(StateDiff::clone(&step.block.as_ref().unwrap().diff))
    })?;
    store.install_generation(staged)?;

    let text = file.publish(&cut.header)?.map(|path| fs::read_to_string(path).unwrap());
    let dropped = text.unwrap_or_default().lines().map(str::to_owned).collect();
    Ok(Restored { store, cut, dropped, _dir: dir })
}

/// Asserts that a restored store is the model at a block, and that all the rest was saved.
fn check_restored(chain: &ModelChain, restored: &Restored, number: u64, oldest_state: u64) {
    let Restored { store, cut, dropped, .. } = restored;
    assert_eq!(store.head(), chain.blocks[number as usize].header);
    chain.check_store(store, oldest_state);
    chain.check_flat_state(store, number);
    assert_eq!(store.pool_records().unwrap(), []);

    let later = &chain.blocks[number as usize + 1..];
    let mut expected = Vec::new();
    for block in later {
        assert_eq!(store.block_number_by_hash(&block.hash()).unwrap(), None);
        for tx in &block.transactions {
            assert_eq!(store.transaction_location(tx.tx_hash()).unwrap(), None);
            expected.push(hex::encode_prefixed(tx.encoded_2718()));
        }
    }
    assert_eq!(cut.dropped_block_count, later.len() as u64);
    assert_eq!(cut.dropped_transaction_count, expected.len() as u64);

    let pooled = chain.pool.values().filter(|record| record.replaced_at_index.is_none());
    expected.extend(pooled.map(|record| hex::encode_prefixed(record.transaction.encoded_2718())));
    assert_eq!(*dropped, expected);
}

#[test]
fn backup_restores_to_every_block_within_and_below_its_history() {
    let mut chain = ModelChain::new(57, 2);
    let (dir, source) = empty_store(&chain, options(6));
    let [file, folder] = ["backup.snap", "backups"].map(|name| dir.path().join(name));
    add_blocks(&mut chain, &source, 9);
    while source.maintain_blocks(SegmentSealPolicy::AllBlocks).unwrap() {}
    let folder_base = source.oldest_state_block();
    save_backup_to_folder(&mut source.state_transfer_donor(), &folder, &mut |_| {}).unwrap();
    add_blocks(&mut chain, &source, 3);
    let file_base = source.oldest_state_block();
    let mut donor = source.state_transfer_donor().with_part_bytes(4000);
    save_backup_to_file(&mut donor, &file, &mut |_| {}).unwrap();
    save_backup_to_folder(&mut donor, &folder, &mut |_| {}).unwrap();
    assert_eq!((folder_base, file_base), (3, 6));

    for (backup, base) in [(&file, file_base), (&folder, folder_base)] {
        for number in 0..=chain.head() {
            let restored = restore(&chain, backup, number).unwrap();
            assert_eq!(restored.cut.needs_execution, number < base, "block {number}");
            check_restored(&chain, &restored, number, if number < base { 0 } else { base });

            let target = Some(RestoreTarget::Block(number));
            let reader = BackupReader::open(backup).unwrap();
            let (verified, preview) = reader.verify_restore(None, target, &mut |_| {}).unwrap();
            assert_eq!(verified.last_verified_root_block, Some(number.max(base)));
            assert_eq!(preview.unwrap().cut, Some(restored.cut));
        }
    }

    let workspace = genesis_workspace(dir.path());
    let stream = BackupReader::from_stream(File::open(&file).unwrap(), &file, workspace).unwrap();
    let verified = stream.verify_restore(None, Some(RestoreTarget::Block(8)), &mut |_| {});
    assert_eq!(verified.unwrap().0.last_verified_root_block, Some(8));
}

#[test]
fn target_outside_a_pruned_backup_names_the_block_that_it_reaches() {
    let mut chain = ModelChain::new(58, 2);
    let (dir, source) = empty_store(&chain, StoreOptions { retained_blocks: 4, ..options(4) });
    (0..270).for_each(|_| source.apply(chain.extend_with(StateDiff::default())));
    source.persist().unwrap();
    add_blocks(&mut chain, &source, 2);
    while source.maintain_blocks(SegmentSealPolicy::AllBlocks).unwrap() {}
    let file = dir.path().join("backup.snap");
    save_backup_to_file(&mut source.state_transfer_donor(), &file, &mut |_| {}).unwrap();

    for (number, expected) in [
        (0, "reaches is block 268 (1970-01-01T00:00:00Z)"),
        (267, "reaches is block 268 (1970-01-01T00:00:00Z)"),
        (273, "the backup ends at block 272"),
    ] {
        let error = restore(&chain, &file, number).err().unwrap().to_string();
        assert!(error.contains(expected), "{number}: {error}");
    }
    assert_eq!(restore(&chain, &file, 268).unwrap().store.head(), chain.blocks[268].header);
}

#[test]
fn dropped_block_is_neither_safe_nor_finalized() {
    let mut chain = ModelChain::new(59, 2);
    let (dir, source) = empty_store(&chain, options(30));
    add_blocks(&mut chain, &source, 6);
    let finalized = chain.blocks[2].hash();
    source.set_finality(FinalityHashes { safe: chain.blocks[5].hash(), finalized });
    let file = dir.path().join("backup.snap");
    save_backup_to_file(&mut source.state_transfer_donor(), &file, &mut |_| {}).unwrap();

    let finality = restore(&chain, &file, 4).unwrap().store.finality();
    assert_eq!(finality, FinalityHashes { safe: finalized, finalized });
    let restored = restore(&chain, &file, 1).unwrap();
    let genesis = restored.store.genesis().hash();
    assert_eq!(restored.store.finality(), FinalityHashes { safe: genesis, finalized: genesis });
}
