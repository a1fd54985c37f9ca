//! Tests that the edits of old blocks and the pools of snapshots stay on disk, and travel in
//! bounded pieces.

use crate::common::{ModelChain, options, stage_backup_at};
use alloy_primitives::{Address, U256};
use blockraft_primitives::{
    Account, AccountChange, AccountDiff, DevelopmentChainState, SlotChange, StateDiff, StateReader,
};
use blockraft_storage::{
    StateMachineUpdate, Store,
    state_transfer::{
        StateTransferDonor, StateTransferError, StateTransferPart, StateTransferPlan,
        StateTransferRequest, StateTransferSource,
        backup::{BackupReader, save_backup_to_file, save_backup_to_folder},
    },
};
use std::sync::Arc;
use tempfile::TempDir;

const CONTRACT: Address = Address::repeat_byte(0xc0);
const ROUND_COUNT: u64 = 24;
const PART_BYTES: usize = 20_000;

/// A chain on which every block gets edits, and then a child.
struct EditedChain {
    model: ModelChain,
    store: Store,
    dir: TempDir,
}

impl EditedChain {
    fn new(round_count: u64) -> Self {
        let model = ModelChain::new(91, 2);
        let (dir, store) = empty_store(&model);
        let mut chain = Self { model, store, dir };
        for _ in 0..round_count {
            chain.edit_head();
            chain.store.apply(chain.model.extend());
        }
        chain.store.persist().unwrap();
        chain
    }

    fn edit_head(&self) {
        let head = self.store.head_number();
        let mut before = DevelopmentChainState::clone(&self.store.development_state());
        before.stores_parts = true;
        self.set_state(before.with_account_edits(head, head, &edits_of(head), false).unwrap());
    }

    fn set_state(&self, state: DevelopmentChainState) {
        let step = StateMachineUpdate::applied_position_only(self.store.applied_position());
        self.store.apply(StateMachineUpdate { dev_chain_state: Some(Arc::new(state)), ..step });
    }

    fn reopen(self) -> Self {
        let Self { model, store, dir } = self;
        drop(store);
        Self { model, store: Store::open_with_options(dir.path(), options(100)).unwrap(), dir }
    }

    fn donor(&self) -> StateTransferDonor {
        self.store.state_transfer_donor().with_part_bytes(PART_BYTES)
    }
}

fn empty_store(model: &ModelChain) -> (TempDir, Store) {
    let dir = TempDir::new().unwrap();
    model.init(dir.path());
    let store = Store::open_with_options(dir.path(), options(100)).unwrap();
    (dir, store)
}

/// Returns edits of three sizes: in the record, a small part, and a large layer.
fn edits_of(block: u64) -> StateDiff {
    let value = U256::MAX - U256::from(block);
    let slots = 0..[1, 100, 300][block as usize % 3];
    let account = AccountDiff {
        address: CONTRACT,
        change: AccountChange::Set(Account { nonce: 1, ..Account::default() }),
        storage_wiped: false,
        storage: slots.map(|slot| SlotChange { slot: U256::from(slot), value }).collect(),
    };
    StateDiff { accounts: vec![account], codes: Vec::new() }
}

fn assert_has_all_edits(store: &Store) {
    for block in 0..ROUND_COUNT {
        let edits = store.development_state().account_edits_at_block(block).unwrap().unwrap();
        assert_eq!(*edits.merged_diff(), edits_of(block), "block {block}");
        let slot = store.state_view(block).unwrap().storage(CONTRACT, U256::ZERO).unwrap();
        assert_eq!(slot, U256::MAX - U256::from(block));
    }
}

fn pull(source: &mut dyn StateTransferSource, store: &Store) -> Result<(), StateTransferError> {
    let plan = StateTransferPlan::new(&source.fetch_summary()?, source.fetch_block_id(0)?);
    let mut download = store.transfers().start_download(plan)?;
    let position = download.pull_from(source, &mut |_| {})?;
    Ok(store.install_generation(download.finish(&position)?)?)
}

/// A source that a closure implements.
struct ScriptedSource<F>(F);

impl<F> StateTransferSource for ScriptedSource<F>
where
    F: FnMut(&StateTransferRequest) -> Result<StateTransferPart, StateTransferError>,
{
    fn fetch(
        &mut self,
        request: &StateTransferRequest,
    ) -> Result<StateTransferPart, StateTransferError> {
        (self.0)(request)
    }
}

#[test]
fn edits_leave_memory_once_their_block_has_a_child_on_disk() {
    let mut chain = EditedChain::new(0);
    let mut earlier = Vec::new();
    for block in 0..ROUND_COUNT {
        chain.edit_head();
        let state = chain.store.development_state();
        let edits = Arc::downgrade(&state.account_edits_at_block(block).unwrap().unwrap());
        chain.set_state(state.take_snapshot(block, 0, (block, Default::default()), Vec::new()).0);
        chain.store.persist().unwrap();

        assert_ne!(edits.strong_count(), 0, "the edits of the head stay in memory");
        assert!(earlier.iter().all(|old| std::sync::Weak::strong_count(old) == 0), "block {block}");
        earlier.push(edits);
        chain.store.apply(chain.model.extend());
    }
    chain.store.persist().unwrap();
    assert_has_all_edits(&chain.store);

    let chain = chain.reopen();
    assert_has_all_edits(&chain.store);
    let record = chain.store.development_state().to_record();
    assert!(record.bytes.len() < 1_000 * ROUND_COUNT as usize, "{}", record.bytes.len());
}

