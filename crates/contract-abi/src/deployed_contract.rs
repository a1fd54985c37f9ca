//! The facts of the chain by which a contract is named.

use alloy_primitives::{Address, B256, Bytes, hex};
use std::collections::BTreeSet;

/// The code of an ERC-1167 clone before the address of its implementation.
const CLONE_PREFIX: [u8; 10] = hex!("363d3d373d3d3d363d73");
/// The code of an ERC-1167 clone after that address. Immutable arguments may follow.
const CLONE_SUFFIX: [u8; 15] = hex!("5af43d82803e903d91602b57fd5bf3");

/// An account with code in the latest state.
#[derive(Clone, Debug, Default)]
pub struct DeployedContract {
    /// The id of the chain that has the contract.
    pub chain_id: u64,
    /// The contract's address.
    pub address: Address,
    /// The deployed code.
    pub code: Bytes,
    /// The creating transactions of this address's records that the chain confirms.
    pub creation_hashes: BTreeSet<B256>,
    /// The target of an ERC-1967 proxy or an ERC-1167 clone.
    pub implementation: Option<Box<Self>>,
}

impl DeployedContract {
    /// Returns this contract, and then its implementation if it has one.
    pub(super) fn with_implementation(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(self.implementation.as_deref())
    }

    /// Returns the address of the implementation, if this is an ERC-1167 clone.
    pub fn clone_target(&self) -> Option<Address> {
        let (target, rest) = self.code.strip_prefix(&CLONE_PREFIX)?.split_first_chunk::<20>()?;
        rest.starts_with(&CLONE_SUFFIX).then(|| Address::from(target))
    }
}
