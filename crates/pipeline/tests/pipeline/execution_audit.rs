//! The execution audit accepts the blocks that a leader builds, and names the place at which a
//! block has been changed.

use super::ChainTestHarness;
use alloy_consensus::Eip658Value;
use alloy_primitives::{Address, Log, U256};
use blockraft_pipeline::chain::{BlockAuditJob, ExecutionAuditMode};
use blockraft_primitives::{
    AccountChange, AccountDiff, CommittedBlock, SealedBlock, SlotChange, StateDiff, StateReader,
};
use blockraft_replica::{BlockAuditVerdict, ExecutionDifference};
use std::{ops::ControlFlow, sync::Arc, time::Duration};

pub(super) fn verdict(job: &BlockAuditJob) -> BlockAuditVerdict {
    job.run(None, &mut |_| ControlFlow::Continue(())).unwrap()
}

/// Builds and applies a block of random transactions, which may be empty.
fn mine(harness: &mut ChainTestHarness) {
    harness.admit_random_transactions();
    let proposal = harness.build();
    harness.apply_block(&proposal.encoded_entry);
}

/// Audits the job's block after `change`, and returns the difference.
fn difference_after(
    job: &mut BlockAuditJob,
    change: impl FnOnce(&mut SealedBlock, &mut StateDiff),
) -> Option<ExecutionDifference> {
    let original = job.committed.clone();
    let (mut block, mut diff) = ((*original.block).clone(), (*original.diff).clone());
    change(&mut block, &mut diff);
    diff.accounts.sort_by_key(|account| account.address);
    job.committed =
        CommittedBlock { block: Arc::new(block), diff: Arc::new(diff), access_list: None };
    let verdict = verdict(job);
    job.committed = original;
    match verdict {
        BlockAuditVerdict::Differs(difference) => Some(*difference),
        _ => None,
    }
}

fn assert_changed_receipts_are_found(job: &mut BlockAuditJob) {
    let changes: [fn(&mut SealedBlock, usize); 4] = [
        |block, index| {
            let status = &mut block.receipts[index].status;
            *status = Eip658Value::Eip658(!status.coerce_status());
        },
        |block, index| block.receipts[index].cumulative_gas_used += 1,
        |block, index| block.receipts[index].logs.push(Log::default()),
        // Its nonce has been used.
        |block, index| block.transactions[index] = block.transactions[0].clone(),
    ];
    for index in 1..job.committed.block.transactions.len() {
        for change in changes {
            let found = difference_after(job, |block, _| change(block, index)).unwrap();
            assert_eq!((found.tx_index, found.address), (Some(index), None), "{found:?}");
        }
    }
}

/// Returns the number of changed slots that were found.
fn assert_changed_state_is_found(job: &mut BlockAuditJob) -> usize {
    let mut slot_count = 0;
    for (index, original) in job.committed.diff.accounts.clone().into_iter().enumerate() {
        let address = Some(original.address);
        if let AccountChange::Set(mut account) = original.change {
            account.balance += U256::ONE;
            for change in [AccountChange::Set(account), AccountChange::Deleted] {
                let found = difference_after(job, |_, diff| diff.accounts[index].change = change);
                assert_eq!(found.map(|found| (found.address, found.slot)), Some((address, None)));
            }
        }
        for (position, SlotChange { slot, .. }) in original.storage.into_iter().enumerate() {
            let found = difference_after(job, |_, diff| {
                diff.accounts[index].storage[position].value += U256::ONE
            });
            assert_eq!(found.map(|found| (found.address, found.slot)), Some((address, Some(slot))));
            slot_count += 1;
        }
    }

    let sender = job.committed.block.transactions[0].signer();
    let found = difference_after(job, |_, diff| diff.accounts.retain(|it| it.address != sender));
    assert_eq!(found.unwrap().address, Some(sender));
    slot_count
}

#[test]
fn audit_names_the_transaction_account_or_slot_that_differs() {
    let dir = tempfile::tempdir().unwrap();
    let mut harness = ChainTestHarness::new(dir.path(), &[("shanghai", 0)], 41);
    let mut jobs = harness.chain.audit.start(ExecutionAuditMode::All).unwrap();
    let mut slot_count = 0;
    for _ in 0..20 {
        mine(&mut harness);
        let Ok(mut job) = jobs.try_recv() else { continue };
        assert_eq!(verdict(&job), BlockAuditVerdict::Equal);
        assert_changed_receipts_are_found(&mut job);
        slot_count += assert_changed_state_is_found(&mut job);
    }
    assert!(slot_count > 5, "{slot_count}");
}

#[test]
fn audit_accepts_a_diff_that_repeats_values_of_the_parent_state() {
    let dir = tempfile::tempdir().unwrap();
    let mut harness = ChainTestHarness::new(dir.path(), &[("shanghai", 0), ("cancun", 0)], 42);
    let mut jobs = harness.chain.audit.start(ExecutionAuditMode::All).unwrap();
    let mut job = loop {
        mine(&mut harness);
        if let Ok(job) = jobs.try_recv() {
            break job;
        }
    };

    let untouched = alloy_eips::eip2935::HISTORY_STORAGE_ADDRESS;
    let account = harness.expected_state.account(untouched).unwrap().unwrap();
    let zero = vec![SlotChange { slot: U256::ONE, value: U256::ZERO }];
    let repeats = [
        (untouched, AccountChange::Set(account), false, Vec::new()),
        (untouched, AccountChange::Unchanged, false, zero),
        (untouched, AccountChange::Unchanged, true, Vec::new()),
        (Address::repeat_byte(0xaa), AccountChange::Deleted, true, Vec::new()),
    ];
    for (address, change, storage_wiped, storage) in repeats {
        let repeat = AccountDiff { address, change, storage_wiped, storage };
        assert_eq!(difference_after(&mut job, |_, diff| diff.accounts.push(repeat)), None);
    }
}

#[test]
fn a_sample_is_one_block_at_a_time_and_ends_with_the_budget() {
    let dir = tempfile::tempdir().unwrap();
    let mut harness = ChainTestHarness::new(dir.path(), &[("shanghai", 0)], 43);
    assert!(harness.chain.audit.start(ExecutionAuditMode::Off).is_none());
    let mut jobs = harness.chain.audit.start(ExecutionAuditMode::Sample).unwrap();
    for _ in 0..2 {
        (0..5).for_each(|_| mine(&mut harness));
        assert_eq!(jobs.len(), 1);
        jobs.try_recv().unwrap();
    }

    harness.chain.audit.charge(Duration::from_secs(3600));
    (0..5).for_each(|_| mine(&mut harness));
    assert!(jobs.is_empty());
}

#[test]
fn a_difference_becomes_evidence_and_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    let mut harness = ChainTestHarness::new(dir.path(), &[("shanghai", 0)], 44);
    let mut jobs = harness.chain.audit.start(ExecutionAuditMode::All).unwrap();
    (0..3).for_each(|_| mine(&mut harness));
    let mut job = jobs.try_recv().unwrap();
    let audit = &harness.chain.audit;
    assert_eq!(audit.warning(), None);

    let found = difference_after(&mut job, |block, _| block.receipts[0].cumulative_gas_used = 1);
    audit.report(&job.committed, found.unwrap());
    let block = &job.committed.block;
    let expected = format!(
        "block {}, transaction 0 ({}): cumulative gas used 1, expected {}",
        block.number(),
        block.transactions[0].tx_hash(),
        block.receipts[0].cumulative_gas_used
    );
    assert_eq!(audit.differences.borrow()[0].to_string(), expected);
    assert!(audit.warning().unwrap().starts_with(&format!("block {} differs", block.number())));
}
