//! Tests of a development chain's account edits, snapshots, resets and stored encoding.

use super::*;
use crate::{
    BlockDiffLayer, LayeredState, MemoryState, StateDiffIndex, encode_state_diff,
    encode_stored_transactions,
};
use alloy_consensus::{SignableTransaction, TxEip1559, transaction::Recovered};
use alloy_primitives::{Signature, hex};

const ALICE: Address = Address::repeat_byte(1);

fn balance_edit(wei: u64) -> AccountEdit {
    AccountEdit { address: ALICE, balance: Some(U256::from(wei)), ..AccountEdit::default() }
}

fn apply_edits(
    development: &DevelopmentChainState,
    log_index: u64,
    head: u64,
    edits: &[AccountEdit],
) -> DevelopmentChainState {
    let diff = account_edits_to_diff(&MemoryState::default(), edits).unwrap();
    development.with_account_edits(log_index, head, &diff, false).unwrap()
}

#[test]
fn leader_with_a_lagging_clock_does_not_advance_chain_time() {
    let recorded_ms = 9_000_000;
    let behind_ms = 1_000;
    let rules = ChainRules::default();
    let started = DevelopmentChainState::default().with_initial_controls_recorded(1, recorded_ms);
    let (before, id) = started.take_snapshot(2, recorded_ms, (0, B256::ZERO), Vec::new());
    for (now_ms, offset_ms) in [(behind_ms, 0), (recorded_ms + 5, -5)] {
        let revert = before.log_entry_for_command(DevelopmentCommand::Revert(id), now_ms).now_ms;
        let reverted = before.after_revert(3, revert, id, before.snapshot(id).unwrap(), rules);
        assert_eq!(reverted.controls.time_offset_ms, offset_ms);
        let reset = before
            .after_reset(3, before.log_entry_for_command(DevelopmentCommand::Reset, now_ms).now_ms);
        assert_eq!(reset.controls.time_offset_ms, offset_ms);
    }
}

#[test]
fn dev_state_overrides_change_only_the_specified_account_fields() {
    let mut state = MemoryState::default();
    let slot = |value: u64| (U256::from(1), U256::from(value));
    let edits = [
        balance_edit(5),
        AccountEdit { address: ALICE, earned: U256::from(2), ..AccountEdit::default() },
        AccountEdit { address: ALICE, storage: vec![slot(3)], ..AccountEdit::default() },
        AccountEdit {
            address: ALICE,
            nonce: Some(9),
            code: Some(Bytes::from_static(&[0x60])),
            ..AccountEdit::default()
        },
    ];
    state.apply(&account_edits_to_diff(&state, &edits).unwrap());
    let account = state.accounts[&ALICE];
    assert_eq!((account.nonce, account.balance), (9, U256::from(7)));
    assert_eq!(state.code(account.code_hash).unwrap(), Bytes::from_static(&[0x60]));
    assert_eq!(state.storage(ALICE, U256::from(1)).unwrap(), U256::from(3));
    // An empty account is treated as nonexistent.
    let nothing = [
        AccountEdit { nonce: Some(0), code: Some(Bytes::new()), ..balance_edit(0) },
        AccountEdit { address: ALICE, storage: vec![slot(0)], ..AccountEdit::default() },
    ];
    state.storage.clear();
    state.apply(&account_edits_to_diff(&state, &nothing).unwrap());
    assert!(state.accounts.is_empty());
}

#[test]
fn cleared_slots_do_not_count_as_storage_before_their_blocks_are_applied() {
    let set_slot = |slot: u64, value: u64| {
        let storage = vec![(U256::from(slot), U256::from(value))];
        [AccountEdit { address: ALICE, storage, ..AccountEdit::default() }]
    };
    let mut applied = MemoryState::default();
    for slot in [1, 2] {
        applied.apply(&account_edits_to_diff(&applied, &set_slot(slot, 7)).unwrap());
    }

    let mut layered = LayeredState { base: applied.clone(), layers: Vec::new() };
    for (slot, value, has_storage) in [(1, 0, true), (3, 7, true), (2, 0, true), (3, 0, false)] {
        let diff = account_edits_to_diff(&applied, &set_slot(slot, value)).unwrap();
        applied.apply(&diff);
        let diff = Arc::new(StateDiffIndex::new(&diff));
        layered.layers.push(BlockDiffLayer { diff, block: (0, B256::ZERO) });
        assert_eq!(applied.has_storage(ALICE).unwrap(), has_storage);
        assert_eq!(layered.has_storage(ALICE).unwrap(), has_storage, "slot {slot} = {value}");
    }
}

