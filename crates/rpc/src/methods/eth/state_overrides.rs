//! The state overrides of a call.

use alloy_primitives::Address;
use alloy_rpc_types_eth::state::AccountOverride;
use serde::{Deserialize, Deserializer, de::Error as _};
use serde_json::value::{RawValue, to_raw_value};
use std::collections::BTreeMap;

/// The state overrides of a call, by account. Each stays JSON until it is applied, because even an
/// empty one takes hundreds of bytes when it is decoded.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(transparent)]
pub struct StateOverrides(BTreeMap<Address, EncodedAccountOverride>);

/// The JSON of a valid [`AccountOverride`].
#[derive(Clone, Debug)]
struct EncodedAccountOverride {
    json: Box<RawValue>,
    move_precompile_to: Option<Address>,
}

impl StateOverrides {
    /// Creates state overrides that affect only one account.
    pub fn for_account(address: Address, account: &AccountOverride) -> Self {
        let json = to_raw_value(account).expect("plain fields serialise");
        let encoded =
            EncodedAccountOverride { json, move_precompile_to: account.move_precompile_to };
        Self(BTreeMap::from([(address, encoded)]))
    }

    /// Returns each account with the address to which its precompile is moved, if any.
    pub(crate) fn accounts_with_precompile_moves(&self) -> Vec<(Address, Option<Address>)> {
        self.0.iter().map(|(address, account)| (*address, account.move_precompile_to)).collect()
    }

    /// Decodes the overrides one at a time, and skips those that change nothing.
    pub(crate) fn into_accounts(self) -> impl Iterator<Item = (Address, AccountOverride)> {
        self.0.into_iter().filter_map(|(address, encoded)| {
            let account: AccountOverride =
                serde_json::from_str(encoded.json.get()).expect("it was decoded before");
            (account != AccountOverride::default()).then_some((address, account))
        })
    }
}

impl<'de> Deserialize<'de> for EncodedAccountOverride {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = Box::<RawValue>::deserialize(deserializer)?;
        let account: AccountOverride =
            serde_json::from_str(json.get()).map_err(D::Error::custom)?;
        Ok(Self { json, move_precompile_to: account.move_precompile_to })
    }
}
