//! One function, event or error of a JSON ABI, and the exact decoding of its data.

pub(super) mod value_format;

use alloy_dyn_abi::{DynSolType, DynSolValue};
use alloy_primitives::{Address, B256, Bytes, Selector, U256, keccak256};
use blockraft_primitives::limits::ABI_DECODED_BYTES_MAX;
use serde::{Deserialize, Serialize};
use std::iter::repeat_n;
use value_format::format_arguments;

/// The maximum number of values in a list of parameters whose dynamic arrays have one item each.
/// The decoder allocates that many before it reads any data.
const VALUE_COUNT_MAX: usize = 2_048;
/// The maximum length of a type without its components, such as `tuple[3][]`.
const TYPE_LEN_MAX: usize = 64;

/// The `type` of an entry of a JSON ABI.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum AbiEntryKind {
    #[default]
    Function,
    Event,
    Error,
    /// A constructor, or a fallback or receive function. None of them has a selector.
    #[serde(other)]
    Other,
}

/// An entry of a JSON ABI, with only the keys that decoding needs.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct AbiEntry {
    #[serde(rename = "type")]
    pub(super) kind: AbiEntryKind,
    pub(super) name: String,
    pub(super) inputs: Vec<AbiParameter>,
    pub(super) outputs: Vec<AbiParameter>,
    #[serde(skip_serializing)]
    pub(super) anonymous: bool,
    /// The selector of a library's function, if it is not that of the canonical signature.
    #[serde(rename = "librarySelector", skip_serializing_if = "Option::is_none")]
    pub(super) library_selector: Option<Selector>,
}

/// A parameter of an [`AbiEntry`], or a component of a tuple.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct AbiParameter {
    #[serde(default)]
    pub(super) name: String,
    #[serde(rename = "type")]
    pub(super) type_name: String,
    /// The type in Solidity, such as `enum Book.Side`. It is dropped once an artifact is read.
    #[serde(default, rename = "internalType", skip_serializing)]
    pub(super) internal_type: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) indexed: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) components: Vec<Self>,
}

/// An ABI entry that has a requested selector.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct NamedAbiEntry {
    /// The selector, or the whole topic of an event.
    pub(crate) selector: Bytes,
    /// The requested contracts whose ABI has this entry.
    pub(crate) declared_by: Vec<Address>,
    pub(crate) abi: AbiEntry,
}

impl AbiEntry {
    /// Returns the entry without outputs that cannot be decoded, or `None` if it has no selector or
    /// such inputs.
    pub(super) fn into_decodable(mut self) -> Option<Self> {
        let is_decodable = |list: &[AbiParameter]| {
            list.iter().all(AbiParameter::is_plain) && resolve(list).is_some()
        };
        if !is_decodable(&self.outputs) {
            self.outputs.clear();
        }
        let has_selector =
            self.kind != AbiEntryKind::Other && !self.anonymous && !self.name.is_empty();
        (has_selector && is_decodable(&self.inputs)).then_some(self)
    }

    /// Returns the canonical signature: `transfer(address,uint256)`.
    pub(super) fn signature(&self) -> String {
        format!("{}{}", self.name, tuple_type(&self.inputs))
    }

    /// Returns the topic of an event, or the four bytes that select a function or an error.
    pub(super) fn selector(&self) -> Bytes {
        if let (AbiEntryKind::Function, Some(selector)) = (self.kind, self.library_selector) {
            return Bytes::copy_from_slice(selector.as_slice());
        }
        let hash = keccak256(self.signature());
        let len = if self.kind == AbiEntryKind::Event { 32 } else { 4 };
        Bytes::copy_from_slice(&hash[..len])
    }

    /// Returns whether two entries decode the same values from any data.
    pub(super) fn has_same_layout(&self, other: &Self) -> bool {
        self.kind == other.kind
            && self.name == other.name
            && have_same_layout(&self.inputs, &other.inputs)
    }