#[test]
fn revert_consumes_its_snapshot_and_all_later_snapshots() {
    let empty = DevelopmentChainState::default();
    let hash = B256::repeat_byte(7);
    let edited = apply_edits(&empty, 1, 4, &[balance_edit(5)]);
    let (first, id) = edited.take_snapshot(2, 10_000, (4, hash), Vec::new());
    let (second, later) = first.take_snapshot(3, 11_000, (4, hash), Vec::new());
    assert_eq!((id, later), (0, 1));
    let advanced =
        apply_edits(&apply_edits(&second, 4, 4, &[balance_edit(6)]), 5, 7, &[balance_edit(7)]);
    let snapshot = advanced.snapshot(id).unwrap().clone();
    let reverted = advanced.after_revert(6, 60_000, id, &snapshot, ChainRules::default());
    assert_eq!(
        reverted.account_edits_at_block(4).unwrap(),
        edited.account_edits_at_block(4).unwrap()
    );
    assert_eq!(reverted.account_edits_at_block(7).unwrap(), None);
    assert_eq!((reverted.snapshot(0), reverted.snapshot(1)), (None, None));
    // The chain's clock resumes from the snapshot's time.
    assert_eq!(reverted.controls.chain_time_ms(60_500), 10_500);
    assert_eq!(DevelopmentChainState::from_bytes(&advanced.to_bytes().unwrap()), Ok(advanced));
    assert_eq!(DevelopmentChainState::from_bytes(&reverted.to_bytes().unwrap()), Ok(reverted));
}

#[test]
fn reset_restores_the_initial_dev_state() {
    let at_start = DevelopmentControls {
        automine: false,
        time_offset_ms: -9_000,
        ..DevelopmentControls::default()
    };
    let later = DevelopmentControls {
        impersonates_all: true,
        time_offset_ms: 7,
        ..DevelopmentControls::default()
    };
    let unmarked = DevelopmentChainState::default().with_controls(1, at_start.clone());
    assert_eq!(unmarked.after_reset(2, 10_000).controls, DevelopmentControls::default());
    let mut marked =
        unmarked.with_initial_controls_recorded(2, 10_000).with_controls(3, later.clone());
    let time_offset_ms = 1_000 - 60_000;
    let twice = marked.after_reset(4, 20_000).after_reset(5, 60_000);
    assert_eq!(twice.controls, DevelopmentControls { time_offset_ms, ..at_start });
    let preserved = marked.after_reset_keeping_controls(4, 60_000);
    assert_eq!(preserved.controls, DevelopmentControls { time_offset_ms, ..later });
    assert_eq!(
        (marked.reset_log_index, preserved.reset_log_index, twice.reset_log_index),
        (0, 4, 5)
    );
    marked = twice;
    marked.oldest_unwindable_block = 5;
    assert_eq!(DevelopmentChainState::from_bytes(&marked.to_bytes().unwrap()), Ok(marked));
}

#[test]
fn dev_state_encoding_is_stable() {
    let edited = apply_edits(&DevelopmentChainState::default(), 1, 4, &[balance_edit(5)]);
    let (stored, _) = edited.take_snapshot(2, 10_000, (4, B256::ZERO), Vec::new());
    let edits = hex::encode_prefixed(encode_state_diff(
        &edited.account_edits_at_block(4).unwrap().unwrap().merged_diff(),
    ));
    let transactions = hex::encode_prefixed(encode_stored_transactions(&[]));
    let hash = B256::ZERO;
    let controls = r#"{"automine":true,"blockTimeMs":null,"timeOffsetMs":0,"timestampInterval":null,"feeRecipient":null,"gasLimit":null,"impersonated":[],"impersonatesAll":false,"next":{"timestamp":null,"baseFee":null,"prevRandao":null,"beaconRoot":null},"owed":null}"#;
    let snapshot = format!(
        r#"{{"id":0,"block":[4,"{hash}"],"transactions":"{transactions}","edits":"{edits}","controls":{controls},"timeMs":10000}}"#
    );
    let expected = format!(
        r#"{{"index":2,"controls":{controls},"edits":{{"4":"{edits}"}},"moments":[{snapshot}],"nextMoment":1}}"#
    );
    assert_eq!(String::from_utf8(stored.to_bytes().unwrap()).unwrap(), expected);
}

#[test]
fn large_edits_are_encoded_once_and_only_from_cluster_version_8() {
    let large = AccountEdit { code: Some(vec![1; 100_000].into()), ..balance_edit(1) };
    let mut state = apply_edits(&DevelopmentChainState::default(), 1, 4, &[large]);
    for wei in 2..7 {
        (state, _) = state.take_snapshot(2 * wei, 0, (4, B256::ZERO), Vec::new());
        state = apply_edits(&state, 2 * wei + 1, 4, &[balance_edit(wei)]);
    }
    assert!(state.to_record().parts.is_empty());

    state.stores_parts = true;
    let decoded = DevelopmentChainState::from_bytes(&state.to_bytes().unwrap()).unwrap();
    assert_eq!(decoded, state);
    for state in [state, decoded] {
        let record = state.to_record();
        assert!(record.bytes.len() < 10_000);
        assert_eq!(record.parts.len(), 1);

        let hashes = record.parts.keys().copied().collect();
        assert_eq!(DevelopmentChainState::parts_missing_from(&record.bytes), Ok(hashes));
        let incomplete = DevelopmentChainState::from_bytes(&record.bytes).unwrap();
        assert!(incomplete.account_edits_at_block(4).is_err());
    }
}

