//! Checks a leader's block before it is applied. Followers do not execute it, so the checks cover
//! its place in the chain, its references to the pool, and its header. The caller's trie checks the
//! state root.

use crate::{
    Append, BlockFault, ChainView, Rejection, ReplicaError, SerialStage, Step, Update, step::Body,
};
use alloy_consensus::{Header, Sealed};
use blockraft_execution::{BlockAttributes, next_header};
use blockraft_primitives::{BlockEntry, ClusterVersion, LogPosition, Settings};

/// Returns the step that appends or rejects the block.
pub(crate) fn step(
    chain: &impl ChainView,
    position: LogPosition,
    entry: Box<BlockEntry>,
) -> Result<Step, ReplicaError> {
    if let Some(rejection) = check(chain, &entry)? {
        return Ok(Update::rejection(position, rejection).into());
    }
    let hash = entry.header.hash_slow();
    Ok(Step::Append(Box::new(Append { position, is_last: true, hash, body: Body::Own(entry) })))
}

/// Returns the reason to reject the block, if there is one.
pub(crate) fn check(
    chain: &impl ChainView,
    entry: &BlockEntry,
) -> Result<Option<Rejection>, ReplicaError> {
    let head = chain.head();
    let settings = chain.settings();
    let header = &entry.header;
    let reject = |rejection| Ok(Some(rejection));
    if !chain.development().holds_for(entry.pool_index) {
        return reject(Rejection::Stale);
    }
    if !is_child(header, &head) {
        return reject(Rejection::NotOnHead);
    }
    if !settings.hold_for(entry.pool_index) {
        return reject(Rejection::Stale);
    }
    if let Some(fork) = settings.missing_fork(header.number, header.timestamp) {
        return Err(ReplicaError::MissingFork { fork: fork.to_owned() });
    }
    if let Err(error) = chain.pool_for(SerialStage::Include).check_block(entry) {
        return reject(Rejection::invalid(header, BlockFault::Pool(error)));
    }
    // Logs of cluster version 1 were applied without this check, and test methods may set any
    // header field.
    let is_checked = settings.version() >= ClusterVersion::V2
        && settings.record().genesis.is_some()
        && !settings.is_for_development();
    if is_checked && let Some(field) = wrong_field(&settings, &head, header) {
        return reject(Rejection::invalid(header, BlockFault::Header(field)));
    }
    Ok(None)
}

/// Returns whether `header` directly follows `parent`.
pub(crate) fn is_child(header: &Header, parent: &Sealed<Header>) -> bool {
    header.parent_hash == parent.hash() && header.number == parent.number + 1
}

/// Returns the first header field that violates the settings or the hardfork's rules.
fn wrong_field(
    settings: &Settings,
    parent: &Sealed<Header>,
    actual: &Header,
) -> Option<&'static str> {
    let options = settings.at(actual.number);
    let attributes = BlockAttributes {
        timestamp: actual.timestamp,
        gas_limit: options.gas_limit.unwrap_or(parent.gas_limit),
        gasless: options.gasless,
        ..BlockAttributes::default()
    };
    let expected = next_header(settings.spec(), parent, &attributes);
    let hardfork_fields = |header: &Header| {
        [
            header.withdrawals_root.is_some(),
            header.blob_gas_used.is_some(),
            header.parent_beacon_block_root.is_some(),
            header.requests_hash.is_some(),
            header.block_access_list_hash.is_some(),
            header.slot_number.is_some(),
        ]
    };
    // If no setting specifies the fee recipient, the leader's flag may choose any.
    let recipient = settings.set_at(actual.number).fee_recipient;
    let checks = [
        ("timestamp", actual.timestamp >= parent.timestamp),
        ("set of header fields", hardfork_fields(actual) == hardfork_fields(&expected)),
        ("gas limit", actual.gas_limit == expected.gas_limit),
        ("base fee", actual.base_fee_per_gas == expected.base_fee_per_gas),
        ("excess blob gas", actual.excess_blob_gas == expected.excess_blob_gas),
        ("fee recipient", recipient.is_none_or(|recipient| actual.beneficiary == recipient)),
    ];
    checks.into_iter().find(|(_, holds)| !holds).map(|(field, _)| field)
}