    /// Formats a call or an error as `name(a: 1, b: 2)`, or returns `None` if `data` is not the
    /// encoding of its inputs.
    pub(super) fn format_inputs(&self, data: &[u8], allows_suffix: bool) -> Option<String> {
        let values = decode_exactly(&self.inputs, data, allows_suffix)?;
        Some(format!("{}({})", self.name, format_arguments(&self.inputs, &values)))
    }

    /// Formats the result of a call, or returns `None` if `data` is not the encoding of its
    /// outputs.
    pub(super) fn format_outputs(&self, data: &[u8]) -> Option<String> {
        Some(format_arguments(&self.outputs, &decode_exactly(&self.outputs, data, false)?))
    }

    /// Formats an event, or returns `None` if it does not fit. `topics` excludes the first one.
    pub(super) fn format_event(&self, topics: &[B256], data: &[u8]) -> Option<String> {
        let (indexed, others): (Vec<_>, Vec<_>) =
            self.inputs.iter().cloned().partition(|input| input.indexed);
        if indexed.len() != topics.len() {
            return None;
        }

        let mut topics = topics.iter();
        let mut others = decode_exactly(&others, data, false)?.into_iter();
        let mut values = Vec::new();
        for input in &self.inputs {
            let value =
                if input.indexed { decode_topic(input, topics.next()?) } else { others.next() };
            values.push(value?);
        }
        Some(format!("{}({})", self.name, format_arguments(&self.inputs, &values)))
    }
}

impl AbiParameter {
    /// Returns the type as signatures spell it: `(address,bytes)[]` for `tuple[]`.
    pub(super) fn canonical_type(&self) -> String {
        match self.type_name.strip_prefix("tuple") {
            Some(sizes) => tuple_type(&self.components) + sizes,
            None => self.type_name.clone(),
        }
    }

    /// Returns whether the type is written as compilers do: short, and with a tuple's types in its
    /// components.
    fn is_plain(&self) -> bool {
        self.type_name.len() <= TYPE_LEN_MAX
            && self.type_name.chars().all(|c| c.is_ascii_alphanumeric() || "[]".contains(c))
            && self.type_name.starts_with("tuple") != self.components.is_empty()
            && self.components.iter().all(Self::is_plain)
    }
}

fn tuple_type(parameters: &[AbiParameter]) -> String {
    let types: Vec<_> = parameters.iter().map(AbiParameter::canonical_type).collect();
    format!("({})", types.join(","))
}

fn have_same_layout(left: &[AbiParameter], right: &[AbiParameter]) -> bool {
    left.len() == right.len()
        && left.iter().zip(right).all(|(left, right)| {
            left.indexed == right.indexed && left.canonical_type() == right.canonical_type()
        })
}

/// Returns the types of parameters, or `None` if one is unknown or they have too many values.
fn resolve(parameters: &[AbiParameter]) -> Option<Vec<DynSolType>> {
    let types = parameters.iter().map(|it| DynSolType::parse(&it.canonical_type()).ok());
    let types: Vec<_> = types.collect::<Option<_>>()?;
    (value_count(&types) <= VALUE_COUNT_MAX).then_some(types)
}

fn value_count(types: &[DynSolType]) -> usize {
    let count = |kind: &DynSolType| match kind {
        DynSolType::Array(item) => value_count(std::slice::from_ref(item)),
        DynSolType::FixedArray(item, len) => {
            value_count(std::slice::from_ref(item)).saturating_mul(*len)
        }
        DynSolType::Tuple(types) => value_count(types).max(1),
        _ => 1,
    };
    types.iter().map(count).fold(0, usize::saturating_add)
}