#[test]
fn encoding_of_a_load_in_progress_is_stable() {
    let large = AccountEdit { code: Some(vec![1; 100_000].into()), ..balance_edit(1) };
    let empty = DevelopmentChainState { stores_parts: true, ..Default::default() };
    let state = apply_edits(&empty, 1, 4, &[large])
        .after_load_begins(2, 9)
        .after_loaded_block(3, 5, Some(LoadedAccountsLocation::Missing))
        .with_staged_accounts(4, B256::ZERO, vec![balance_edit(5)]);
    assert_eq!(DevelopmentChainState::from_bytes(&state.to_bytes().unwrap()).unwrap(), state);

    let layer = encode_state_diff(&state.account_edits_at_block(4).unwrap().unwrap().merged_diff());
    let hash = keccak256(&layer);
    let id = B256::ZERO;
    let staged = hex::encode_prefixed(format!(r#"[{{"address":"{ALICE}","balance":"0x5"}}]"#));
    let expected = format!(
        r#""loadTerm":9}},"edits":{{"4":{{"parts":["{hash}"],"rest":null}}}},"moments":[],"nextMoment":0,"loadedBlocks":[{{"first":5,"last":5,"accounts":"missing"}}],"storesParts":true,"lastLoadedBlock":5,"staged":["{id}"],"parts":{{"{id}":"{staged}","{hash}":"{layer}"}}}}"#
    );
    assert!(state.to_bytes().unwrap().ends_with(expected.as_bytes()));
}

#[test]
fn encoding_of_a_load_lease_is_stable() {
    let owner = LoadId { member: 2, process: [3; 8].into(), nonce: [4; 8].into() };
    let position = crate::RaftLogPosition { term: 5, leader: 1, index: 6 };
    let state = DevelopmentChainState::default().with_load_lease(position, owner);
    assert_eq!(DevelopmentChainState::from_bytes(&state.to_bytes().unwrap()).unwrap(), state);

    let expected = r#""loadLease":{"owner":{"member":2,"process":"0x0303030303030303","nonce":"0x0404040404040404"},"renewalTerm":5,"renewalIndex":6}}"#;
    assert!(state.to_bytes().unwrap().ends_with(expected.as_bytes()));
}

#[test]
fn snapshot_has_no_copy_of_the_impersonated_accounts_and_a_revert_keeps_them() {
    let controls = DevelopmentControls { impersonated: [ALICE].into(), ..Default::default() };
    let before = DevelopmentChainState::default().with_controls(1, controls.clone());
    let (state, id) = before.take_snapshot(2, 0, (0, B256::ZERO), Vec::new());
    let snapshot = state.snapshot(id).unwrap();
    assert_eq!(snapshot.controls.impersonated, BTreeSet::new());
    assert_eq!(state.after_revert(3, 0, id, snapshot, ChainRules::default()).controls, controls);
}

#[test]
fn edits_of_an_earlier_record_move_from_it_into_a_part() {
    let storage = (0..100_u64).map(|slot| (U256::from(slot), U256::MAX)).collect();
    let edited =
        apply_edits(&Default::default(), 1, 4, &[AccountEdit { storage, ..balance_edit(1) }]);
    let mut decoded = DevelopmentChainState::from_bytes(&edited.to_bytes().unwrap()).unwrap();
    assert_eq!(decoded.to_bytes().unwrap(), edited.to_bytes().unwrap());

    decoded.stores_parts = true;
    let record = decoded.to_record();
    assert!(record.bytes.len() < 1_000);
    assert_eq!(record.parts.len(), 1);
    let decoded = DevelopmentChainState::from_bytes(&decoded.to_bytes().unwrap()).unwrap();
    assert_eq!(
        decoded.account_edits_at_block(4).unwrap(),
        edited.account_edits_at_block(4).unwrap()
    );
}

#[test]
fn encoding_of_a_large_pool_is_stable() {
    let tx = TxEip1559 { input: vec![7; 2 << 20].into(), ..TxEip1559::default() };
    let tx = tx.into_signed(Signature::test_signature()).into();
    let pooled = vec![Arc::new(Recovered::new_unchecked(tx, ALICE))];
    let empty = DevelopmentChainState { stores_parts: true, ..Default::default() };
    let (state, _) = empty.take_snapshot(1, 0, (0, B256::ZERO), pooled.clone());

    let hash = keccak256(encode_stored_transactions(&pooled));
    let record = state.to_record();
    let expected = format!(r#""transactions":"0x","poolPart":"{hash}","edits":null"#);
    assert!(String::from_utf8_lossy(&record.bytes).contains(&expected));
    assert_eq!(DevelopmentChainState::parts_missing_from(&record.bytes), Ok([hash].into()));
    assert_eq!(DevelopmentChainState::from_bytes(&state.to_bytes().unwrap()), Ok(state));
}
