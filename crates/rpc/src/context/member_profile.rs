//! Describes this member to a forwarder.

use super::{RpcApi, key_label::KeyLabelExchange};
use blockraft_rpc_transport::protocol::{
    HistoryRetention, MemberExposure, MemberProfile, SettingHashes,
};

/// Returns this member's current profile, with or without the members' addresses.
pub(crate) fn member_profile(api: &RpcApi, shows_addresses: bool) -> MemberProfile {
    let store = &api.store;
    let key_label = api.key_exchange.as_ref().map(KeyLabelExchange::label);
    let keys = [(MemberProfile::KEYS_SETTING, format!("{key_label:?}"))];
    let limits = [
        (MemberProfile::VERSION_SETTING, env!("CARGO_PKG_VERSION").to_owned()),
        (MemberProfile::STATES_SETTING, store.state_retention_blocks().to_string()),
        (MemberProfile::BLOCKS_SETTING, store.retained_block_count().to_string()),
    ];
    let accounts = [
        ("accounts", format!("{:?}", api.wallet.addresses())),
        ("--faucet", format!("{:?}", api.dev_chain.faucet_balance)),
    ];

    let gap_end = |first_stored: u64, retained_count: u64| {
        let first_retained = store.head_number().saturating_sub(retained_count);
        if first_stored > first_retained + 1 { first_stored } else { 0 }
    };
    let first_block = store.first_available_block().unwrap_or(u64::MAX);
    let mut replicating_members =
        if shows_addresses { api.backend.replicating_members() } else { Vec::new() };
    // No other address can be dialled, or be sent in a header.
    replicating_members.retain(|(_, address)| address.bytes().all(|it| it.is_ascii_graphic()));

    MemberProfile {
        access: SettingHashes::new(api.compared_flags.access.iter().chain(&keys)),
        limits: SettingHashes::new(api.compared_flags.limits.iter().chain(&limits)),
        accounts: SettingHashes::new(&accounts),
        is_fork: api.fork_backend().is_some(),
        defaults_to_pending: api.rules.estimates_on_pending_state,
        lacks_blocks_below: gap_end(first_block, store.retained_block_count()),
        lacks_states_below: gap_end(store.oldest_state_block(), store.state_retention_blocks()),
        replicating_members,
        withholds_addresses: !shows_addresses,
        is_quarantined: api.backend.is_quarantined(),
        retention: HistoryRetention {
            block_count: store.retained_block_count(),
            state_count: store.state_retention_blocks(),
        },
        exposure: MemberExposure {
            has_test_key: api.access.has_test_key(),
            has_admin_key: api.key_exchange.as_ref().is_some_and(|keys| keys.has_admin_key),
            namespaces: api.namespaces.clone(),
        },
    }
}
