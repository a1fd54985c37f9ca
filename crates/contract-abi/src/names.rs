//! The names that apply to one transaction or call, and the choice among signatures that share a
//! selector. `ui/abi.js` chooses by the same rules.

use super::{
    entry::{AbiEntry, AbiEntryKind},
    revert_data::{revert_message, revert_reason},
    well_known::WELL_KNOWN_ENTRIES,
};
use crate::entry::{NamedAbiEntry, value_format::sanitize_for_terminal};
use alloy_primitives::{Address, B256, Selector, hex};
use blockraft_primitives::limits::CONTRACT_NAME_QUERY_LEN_MAX;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The number of bytes that are printed of data that cannot be decoded.
const PRINTED_DATA_BYTES_MAX: usize = 4 + 4 * 32;

/// The parameters of `blockraft_contractNames`.
#[derive(Clone, Debug, Default)]
pub struct ContractNameQuery {
    /// The addresses whose contracts are to be named.
    pub addresses: BTreeSet<Address>,
    /// The selectors of calls and errors, and the first four bytes of topics.
    pub selectors: BTreeSet<Selector>,
}

impl ContractNameQuery {
    /// Adds a contract, and the selector of its input, revert data or first topic. A full query
    /// stays unchanged.
    pub fn add(&mut self, address: Option<Address>, data: &[u8]) {
        if self.addresses.len().max(self.selectors.len()) < CONTRACT_NAME_QUERY_LEN_MAX {
            self.addresses.extend(address);
            self.selectors.extend(data.first_chunk::<4>().map(Selector::from));
        }
    }
}

/// The result of `blockraft_contractNames`. Its methods also know the built-in signatures, and
/// return text that is safe for a terminal.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ContractNames {
    pub(super) contracts: BTreeMap<Address, String>,
    pub(super) entries: Vec<NamedAbiEntry>,
    /// The implementations of the requested contracts that are proxies or clones.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) implementations: BTreeMap<Address, ProxyImplementation>,
}

/// The contract to which a proxy delegates.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ProxyImplementation {
    pub(super) address: Address,
    pub(super) name: Option<String>,
}

impl ContractNames {
    /// Returns whether the artifacts know nothing of the query.
    pub fn is_empty(&self) -> bool {
        self.contracts.is_empty() && self.entries.is_empty()
    }

    /// Formats a contract as `Name(0x…)`, or as its address alone.
    pub fn format_contract(&self, address: Address) -> String {
        match self.contracts.get(&address) {
            Some(name) => format!("{}({address})", sanitize_for_terminal(name)),
            None => address.to_string(),
        }
    }

    /// Formats a call as `Name(0x…).function(a: 1)`.
    pub fn format_call(&self, address: Address, input: &[u8]) -> String {
        let contract = self.format_contract(address);
        match self.decode_call(address, input) {
            Some((_, call)) => format!("{contract}.{call}"),
            None if input.is_empty() => contract,
            None => format!("{contract} {}", format_data(input)),
        }
    }

    /// Formats the result of a successful call.
    pub(super) fn format_result(&self, address: Address, input: &[u8], output: &[u8]) -> String {
        let decoded =
            self.decode_call(address, input).and_then(|(abi, _)| abi.format_outputs(output));
        decoded.map_or_else(|| format_data(output), |text| sanitize_for_terminal(&text))
    }

    /// Formats revert data as a reason string, a panic, or a custom error with its arguments.
    pub fn format_revert(&self, address: Option<Address>, output: &[u8]) -> String {
        let text = revert_message(output);
        if output.is_empty() || revert_reason(output).is_some() {
            return sanitize_for_terminal(&text);
        }
        let decoded = self.decode(AbiEntryKind::Error, output, address, |entry| {
            entry.abi.format_inputs(&output[4..], false)
        });
        let error = decoded.map_or_else(|| hex::encode_prefixed(output), |(_, error)| error);
        sanitize_for_terminal(&format!("{text}: {error}"))
    }

    /// Formats an event that the code at `address` has emitted.
    pub fn format_event(&self, address: Address, topics: &[B256], data: &[u8]) -> String {
        let decoded = topics.split_first().and_then(|(first, indexed)| {
            self.decode(AbiEntryKind::Event, first.as_slice(), Some(address), |entry| {
                entry.abi.format_event(indexed, data)
            })
        });
        decoded.map_or_else(|| format!("topics {topics:?}, data {}", format_data(data)), |it| it.1)
    }

    /// Forwarders and wallets append bytes to calls, which only the ABI of a known contract tells
    /// from a wrong signature.
    fn decode_call(&self, address: Address, input: &[u8]) -> Option<(&AbiEntry, String)> {
        self.decode(AbiEntryKind::Function, input, Some(address), |entry| {
            entry.abi.format_inputs(input.get(4..)?, !entry.declared_by.is_empty())
        })
    }

    /// Decodes data by the entries that share its selector or topic. The contract's own ABI
    /// decides. Otherwise the entries of the query's other contracts come before the rest, and the
    /// data stays undecoded if two that fit disagree.
    fn decode(
        &self,
        kind: AbiEntryKind,
        data: &[u8],
        address: Option<Address>,
        format: impl Fn(&NamedAbiEntry) -> Option<String>,
    ) -> Option<(&AbiEntry, String)> {
        let is_candidate = |it: &&NamedAbiEntry| {
            it.abi.kind == kind && it.selector.len() >= 4 && data.starts_with(&it.selector)
        };
        let is_own = |it: &&NamedAbiEntry| address.is_some_and(|own| it.declared_by.contains(&own));
        let mut candidates: Vec<_> =
            self.entries.iter().chain(WELL_KNOWN_ENTRIES.iter()).filter(is_candidate).collect();
        if candidates.iter().any(is_own) {
            candidates.retain(is_own);
        }

        let mut fitting: Vec<_> =
            candidates.into_iter().filter_map(|entry| Some((entry, format(entry)?))).collect();
        if fitting.iter().any(|(entry, _)| !entry.declared_by.is_empty()) {
            fitting.retain(|(entry, _)| !entry.declared_by.is_empty());
        }
        let &(first, ref text) = fitting.first()?;
        let is_unambiguous = fitting.iter().all(|(entry, _)| entry.abi.has_same_layout(&first.abi));
        is_unambiguous.then(|| (&first.abi, sanitize_for_terminal(text)))
    }
}

/// Formats the start of undecoded data.
fn format_data(data: &[u8]) -> String {
    match data.split_at_checked(PRINTED_DATA_BYTES_MAX) {
        Some((start, [_, ..])) => {
            format!("{}… ({} bytes)", hex::encode_prefixed(start), data.len())
        }
        _ => hex::encode_prefixed(data),
    }
}
