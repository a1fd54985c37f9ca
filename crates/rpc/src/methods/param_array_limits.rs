//! Bounds the lists in a request before their items are built.
//!
//! An item of two bytes can take hundreds in memory. A method therefore declares a
//! [`ParamListLimit`] for each list of large items, and [`JsonDecodeMemoryCosts`] bound every other
//! list by the size of its text.

use crate::error::{RpcError, RpcResult};
use blockraft_primitives::limits::{RPC_PARAM_BYTES_PER_VALUE_MIN, RPC_PARAM_VALUE_COUNT_BASE};
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use std::fmt;

/// The error message for JSON that has too many values for its size.
pub(crate) const TOO_MANY_ITEMS_MESSAGE: &str = "too many items in the JSON value: send fewer";

/// A limit on the length of the JSON lists at one path in an RPC method's parameters.
#[derive(Debug)]
pub struct ParamListLimit {
    /// The name of the list's items, as the reference documentation shows it.
    pub item_name: &'static str,
    /// The maximum number of list items.
    pub count_max: usize,
    /// The JSON path from the array of parameters to the limited lists.
    pub path: &'static [JsonPathStep],
    /// Whether the limit applies to each list or to their total.
    pub scope: JsonArrayLimitScope,
    /// Returns the error for a number of items above the limit.
    pub error: fn(usize) -> RpcError,
}

/// One step from a JSON value to some of its children.
#[derive(Clone, Copy, Debug)]
pub enum JsonPathStep {
    /// The element of an array at this index.
    Index(usize),
    /// A field of an object. serde also reads a struct from an array, so this selects any element.
    Field(&'static str),
    /// Every element of an array, or every value of an object.
    Each,
}

/// Whether a length limit applies to each list in the parameters or to their total.
#[derive(Clone, Copy, Debug)]
pub enum JsonArrayLimitScope {
    /// The limit applies to each list separately.
    EachList,
    /// The limit applies to the total of all lists at the path.
    AllLists,
}

impl ParamListLimit {
    /// Fails if `params` has too many list items, or a value that keeps them from being counted.
    /// Parameters of another shape are left to the method's decoder.
    pub(crate) fn check(&self, params: &str) -> RpcResult<()> {
        // An item and its separator take at least two bytes.
        if params.len() / 2 <= self.count_max {
            return Ok(());
        }
        let counter = JsonArrayItemCounter { path: self.path, scope: self.scope };
        match counter.deserialize(&mut serde_json::Deserializer::from_str(params)) {
            Ok(count) if count > self.count_max => Err((self.error)(count)),
            Ok(_) => Ok(()),
            Err(error) => Err(RpcError::invalid_params(error)),
        }
    }
}

/// Counts the items of the lists at a path, without allocating for them.
#[derive(Clone, Copy)]
struct JsonArrayItemCounter {
    path: &'static [JsonPathStep],
    scope: JsonArrayLimitScope,
}

impl JsonArrayItemCounter {
    fn combine(self, count: usize, child_count: usize) -> usize {
        match self.scope {
            JsonArrayLimitScope::EachList => count.max(child_count),
            JsonArrayLimitScope::AllLists => count + child_count,
        }
    }
}

impl<'de> DeserializeSeed<'de> for JsonArrayItemCounter {
    type Value = usize;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<usize, D::Error> {
        deserializer.deserialize_any(self)
    }
}

/// Implements the visitor's methods for values that contain no list.
macro_rules! visit_scalars {
    ($($method:ident($($type:ty)?)),+) => {$(
        fn $method<E>(self $(, _: $type)?) -> Result<usize, E> {
            Ok(0)
        }
    )+};
}

impl<'de> Visitor<'de> for JsonArrayItemCounter {
    type Value = usize;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    visit_scalars!(visit_unit(), visit_bool(bool), visit_str(&str));
    visit_scalars!(visit_u64(u64), visit_i64(i64), visit_f64(f64));

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<usize, A::Error> {
        let mut count = 0;
        let Some((step, path)) = self.path.split_first() else {
            while elements.next_element::<IgnoredAny>()?.is_some() {
                count += 1;
            }
            return Ok(count);
        };
        for index in 0.. {
            let child_count = if matches!(step, JsonPathStep::Index(wanted) if *wanted != index) {
                elements.next_element::<IgnoredAny>()?.map(|_| 0)
            } else {
                elements.next_element_seed(Self { path, ..self })?
            };
            let Some(child_count) = child_count else { break };
            count = self.combine(count, child_count);
        }
        Ok(count)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<usize, A::Error> {
        let mut count = 0;
        while let Some(key) = fields.next_key::<String>()? {
            let child_count = match self.path {
                [JsonPathStep::Each, path @ ..] => fields.next_value_seed(Self { path, ..self })?,
                [JsonPathStep::Field(name), path @ ..] if *name == key => {
                    fields.next_value_seed(Self { path, ..self })?
                }
                _ => fields.next_value::<IgnoredAny>().map(|_| 0)?,
            };
            count = self.combine(count, child_count);
        }
        Ok(count)
    }
}

/// Weights of JSON items, arrays and objects, from which the memory needed to decode a parameter is
/// estimated. Each weight is a number of values. A text may have [`RPC_PARAM_VALUE_COUNT_BASE`]
/// values, and one more for every [`RPC_PARAM_BYTES_PER_VALUE_MIN`] bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JsonDecodeMemoryCosts {
    item: usize,
    array: usize,
    object: usize,
}

impl JsonDecodeMemoryCosts {
    /// The memory weights for decoding a type that serde buffers at most once, as `flatten` and
    /// `untagged` do.
    pub(crate) const TYPED: Self = Self { item: 1, array: 2, object: 3 };
    /// The memory weights for decoding a single [`serde_json::Value`]. Its smallest object takes
    /// 640 bytes.
    pub(crate) const SINGLE_VALUE: Self = Self { item: 2, array: 4, object: 14 };
    /// The memory weights for decoding a [`serde_json::Value`] of which a few copies exist at once.
    pub(crate) const FREE_FORM: Self = Self { item: 6, array: 8, object: 40 };

