//! Allowlists: the accounts that may send transactions, and those that may deploy contracts.
//!
//! They are rules of admission, not of block validity. An absent list allows every account, and an
//! empty list allows none.

use crate::limits::ALLOWLIST_ADDRESS_COUNT_MAX;
use alloy_primitives::{Address, map::AddressSet};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use std::{fmt, sync::Arc};

/// An allowlist of account addresses. Clones share their memory. It is serialized as an array in
/// ascending order.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Allowlist(Arc<AddressSet>);

/// A chain's allowlists of transaction senders and contract deployers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Allowlists {
    /// The accounts that may send transactions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub senders: Option<Allowlist>,
    /// The accounts that may deploy contracts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deployers: Option<Allowlist>,
}

/// A change of one allowlist.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub enum AllowlistChange {
    /// Removes the allowlist, so that every account is allowed.
    Any,
    /// Replaces the whole allowlist. The leader writes the difference to the Raft log as an
    /// [`Self::Edit`].
    Replace(Allowlist),
    /// Adds accounts to the allowlist and removes others. When applied from the Raft log, it
    /// creates the allowlist if there is none.
    Edit {
        /// The accounts to add.
        add: Vec<Address>,
        /// The accounts to remove.
        remove: Vec<Address>,
    },
}

/// The reason why a change of an allowlist is refused. The texts are Besu's, because clients match
/// on them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum AllowlistError {
    /// The allowlist to edit does not exist.
    #[error("Account allowlist has not been enabled")]
    NotEnabled,
    /// The allowlist edit neither adds nor removes an account.
    #[error("Request contains an empty list of accounts")]
    Empty,
    /// The allowlist edit contains this account twice.
    #[error("Request contains duplicate accounts")]
    Duplicate(Address),
    /// The account to add is already in the allowlist.
    #[error("Cannot add an existing account to allowlist")]
    Existing(Address),
    /// The account to remove is not in the allowlist.
    #[error("Cannot remove an absent account from allowlist")]
    Absent(Address),
    /// The allowlist would exceed its maximum length.
    #[error(
        "an allowlist can hold at most {ALLOWLIST_ADDRESS_COUNT_MAX} accounts, but this one has {got}"
    )]
    TooLong {
        /// The number of accounts that the allowlist would have.
        got: usize,
    },
}

impl Allowlist {
    /// Creates an allowlist of these accounts, ignoring duplicates.
    ///
    /// # Errors
    /// [`AllowlistError::TooLong`] if there are too many.
    pub fn new(accounts: impl IntoIterator<Item = Address>) -> Result<Self, AllowlistError> {
        let accounts = AddressSet::from_iter(accounts);
        validate_allowlist_len(accounts.len())?;
        Ok(Self(Arc::new(accounts)))
    }

    /// Returns whether the allowlist contains the account.
    pub fn contains(&self, account: &Address) -> bool {
        self.0.contains(account)
    }

    /// Returns the number of accounts.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether the allowlist contains no account.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the accounts in ascending order.
    pub fn to_sorted_vec(&self) -> Vec<Address> {
        sorted_addresses(self.0.iter())
    }
}

impl Allowlists {
    /// Returns whether neither allowlist is set, so that every account may send and deploy.
    pub fn allows_all_accounts(&self) -> bool {
        self.senders.is_none() && self.deployers.is_none()
    }
}

impl AllowlistChange {
    /// Validates a requested allowlist change against the current `list`, and returns the change to
    /// write to the Raft log.
    ///
    /// # Errors
    /// An edit needs a list, and each of its accounts must change that list.
    pub fn resolve_against(&self, list: Option<&Allowlist>) -> Result<Self, AllowlistError> {
        match self {
            Self::Any => Ok(Self::Any),
            Self::Replace(new) => {
                let old = list.cloned().unwrap_or_default();
                let add = new.0.difference(&old.0);
                let remove = old.0.difference(&new.0);
                Ok(Self::Edit { add: sorted_addresses(add), remove: sorted_addresses(remove) })
            }
            Self::Edit { add, remove } => {
                validate_allowlist_edit(list.ok_or(AllowlistError::NotEnabled)?, add, remove)?;
                Ok(self.clone())
            }
        }
    }

    /// Applies this change to `list`, and returns the resulting allowlist.
    pub(crate) fn apply(&self, list: Option<Allowlist>) -> Option<Allowlist> {
        match self {
            Self::Any => None,
            Self::Replace(new) => Some(new.clone()),
            Self::Edit { add, remove } => {
                let mut list = list.unwrap_or_default();
                let accounts = Arc::make_mut(&mut list.0);
                for account in remove {
                    accounts.remove(account);
                }
                accounts.extend(add);
                Some(list)
            }
        }
    }
}

/// Validates an allowlist edit, with the checks in the same order as Besu's.
fn validate_allowlist_edit(
    list: &Allowlist,
    add: &[Address],
    remove: &[Address],
) -> Result<(), AllowlistError> {
    if add.is_empty() && remove.is_empty() {
        return Err(AllowlistError::Empty);
    }
    let mut seen = AddressSet::default();
    if let Some(account) = add.iter().chain(remove).find(|account| !seen.insert(**account)) {
        return Err(AllowlistError::Duplicate(*account));
    }
    if let Some(account) = add.iter().find(|account| list.contains(account)) {
        return Err(AllowlistError::Existing(*account));
    }
    if let Some(account) = remove.iter().find(|account| !list.contains(account)) {
        return Err(AllowlistError::Absent(*account));
    }
    validate_allowlist_len(list.len() + add.len() - remove.len())
}

fn validate_allowlist_len(len: usize) -> Result<(), AllowlistError> {
    if len > ALLOWLIST_ADDRESS_COUNT_MAX {
        Err(AllowlistError::TooLong { got: len })
    } else {
        Ok(())
    }
}

fn sorted_addresses<'a>(accounts: impl Iterator<Item = &'a Address>) -> Vec<Address> {
    let mut accounts: Vec<Address> = accounts.copied().collect();
    accounts.sort_unstable();
    accounts
}

impl fmt::Debug for Allowlist {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Allowlist({} accounts)", self.len())
    }
}

impl Serialize for Allowlist {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.to_sorted_vec().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Allowlist {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let parse = |text: &String| {
            text.parse::<Address>().map_err(|_| {
                let text = text.escape_debug().to_string();
                format!("`{text:.60}` in an allowlist is not an address")
            })
        };
        let texts = Vec::<String>::deserialize(deserializer)?;
        let accounts: Result<Vec<Address>, String> = texts.iter().map(parse).collect();
        Self::new(accounts.map_err(D::Error::custom)?).map_err(D::Error::custom)
    }
}
