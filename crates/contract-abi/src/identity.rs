//! Chooses a contract's name among those of its records, its implementation and its code.

use alloy_primitives::Address;
use std::collections::BTreeSet;

/// The suffixes of the second record that hardhat-deploy writes for a proxy's address.
const PROXY_RECORD_SUFFIXES: [&str; 2] = ["_Proxy", "_DiamondProxy"];

/// The records and compiled artifacts that describe one contract.
#[derive(Debug)]
pub struct ContractIdentity<'a> {
    pub(super) address: Address,
    /// The names of the records. It has the empty name only if no record has another.
    pub recorded_names: BTreeSet<&'a str>,
    /// The names of the artifacts that have the contract's code.
    pub(super) compiled_names: BTreeSet<&'a str>,
    /// The positions of those records and artifacts in the catalog.
    pub(super) artifact_positions: Vec<usize>,
    pub(super) implementation: Option<Box<Self>>,
}

impl<'a> ContractIdentity<'a> {
    /// Removes the recorded names that do not contradict another: `Token_Proxy` beside `Token`, and
    /// the empty name beside any.
    pub(super) fn without_aliases(names: &BTreeSet<&'a str>) -> BTreeSet<&'a str> {
        let is_alias = |name: &str| {
            let mut stems = PROXY_RECORD_SUFFIXES.iter().filter_map(|it| name.strip_suffix(it));
            (name.is_empty() && names.len() > 1) || stems.any(|stem| names.contains(stem))
        };
        names.iter().copied().filter(|name| !is_alias(name)).collect()
    }

    /// Returns the name of the contract's records, or else of its implementation, or else of its
    /// code. Names that disagree give none.
    pub fn name(&self) -> Option<String> {
        if self.recorded_names.iter().any(|name| !name.is_empty()) {
            return single_name(&self.recorded_names);
        }

        // A recorded name belongs to the implementation's own address, so a proxy does not take it.
        let of_implementation = self.implementation.as_ref().and_then(|target| {
            single_name(&target.compiled_names).or_else(|| Some(target.name()? + " proxy"))
        });
        of_implementation.or_else(|| single_name(&self.compiled_names))
    }

    /// Returns whether a name of the contract or of its implementation contains a lower-case text.
    pub fn has_name_containing(&self, text: &str) -> bool {
        let mut names = self.name().into_iter().chain(single_name(&self.compiled_names));
        names.any(|name| name.to_ascii_lowercase().contains(text))
            || self.implementation.as_ref().is_some_and(|target| target.has_name_containing(text))
    }
}

fn single_name(names: &BTreeSet<&str>) -> Option<String> {
    names.first().filter(|_| names.len() == 1).map(|name| (*name).to_owned())
}
