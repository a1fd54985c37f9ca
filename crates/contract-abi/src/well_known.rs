//! The built-in signatures of common standards and libraries. The live page has the list.

use super::entry::{AbiEntry, AbiEntryKind, AbiParameter};
use crate::entry::NamedAbiEntry;
use alloy_dyn_abi::parser::Parameters;
use alloy_primitives::Selector;
use std::sync::LazyLock;

/// The well-known functions, errors and events.
pub(super) static WELL_KNOWN_ENTRIES: LazyLock<Vec<NamedAbiEntry>> = LazyLock::new(|| {
    let tables = include_str!("../../rpc/ui/names.js").split('`').skip(1).step_by(2);
    let kinds = [AbiEntryKind::Function, AbiEntryKind::Error, AbiEntryKind::Event];
    let entries = kinds.into_iter().zip(tables).flat_map(|(kind, table)| {
        table
            .trim()
            .lines()
            .map(move |line| parse_line(kind, line).expect("a test parses the list"))
    });
    entries
        .map(|abi| NamedAbiEntry { selector: abi.selector(), declared_by: Vec::new(), abi })
        .collect()
});

/// Returns the signature of the function with this selector, if it is a well-known one.
pub fn well_known_function_signature(selector: Selector) -> Option<String> {
    let mut functions =
        WELL_KNOWN_ENTRIES.iter().filter(|it| it.abi.kind == AbiEntryKind::Function);
    functions.find(|entry| entry.selector[..] == selector[..]).map(|entry| entry.abi.signature())
}

/// Parses `a9059cbb transfer(address to, uint256 amount)`.
fn parse_line(kind: AbiEntryKind, line: &str) -> Option<AbiEntry> {
    let (_, signature) = line.split_once(' ')?;
    let (name, parameters) = signature.split_at(signature.find('(')?);
    let inputs = Parameters::parse(parameters).ok()?.params.into_iter().map(|it| AbiParameter {
        name: it.name.unwrap_or_default().to_owned(),
        type_name: it.ty.span().to_owned(),
        indexed: it.indexed,
        ..AbiParameter::default()
    });
    Some(AbiEntry { kind, name: name.to_owned(), inputs: inputs.collect(), ..AbiEntry::default() })
}
