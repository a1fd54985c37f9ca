//! Tests that the writes of an entry wait for room on a full disk, until the node stops.

use super::ChainTestHarness;
use alloy_primitives::{Address, B256, Bytes, U256};
use blockraft_pipeline::ChainError;
use blockraft_primitives::{
    AccountEdit, DevCommandLogEntry, DevelopmentCommand, ForkBaseValue, LogEntry,
    SettingsEntryContent, SettingsLogEntry, StateMachineUpdate, StateReader, account_edits_to_diff,
};
use blockraft_test_support::{
    report_skipped_test,
    small_disk::{MOUNT_REQUIREMENT, SmallDisk, fill_disk, truncate_file},
};
use std::{fs, sync::Arc, thread, time::Duration};
use tokio_util::sync::CancellationToken;

const CONTRACT: Address = Address::repeat_byte(0xc0);

/// A development chain on a small disk, with a snapshot below a persisted block.
struct SmallDiskChain {
    world: ChainTestHarness,
    stop: CancellationToken,
    disk: SmallDisk,
}

impl SmallDiskChain {
    fn new() -> Option<Self> {
        let disk = SmallDisk::mount(128)?;
        let world = ChainTestHarness::new(&disk.path().join("data"), &[("shanghai", 0)], 41);
        let stop = CancellationToken::new();
        world.chain.full_disk.enable(stop.clone());
        let mut chain = Self { world, stop, disk };

        let mut options = chain.world.chain.store().genesis().replicated_options();
        options.development = true;
        let entry = SettingsLogEntry { after: 0, content: SettingsEntryContent::Genesis(options) };
        chain.apply(&LogEntry::Settings(Box::new(entry)).encode());
        chain.mine_slots(3);
        chain.apply(&command_entry(DevelopmentCommand::Snapshot));
        chain.mine_slots(1);
        chain.world.chain.store().persist().unwrap();
        Some(chain)
    }

    fn apply(&mut self, entry: &[u8]) {
        let position = self.world.next_position();
        self.world.chain.apply_log_entry(position, entry).unwrap();
    }

    fn mine_slots(&mut self, value: u64) {
        let storage = (0..500_u64).map(|slot| (U256::from(slot), U256::from(value))).collect();
        let edit = AccountEdit { address: CONTRACT, nonce: Some(1), storage, ..Default::default() };
        self.apply(&command_entry(DevelopmentCommand::Edit(vec![edit])));
        let block = self.world.build().encoded_entry;
        self.apply(&block);
    }

    fn slot(&self) -> U256 {
        let store = self.world.chain.store();
        store.state_view(store.head_number()).unwrap().storage(CONTRACT, U256::from(7)).unwrap()
    }

    /// Applies an entry on a disk with `free_bytes`, and calls `end_wait` once a write waits.
    fn apply_without_room(
        &mut self,
        entry: &[u8],
        free_bytes: usize,
        end_wait: impl FnOnce(&Self),
    ) -> Result<(), ChainError> {
        let spare = self.disk.path().join("spare");
        blockraft_storage::write_file_durably(&spare, &vec![7; free_bytes]).unwrap();
        fill_disk(&self.disk.path().join("filler"));
        truncate_file(&spare);

        let position = self.world.next_position();
        let chain = self.world.chain.clone();
        let result = thread::scope(|scope| {
            let applying = scope.spawn(|| chain.apply_log_entry(position, entry).map(drop));
            while !chain.full_disk.is_waiting() {
                if applying.is_finished() {
                    panic!("no write has waited: {:?}", applying.join());
                }
                thread::sleep(Duration::from_millis(5));
            }
            // The pool and the state stay readable.
            drop(chain.read_pool());
            self.slot();
            end_wait(self);
            applying.join().unwrap()
        });
        assert!(!chain.full_disk.is_waiting());
        result
    }

    fn free_disk(&self) {
        truncate_file(&self.disk.path().join("filler"));
    }

