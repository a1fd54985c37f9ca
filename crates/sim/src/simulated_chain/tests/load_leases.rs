//! The lease of a load, across the commands of other clients, elections and crashes.

use super::*;
use alloy_primitives::B64;
use blockraft_primitives::{
    DevelopmentChainState, DevelopmentCommandOutcome, DevelopmentControlChange, LoadId,
};

const FIRST: LoadId = LoadId { member: 1, process: B64::ZERO, nonce: B64::ZERO };
const SECOND: LoadId = LoadId { nonce: B64::repeat_byte(1), ..FIRST };

/// Returns a chain with snapshot 0, on which [`FIRST`] has acquired the lease in the last entry.
fn leased_chain() -> SimulatedChain {
    let (mut chain, _) = chain_with_one_block();
    apply_with_crashes(&mut chain, |chain| {
        let after = chain.settings().stored_form().index;
        let content = SettingsEntryContent::Version(ClusterVersion::V9);
        LogEntry::Settings(Box::new(SettingsLogEntry { after, content }))
    });
    apply_command(&mut chain, DevelopmentCommand::Snapshot);
    apply_command(&mut chain, DevelopmentCommand::AcquireLoadLease(FIRST));
    chain
}

fn apply_command(chain: &mut SimulatedChain, command: DevelopmentCommand) {
    apply_with_crashes(chain, |chain| chain.development_command_entry(command));
}

fn is_paused(chain: &SimulatedChain) -> bool {
    chain.development_state().controls.load_term.is_some()
}

fn with_lease(load: LoadId, command: DevelopmentCommand) -> DevelopmentCommand {
    DevelopmentCommand::WithLoadLease { load, command: Box::new(command) }
}

/// Returns a command that appends two blocks to the head.
fn two_blocks(chain: &SimulatedChain) -> DevelopmentCommand {
    let mark = Some(LoadedAccountsLocation::Missing);
    let saved = chain.saved_blocks(2).into_iter();
    let blocks = saved.map(|block| LoadedBlock { block, mark, staged: Vec::new() });
    DevelopmentCommand::LoadBlocks(blocks.collect())
}

/// Asserts that each command which a load may send is refused, and changes nothing.
fn assert_fenced(chain: &mut SimulatedChain, load: LoadId) {
    let edits = vec![AccountEdit { nonce: Some(5), ..AccountEdit::default() }];
    let writes = [
        two_blocks(chain),
        DevelopmentCommand::StageAccounts { id: B256::ZERO, edits: edits.clone() },
        DevelopmentCommand::Edit(edits),
        DevelopmentCommand::MarkLoaded(LoadedBlockRange::with_edits(1, 1)),
        DevelopmentCommand::Set(DevelopmentControlChange::Time(5)),
        DevelopmentCommand::Mine { blocks: 1, interval: None },
    ];
    let mut commands = Vec::from(writes.map(|command| with_lease(load, command)));
    commands.push(DevelopmentCommand::RenewLoadLease(load));
    commands.push(DevelopmentCommand::ReleaseLoadLease(load));

    let head = chain.head().hash();
    let state = chain.development_state();
    for command in commands {
        let entry = chain.development_command_entry(command.clone()).encode();
        let (result, _) = chain.apply_entry(next_position(chain), &entry).unwrap();
        chain.persist(1);
        let AppliedEntryResult::Development(response) = result else { panic!("{result:?}") };
        assert_eq!(response.outcome, DevelopmentCommandOutcome::LoadLeaseNotHeld, "{command:?}");
        assert_eq!(chain.head().hash(), head, "{command:?}");
        assert_eq!(chain.development_state(), state, "{command:?}");
    }
}

#[test]
fn commands_of_other_clients_and_loads_neither_renew_nor_end_a_lease() {
    for command in [
        DevelopmentCommand::Set(DevelopmentControlChange::IncreaseTime(1)),
        DevelopmentCommand::Snapshot,
        DevelopmentCommand::MarkStart,
        DevelopmentCommand::Revert(99),
        DevelopmentCommand::RollbackTo { number: 99 },
        DevelopmentCommand::BeginLoad,
        DevelopmentCommand::EndLoad,
        DevelopmentCommand::AcquireLoadLease(SECOND),
        DevelopmentCommand::ExpireLoadLease { renewal_index: 0 },
    ] {
        let mut chain = leased_chain();
        let lease = chain.development_state().load_lease;
        apply_command(&mut chain, command.clone());
        assert_fenced(&mut chain, SECOND);
        assert_eq!(chain.development_state().load_lease, lease, "{command:?}");
        assert!(is_paused(&chain), "{command:?}");

        let blocks = two_blocks(&chain);
        apply_command(&mut chain, with_lease(FIRST, blocks));
        assert_eq!(chain.head().number, 3, "{command:?}");
    }
}