/// Decodes an indexed parameter. A string, an array or a tuple appears only as its hash.
fn decode_topic(parameter: &AbiParameter, topic: &B256) -> Option<DynSolValue> {
    let kind = resolve(std::slice::from_ref(parameter))?.pop()?;
    if kind.is_dynamic() || matches!(kind, DynSolType::FixedArray(..) | DynSolType::Tuple(_)) {
        return Some(DynSolValue::FixedBytes(*topic, 32));
    }
    encoded_len(&kind, topic.as_slice())?;
    kind.abi_decode(topic.as_slice()).ok()
}

/// Decodes data that is exactly what an encoder writes for these parameters.
fn decode_exactly(
    parameters: &[AbiParameter],
    data: &[u8],
    allows_suffix: bool,
) -> Option<Vec<DynSolValue>> {
    let types = resolve(parameters)?;
    let len = sequence_len(types.iter(), data).filter(|len| *len <= ABI_DECODED_BYTES_MAX)?;
    if len != data.len() && !allows_suffix {
        return None;
    }
    match DynSolType::Tuple(types).abi_decode_sequence(&data[..len]) {
        Ok(DynSolValue::Tuple(values)) => Some(values),
        _ => None,
    }
}

/// Returns the length of the canonical encoding of a value at the start of `data`, or `None` if
/// there is none. alloy's decoder alone ignores padding, and follows any offset, so that a wrong
/// signature would give false values, and overlapping offsets would multiply the memory.
fn encoded_len(kind: &DynSolType, data: &[u8]) -> Option<usize> {
    let is_filled_with = |bytes: &[u8], padding: u8| bytes.iter().all(|byte| *byte == padding);
    let word = data.first_chunk::<32>()?;
    let is_padded = match kind {
        DynSolType::Bool => U256::from_be_bytes(*word) <= U256::ONE,
        DynSolType::Address => is_filled_with(&word[..12], 0),
        DynSolType::Uint(bits) => is_filled_with(&word[..32 - bits / 8], 0),
        DynSolType::Int(bits) => {
            let (padding, value) = word.split_at(32 - bits / 8);
            is_filled_with(padding, if value[0] < 0x80 { 0 } else { 0xff })
        }
        DynSolType::FixedBytes(len) => is_filled_with(&word[*len..], 0),
        DynSolType::Function => is_filled_with(&word[24..], 0),
        DynSolType::Bytes | DynSolType::String => {
            let len = read_length(data, 0)?;
            let end = 32 + len.next_multiple_of(32);
            return is_filled_with(data.get(32 + len..end)?, 0).then_some(end);
        }
        DynSolType::Array(item) => {
            let len = read_length(data, 0).filter(|len| *len < data.len() / 32)?;
            return Some(32 + sequence_len(repeat_n(&**item, len), &data[32..])?);
        }
        DynSolType::FixedArray(item, len) => return sequence_len(repeat_n(&**item, *len), data),
        DynSolType::Tuple(types) | DynSolType::CustomStruct { tuple: types, .. } => {
            return sequence_len(types.iter(), data);
        }
    };
    is_padded.then_some(32)
}

/// Returns the length of the canonical encoding of a sequence: its heads, and then the dynamic
/// values in order.
fn sequence_len<'a>(
    types: impl Iterator<Item = &'a DynSolType> + Clone,
    data: &[u8],
) -> Option<usize> {
    let head_len =
        |kind: &DynSolType| 32 * if kind.is_dynamic() { 1 } else { kind.minimum_words() };
    let mut head = 0;
    let mut tail = types.clone().map(head_len).sum();
    for kind in types {
        if !kind.is_dynamic() {
            encoded_len(kind, data.get(head..)?)?;
        } else if read_length(data, head)? == tail {
            tail += encoded_len(kind, data.get(tail..)?)?;
        } else {
            return None;
        }
        head += head_len(kind);
    }
    Some(tail)
}

/// Reads a word that is an offset or a length, and so cannot exceed the data's length.
fn read_length(data: &[u8], at: usize) -> Option<usize> {
    let word = U256::from_be_slice(data.get(at..at + 32)?);
    usize::try_from(word).ok().filter(|len| *len <= data.len())
}
