//! The old chain's settings that a take-over retains and those that it drops, for a running cluster
//! and for a stopped directory.

use blockraft_primitives::SettingsChange;
use blockraft_replica::BlockProposer;
use blockraft_storage::Store;

/// Returns the settings change that retains the head's gas limit and block periods after a
/// take-over, where the cluster's blocks would otherwise return to those of block 0. A value that
/// the operator has chosen is not overridden.
pub fn settings_retained_by_take_over(store: &Store) -> Option<SettingsChange> {
    let settings = store.settings();
    let head = store.head();
    let signers =
        settings.spec().poa_schedule().filter(|signers| signers.rules_for_header(&head).is_some());
    if signers.is_none() && BlockProposer::is_cluster_block(&head) {
        // The settings of a BlockRaFT upstream were adopted.
        return None;
    }
    let next = head.number + 1;
    let set = settings.merged_changes_at(next);
    let options = settings.options_at(next);
    let mut retained = SettingsChange::default();
    if set.gas_limit.is_none() && store.genesis().options.gas_limit.is_none() {
        retained.gas_limit = Some(head.gas_limit).filter(|limit| Some(*limit) != options.gas_limit);
    }
    if let Some(signers) = signers {
        let first = signers.rules_at_height(0);
        let last = signers.rules_at_timestamp(next, head.timestamp);
        // An option that differs from the first period was written into `config.blockraft`.
        let period = |set: Option<u64>, option: u64, first: Option<u64>, last: Option<u64>| {
            last.filter(|last| {
                *last != option && set.is_none() && first.is_none_or(|first| first == option)
            })
        };
        retained.block_time_ms = period(
            set.block_time_ms,
            options.block_time_ms,
            first.block_time_ms,
            last.block_time_ms,
        );
        retained.empty_block_time_ms = period(
            set.empty_block_time_ms,
            options.empty_block_time_ms,
            first.empty_block_time_ms,
            last.empty_block_time_ms,
        );
    }
    (retained != SettingsChange::default())
        .then_some(SettingsChange { from_block: Some(next), ..retained })
}

/// Describes the followed or imported chain's settings that are dropped if the cluster takes over
/// block production at the head.
pub fn settings_lost_by_chain_take_over(store: &Store) -> Vec<String> {
    let settings = store.settings();
    let head = store.head();
    let mut dropped = vec![
        "the old nodes' allowlists, if they had any; this cluster's own allowlists apply (see \
         `blockraft settings show`)"
            .to_owned(),
    ];
    if let Some(signers) =
        settings.spec().poa_schedule().filter(|signers| signers.rules_for_header(&head).is_some())
    {
        let rules = signers.rules_at_timestamp(head.number, head.timestamp);
        let recipient = settings.options_at(head.number + 1).fee_recipient;
        if rules.beneficiary != Some(recipient) {
            dropped.push(format!(
                "the recipient of priority fees, which is now {recipient} (`--fee-recipient`)"
            ));
        }
        if rules.reward > 0 {
            dropped.push(format!("the block reward of {} wei", rules.reward));
        }
        if signers.has_transition_after(&head) {
            dropped.push(
                "the genesis file's `config.transitions` that have not taken effect yet".to_owned(),
            );
        }
    }
    dropped
}