#[test]
fn large_pools_of_snapshots_leave_memory_and_the_record() {
    let mut chain = EditedChain::new(1);
    let transaction = chain.model.random_transaction();
    let pool_of = |id: u64| vec![transaction.clone(); 3_000 + id as usize];
    let snapshot_count = 30;
    for id in 0..snapshot_count {
        let state = chain.store.development_state();
        chain.set_state(state.take_snapshot(id, 0, (1, Default::default()), pool_of(id)).0);
    }
    chain.store.persist().unwrap();
    assert!(Arc::strong_count(&transaction) < 40_000, "{}", Arc::strong_count(&transaction));

    let chain = chain.reopen();
    let state = chain.store.development_state();
    assert!(state.to_record().bytes.len() < 3 << 20);
    let whole = state.to_bytes().unwrap();
    assert!(!String::from_utf8_lossy(&whole).contains("poolPart"), "release 0.9.0 lacks the key");

    let (_dir, copy) = empty_store(&chain.model);
    pull(&mut chain.donor(), &copy).unwrap();
    let decoded = Arc::new(DevelopmentChainState::from_bytes(&whole).unwrap());
    for state in [state, copy.development_state(), decoded] {
        for id in [0, snapshot_count - 1] {
            assert_eq!(state.snapshot(id).unwrap().pool_transactions().unwrap(), pool_of(id));
        }
    }
}

#[test]
fn transfer_fetches_old_edits_in_bounded_parts() {
    let chain = EditedChain::new(ROUND_COUNT);
    let donor = chain.donor();
    let mut sizes = Vec::new();
    let mut source = ScriptedSource(|request: &StateTransferRequest| {
        let part = donor.serve(request)?;
        if matches!(part, StateTransferPart::Position(_) | StateTransferPart::DevelopmentParts(_)) {
            sizes.push(part.encode().len());
        }
        Ok(part)
    });
    let (_dir, copy) = empty_store(&chain.model);
    pull(&mut source, &copy).unwrap();

    assert!(sizes.len() > 3, "{sizes:?}");
    assert!(sizes.iter().all(|bytes| *bytes < 2 * PART_BYTES), "{sizes:?}");
    assert_has_all_edits(&copy);
}

#[test]
fn whole_position_of_the_previous_release_has_all_edits() {
    let chain = EditedChain::new(ROUND_COUNT);
    let donor = chain.donor();
    let mut source = ScriptedSource(|request: &StateTransferRequest| match request {
        StateTransferRequest::PagedPosition => donor.serve(&StateTransferRequest::Position),
        StateTransferRequest::DevelopmentParts(_) => panic!("the position has every part"),
        request => donor.serve(request),
    });
    let (_dir, copy) = empty_store(&chain.model);
    pull(&mut source, &copy).unwrap();
    assert_has_all_edits(&copy);
}

#[test]
fn donor_keeps_the_parts_of_its_position_until_it_is_dropped() {
    let chain = EditedChain::new(ROUND_COUNT);
    let discard_edits = || {
        chain.set_state(DevelopmentChainState::default());
        chain.store.persist().unwrap();
    };
    let donor = chain.donor();
    let mut source = ScriptedSource(|request: &StateTransferRequest| {
        if matches!(request, StateTransferRequest::DevelopmentParts(_)) {
            discard_edits();
        }
        donor.serve(request)
    });
    let (_dir, copy) = empty_store(&chain.model);
    pull(&mut source, &copy).unwrap();
    assert_has_all_edits(&copy);

    drop(donor);
    discard_edits();
    let remaining =
        chain.donor().serve(&StateTransferRequest::DevelopmentParts(Default::default()));
    assert_eq!(remaining.unwrap(), StateTransferPart::DevelopmentParts(Vec::new()));
}

#[test]
fn transfer_fails_if_a_part_is_damaged() {
    let chain = EditedChain::new(ROUND_COUNT);
    let donor = chain.donor();
    let mut source = ScriptedSource(|request: &StateTransferRequest| {
        let mut part = donor.serve(request)?;
        if let StateTransferPart::DevelopmentParts(parts) = &mut part {
            parts[0] = parts[0].slice(1..);
        }
        Ok(part)
    });
    let (_dir, copy) = empty_store(&chain.model);
    let error = pull(&mut source, &copy).unwrap_err();
    assert!(matches!(error, StateTransferError::Unavailable(_)), "{error}");
}

#[test]
fn backups_restore_old_edits() {
    let chain = EditedChain::new(ROUND_COUNT);
    let backups = TempDir::new().unwrap();
    let file = backups.path().join("file");
    let folder = backups.path().join("folder");
    save_backup_to_file(&mut chain.donor(), &file, &mut |_| {}).unwrap();
    save_backup_to_folder(&mut chain.donor(), &folder, &mut |_| {}).unwrap();

    for path in [file, folder] {
        BackupReader::open(&path).unwrap().verify(None, &mut |_| {}).unwrap();
        let (_dir, copy) = empty_store(&chain.model);
        copy.install_generation(stage_backup_at(&copy, &path).unwrap()).unwrap();
        assert_has_all_edits(&copy);
    }
}