    /// Persists block 3, and queues a development state whose record has over 12 MiB. A rollback to
    /// block 2 has to write that record.
    fn prepare_large_unwind(&mut self) {
        self.mine_slots(4);
        self.world.chain.store().persist().unwrap();

        let store = self.world.chain.store();
        let code = Some(vec![0x5b; 6 << 20].into());
        let edit = AccountEdit { address: Address::repeat_byte(1), code, ..Default::default() };
        let diff = account_edits_to_diff(&store.state_view(0).unwrap(), &[edit]).unwrap();
        let index = store.applied_index().unwrap();
        let edited = store.development_state().with_account_edits(index, 2, &diff, false).unwrap();
        let step = StateMachineUpdate::applied_position_only(store.applied_position());
        store.apply(StateMachineUpdate { dev_chain_state: Some(Arc::new(edited)), ..step });
    }
}

fn command_entry(command: DevelopmentCommand) -> Bytes {
    LogEntry::Development(Box::new(DevCommandLogEntry { now_ms: 0, command })).encode()
}

#[test]
fn revert_waits_for_room_and_then_continues() {
    let Some(mut chain) = SmallDiskChain::new() else {
        return report_skipped_test(MOUNT_REQUIREMENT, None);
    };
    let revert = command_entry(DevelopmentCommand::Revert(0));
    chain.apply_without_room(&revert, 0, SmallDiskChain::free_disk).unwrap();
    assert_eq!(chain.slot(), U256::from(3));
    assert_eq!(chain.world.chain.store().persisted_head_number(), 1);
    chain.mine_slots(2);
    assert_eq!(chain.slot(), U256::from(2));
}

#[test]
fn unwind_that_fills_the_disk_waits_for_room_or_for_the_stop() {
    for is_stopped in [false, true] {
        let Some(mut chain) = SmallDiskChain::new() else {
            return report_skipped_test(MOUNT_REQUIREMENT, None);
        };
        chain.prepare_large_unwind();
        let rollback = command_entry(DevelopmentCommand::Rollback { depth: 1 });
        let result = chain.apply_without_room(&rollback, 9 << 20, |chain| {
            assert_eq!(chain.world.chain.store().head_number(), 2, "the unwind has begun");
            if is_stopped { chain.stop.cancel() } else { chain.free_disk() }
        });

        if is_stopped {
            assert!(result.unwrap_err().is_disk_full());
            let flushed = chain.world.chain.trie().flush();
            assert!(!flushed.unwrap_err().is_state_divergence());
        } else {
            result.unwrap();
            assert_eq!(chain.world.chain.store().persisted_head_number(), 2);
            chain.mine_slots(2);
            assert_eq!(chain.slot(), U256::from(2));
        }
    }
}

#[test]
fn base_values_wait_for_room() {
    let Some(mut chain) = SmallDiskChain::new() else {
        return report_skipped_test(MOUNT_REQUIREMENT, None);
    };
    let value = ForkBaseValue { key: B256::repeat_byte(1), bytes: vec![7; 8 << 20].into() };
    let entry = LogEntry::BaseValues(vec![value.clone()]).encode();
    chain.apply_without_room(&entry, 0, SmallDiskChain::free_disk).unwrap();
    let stored = chain.world.chain.store().fork_base_values().get(&value.key).unwrap();
    assert_eq!(stored, Some(value.bytes));
}

#[test]
fn new_genesis_waits_for_room() {
    let Some(mut chain) = SmallDiskChain::new() else {
        return report_skipped_test(MOUNT_REQUIREMENT, None);
    };
    // Without a block on disk, only the new database's own writes find the disk full.
    chain.apply(&command_entry(DevelopmentCommand::Reset));
    let epoch = chain.world.chain.store().chain_history_epoch();
    let genesis = fs::read_to_string(chain.disk.path().join("data/genesis.json")).unwrap();
    let restart = command_entry(DevelopmentCommand::Restart(genesis));
    chain.apply_without_room(&restart, 0, SmallDiskChain::free_disk).unwrap();
    assert_ne!(chain.world.chain.store().chain_history_epoch(), epoch);
    assert_eq!(chain.slot(), U256::ZERO);
}