#[test]
fn load_writes_nothing_after_any_end_of_its_lease() {
    let renewal_index = leased_chain().applied_index();
    let pause = DevelopmentCommand::Set(DevelopmentControlChange::PauseInstantBlocks);
    for command in [
        DevelopmentCommand::ReleaseLoadLease(FIRST),
        DevelopmentCommand::ExpireLoadLease { renewal_index },
        DevelopmentCommand::Revert(0),
        DevelopmentCommand::Rollback { depth: 1 },
        DevelopmentCommand::RollbackTo { number: 0 },
        DevelopmentCommand::Reset,
        DevelopmentCommand::ResetChain,
    ] {
        let mut chain = leased_chain();
        apply_command(&mut chain, with_lease(FIRST, pause.clone()));
        assert!(chain.development_state().controls.pauses_instant_blocks);

        apply_command(&mut chain, command.clone());
        assert!(!is_paused(&chain), "{command:?}");
        assert!(!chain.development_state().controls.pauses_instant_blocks, "{command:?}");
        assert_fenced(&mut chain, FIRST);

        apply_command(&mut chain, DevelopmentCommand::AcquireLoadLease(SECOND));
        assert!(chain.development_state().is_leased_to(SECOND), "{command:?}");
        assert_fenced(&mut chain, FIRST);
    }
}

#[test]
fn renewal_that_precedes_an_expiry_in_the_log_keeps_the_lease() {
    let mut chain = leased_chain();
    let renewal_index = chain.applied_index();
    apply_command(&mut chain, DevelopmentCommand::RenewLoadLease(FIRST));
    apply_command(&mut chain, DevelopmentCommand::ExpireLoadLease { renewal_index });
    assert!(chain.development_state().is_leased_to(FIRST));
    assert!(chain.development_state().accepts_block_built_at(renewal_index));
}

#[test]
fn election_ends_only_a_pause_without_a_lease() {
    for has_lease in [false, true] {
        let mut chain = leased_chain();
        if !has_lease {
            apply_command(&mut chain, DevelopmentCommand::ReleaseLoadLease(FIRST));
            apply_command(&mut chain, DevelopmentCommand::BeginLoad);
        }
        let position = RaftLogPosition { term: 2, ..next_position(&chain) };
        chain.apply_entry(position, &LogEntry::Leadership { id: 7 }.encode()).unwrap();
        assert_eq!(is_paused(&chain), has_lease);
    }
}

#[test]
fn block_time_of_a_client_ends_the_pause_and_lets_the_load_continue() {
    let mut chain = leased_chain();
    apply_command(&mut chain, DevelopmentCommand::Set(DevelopmentControlChange::BlockTimeMs(9)));
    apply_command(&mut chain, DevelopmentCommand::RenewLoadLease(FIRST));
    assert!(!is_paused(&chain));
    assert!(chain.development_state().is_leased_to(FIRST));
}

#[test]
fn state_that_was_recorded_during_a_load_brings_back_no_pause() {
    for command in [DevelopmentCommand::Revert(1), DevelopmentCommand::Reset] {
        let mut chain = leased_chain();
        apply_command(&mut chain, DevelopmentCommand::Snapshot);
        apply_command(&mut chain, DevelopmentCommand::MarkStart);
        apply_command(&mut chain, DevelopmentCommand::ReleaseLoadLease(FIRST));
        apply_command(&mut chain, command.clone());
        assert!(!is_paused(&chain), "{command:?}");
        assert_fenced(&mut chain, FIRST);
    }
}

#[test]
fn stored_state_keeps_whether_edits_come_from_a_load() {
    let edits = vec![AccountEdit { nonce: Some(5), ..AccountEdit::default() }];
    for (command, expected) in [
        (DevelopmentCommand::Edit(edits.clone()), false),
        (DevelopmentCommand::LoadAccounts(edits), true),
    ] {
        let mut chain = leased_chain();
        apply_command(&mut chain, command);
        let stored =
            DevelopmentChainState::from_bytes(&chain.development_state().to_bytes().unwrap());
        let stored = stored.unwrap();
        let edits = stored.account_edits_at_block(chain.head().number).unwrap().unwrap();
        assert_eq!(edits.has_loaded_accounts, expected);
    }
}
