//! Validates entries before they are applied. The checks read only replicated state, so all members reach the same verdict.

use super::Chain;
use alloy_consensus::{Header, Sealed};
use blockraft_execution::{BlockAttributes, next_header};
use blockraft_primitives::{BlockEntry, ClusterVersion, EntryError, Settings};

impl Chain {
    /// The reason why a block on the head cannot be applied, if there is one.
    pub(super) fn check_block(
        &self,
        settings: &Settings,
        head: &Sealed<Header>,
        entry: &BlockEntry,
    ) -> Result<(), String> {
        self.pool.read().check_block(entry).map_err(|error| error.to_string())?;
        // Earlier releases apply any header, and test methods set any.
        let is_checked = settings.version() >= ClusterVersion::V2
            && settings.record().genesis.is_some()
            && !settings.is_for_development();
        match is_checked.then(|| wrong_field(settings, head, &entry.header)).flatten() {
            Some(field) => {
                Err(format!("its {field} does not follow the settings and forks in force"))
            }
            None => Ok(()),
        }
    }
}

/// Whether a newer release may be able to decode the entry. Skipping such an entry would make members differ.
pub(super) fn may_be_newer(error: &EntryError) -> bool {
    !matches!(error, EntryError::Empty | EntryError::Malformed(_) | EntryError::Rlp(_))
}

/// Returns the first header field that violates the settings or the fork rules.
fn wrong_field(settings: &Settings, parent: &Sealed<Header>, got: &Header) -> Option<&'static str> {
    let options = settings.at(got.number);
    let attributes = BlockAttributes {
        timestamp: got.timestamp,
        gas_limit: options.gas_limit.unwrap_or(parent.gas_limit),
        gasless: options.gasless,
        ..BlockAttributes::default()
    };
    let expected = next_header(settings.spec(), parent, &attributes);
    let fork_fields = |header: &Header| {
        [
            header.withdrawals_root.is_some(),
            header.blob_gas_used.is_some(),
            header.parent_beacon_block_root.is_some(),
            header.requests_hash.is_some(),
            header.block_access_list_hash.is_some(),
            header.slot_number.is_some(),
        ]
    };
    // Unless a setting names the recipient, the leader's flag may.
    let recipient = settings.set_at(got.number).fee_recipient;
    let checks = [
        ("timestamp", got.timestamp >= parent.timestamp),
        ("set of header fields", fork_fields(got) == fork_fields(&expected)),
        ("gas limit", got.gas_limit == expected.gas_limit),
        ("base fee", got.base_fee_per_gas == expected.base_fee_per_gas),
        ("excess blob gas", got.excess_blob_gas == expected.excess_blob_gas),
        ("fee recipient", recipient.is_none_or(|recipient| got.beneficiary == recipient)),
    ];
    checks.into_iter().find(|(_, holds)| !holds).map(|(field, _)| field)
}
