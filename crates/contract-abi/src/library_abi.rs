//! The functions of Solidity libraries. Their signatures have the names of structs, enums and
//! contracts, and their ABI omits the functions that change state or take a storage pointer.

use super::{
    code_fingerprint::pushed_selectors,
    entry::{AbiEntry, AbiEntryKind, AbiParameter},
};
use alloy_primitives::{Selector, keccak256};
use std::collections::{BTreeMap, BTreeSet};

/// The structs, enums and contracts of an ABI by name, each as a parameter without array sizes.
type NamedTypes = BTreeMap<String, AbiParameter>;

/// Gives the functions of a library their selectors and ABI types, and adds those that only
/// `signatures` lists: the keys of `methodIdentifiers`, which Hardhat's artifacts lack. The ABI of
/// any other contract loses only its internal types.
pub(super) fn resolve_library_functions(
    mut abi: Vec<AbiEntry>,
    mut signatures: BTreeSet<String>,
    code: &[u8],
) -> Vec<AbiEntry> {
    let pushed = pushed_selectors(code);
    let mut types = NamedTypes::new();
    for entry in &mut abi {
        let signature = library_signature(entry);
        for parameter in entry.inputs.iter_mut().chain(&mut entry.outputs) {
            convert_to_abi_type(parameter, &mut types);
        }
        if entry.kind != AbiEntryKind::Function {
            continue;
        }

        let canonical = entry.signature();
        let selector = selector_of(&signature);
        if signature != canonical && (signatures.remove(&signature) || pushed.contains(&selector)) {
            entry.library_selector = Some(selector);
        } else {
            signatures.remove(&canonical);
        }
    }

    abi.extend(signatures.iter().filter_map(|signature| parse_function(signature, &types)));
    abi
}

fn selector_of(signature: &str) -> Selector {
    Selector::from_slice(&keccak256(signature)[..4])
}

/// Returns the signature that a function would have in a library: `flip(Book.Side)`.
fn library_signature(entry: &AbiEntry) -> String {
    let type_name = |input: &AbiParameter| match input
        .internal_type
        .as_deref()
        .and_then(|it| it.split_once(' '))
    {
        Some(("struct" | "enum" | "contract", name)) => name.to_owned(),
        _ => input.canonical_type(),
    };
    let types: Vec<_> = entry.inputs.iter().map(type_name).collect();
    format!("{}({})", entry.name, types.join(","))
}

/// Replaces the names of enums and contracts with the types that encode them, and adds every named
/// type to `types`.
fn convert_to_abi_type(parameter: &mut AbiParameter, types: &mut NamedTypes) {
    for component in &mut parameter.components {
        convert_to_abi_type(component, types);
    }
    let internal_type = parameter.internal_type.take().unwrap_or_default();
    let (abi_type, declared) = match internal_type.split_once(' ') {
        Some(("struct", declared)) => ("tuple", declared),
        Some(("enum", declared)) => ("uint8", declared),
        Some(("contract", declared)) => ("address", declared),
        _ => return,
    };

    let (name, sizes) = split_array_sizes(declared);
    if parameter.type_name == declared {
        parameter.type_name = format!("{abi_type}{sizes}");
    }
    types.entry(name.to_owned()).or_insert_with(|| AbiParameter {
        type_name: abi_type.to_owned(),
        components: parameter.components.clone(),
        ..AbiParameter::default()
    });
}

/// Parses `add(Book.Data storage,uint256)`. An unknown type is kept, and makes it undecodable.
fn parse_function(signature: &str, types: &NamedTypes) -> Option<AbiEntry> {
    let (name, list) = signature.strip_suffix(')')?.split_once('(')?;
    let parse_input = |declared: &str| {
        let mut input = AbiParameter { type_name: declared.to_owned(), ..AbiParameter::default() };
        let (name, sizes) = split_array_sizes(declared);
        if declared.ends_with(" storage") {
            input.name = "slot".to_owned();
            input.type_name = "uint256".to_owned();
        } else if let Some(known) = types.get(name) {
            input = known.clone();
            input.type_name.push_str(sizes);
        }
        input
    };
    Some(AbiEntry {
        name: name.to_owned(),
        inputs: list.split_terminator(',').map(parse_input).collect(),
        library_selector: Some(selector_of(signature)),
        ..AbiEntry::default()
    })
}

fn split_array_sizes(type_name: &str) -> (&str, &str) {
    type_name.split_at(type_name.find('[').unwrap_or(type_name.len()))
}