    /// Returns whether decoding `json` would take memory out of proportion to its size.
    pub(crate) fn is_too_dense(self, json: &str) -> bool {
        if json.len() * self.object <= RPC_PARAM_VALUE_COUNT_BASE {
            return false;
        }
        // This also counts within strings, but passes over long ones much faster.
        let parts = [(',', self.item), ('[', self.array), ('{', self.object)];
        let upper_bound = parts.map(|(part, weight)| json.matches(part).count() * weight);
        if upper_bound.iter().sum::<usize>() <= value_count_max(json.len()) {
            return false;
        }
        let mut count = 0;
        let mut is_in_string = false;
        let mut bytes = json.bytes();
        while let Some(byte) = bytes.next() {
            match byte {
                b'"' => is_in_string = !is_in_string,
                b'\\' => _ = bytes.next(),
                _ if is_in_string => {}
                b',' => count += self.item,
                b'[' => count += self.array,
                b'{' => count += self.object,
                _ => {}
            }
        }
        count > value_count_max(json.len())
    }

    /// Fails if `json`, which is the parameter at `index` or a part of it, would take memory out of
    /// proportion to its size when decoded.
    pub(crate) fn check_density(self, index: usize, json: &str) -> RpcResult<()> {
        if self.is_too_dense(json) {
            return Err(RpcError::invalid_argument(index, TOO_MANY_ITEMS_MESSAGE));
        }
        Ok(())
    }
}

/// Fails if decoding `count` transactions from the RLP of the parameter at `index` would take
/// memory out of proportion to its `bytes`. The shortest encoding has a tenth of the size of a
/// value transfer.
pub(crate) fn check_transaction_count(index: usize, count: usize, bytes: usize) -> RpcResult<()> {
    const TRANSACTION_WEIGHT: usize = 18;
    const HEX_DIGITS_PER_BYTE: usize = 2;
    if count * TRANSACTION_WEIGHT > value_count_max(bytes * HEX_DIGITS_PER_BYTE) {
        return Err(RpcError::invalid_argument(index, TOO_MANY_ITEMS_MESSAGE));
    }
    Ok(())
}

fn value_count_max(text_bytes: usize) -> usize {
    RPC_PARAM_VALUE_COUNT_BASE + text_bytes / RPC_PARAM_BYTES_PER_VALUE_MIN
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_are_counted_at_their_path_only() {
        const PATH: &[JsonPathStep] =
            &[JsonPathStep::Index(1), JsonPathStep::Each, JsonPathStep::Field("a")];
        let error = |count: usize| RpcError::server(count);
        for (params, longest, total) in [
            (r#"[0, [{"a": [1, 2]}, {"b": [1, 2, 3, 4], "a": [1]}]]"#, 2, 3),
            (r#"[0, {"x": {"\u0061": [[1, 2], {}]}, "y": {"a": null}}]"#, 2, 2),
            (r#"[0, [[[1, 2, 3]], "a", -1.5, true]]"#, 3, 3),
            (r#"[[{"a": [1, 2]}]]"#, 0, 0),
        ] {
            for (scope, expected) in
                [(JsonArrayLimitScope::EachList, longest), (JsonArrayLimitScope::AllLists, total)]
            {
                let limit =
                    ParamListLimit { item_name: "", count_max: 0, path: PATH, scope, error };
                let count = limit
                    .check(params)
                    .err()
                    .map_or(0, |it| it.code_and_message().1.parse().unwrap());
                assert_eq!(count, expected, "{params} {scope:?}");
            }
        }
    }

    #[test]
    fn list_that_cannot_be_counted_is_refused() {
        let error = |count: usize| RpcError::server(count);
        let limit = ParamListLimit {
            item_name: "",
            count_max: 2,
            path: &[JsonPathStep::Each],
            scope: JsonArrayLimitScope::EachList,
            error,
        };
        assert!(limit.check("[[1, 2], 1]").is_ok());
        assert!(limit.check("[[1, 2, 3], 1e999]").is_err());
    }

    #[test]
    fn only_long_lists_of_tiny_values_are_too_dense() {
        let list = |item: &str, count| format!("[{}]", vec![item; count].join(","));
        let is_too_dense = |json: &str| JsonDecodeMemoryCosts::TYPED.is_too_dense(json);
        let address = format!(r#""0x{:040}""#, 1);
        let state_override = format!(r#"{address}:{{"balance":"0x1"}}"#);
        assert!(!is_too_dense(&list(&address, 100_000)));
        assert!(!is_too_dense(&list(&state_override, 80_000)));
        assert!(!is_too_dense(&format!(r#""\"{}""#, list("{}", 100_000))));
        assert!(!is_too_dense(&list("{}", 30_000)));
        assert!(is_too_dense(&list("{}", 100_000)) && is_too_dense(&list("0", 200_000)));

        let transfer = format!(r#"{{"from":{address},"to":{address},"value":"0x1"}}"#);
        assert!(!JsonDecodeMemoryCosts::SINGLE_VALUE.is_too_dense(&list(&transfer, 10_000)));
        assert!(!JsonDecodeMemoryCosts::FREE_FORM.is_too_dense(&list(&address, 40_000)));
        assert!(!JsonDecodeMemoryCosts::FREE_FORM.is_too_dense(&list(&transfer, 2_500)));
        assert!(check_transaction_count(0, 24_000, 24_000 * 108).is_ok());
        assert!(check_transaction_count(0, 24_000, 24_000 * 10).is_err());
    }
}
