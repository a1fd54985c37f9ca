//! Bounds the lists in a request before their items are built.
//!
//! An item of two bytes can take hundreds in memory. A method therefore declares a [`ListLimit`]
//! for each list of large items, and [`is_too_dense`] bounds every other list by the size of its
//! text.

use crate::error::{RpcError, RpcResult};
use blockraft_primitives::limits::{RPC_PARAM_BYTES_PER_VALUE_MIN, RPC_PARAM_VALUE_COUNT_BASE};
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use std::fmt;

/// A limit on the items of the lists at one place in a method's parameters.
#[derive(Debug)]
pub struct ListLimit {
    /// The name of the items, for the reference.
    pub items: &'static str,
    /// The most items.
    pub count_max: usize,
    /// The path from the array of parameters to the lists.
    pub(crate) path: &'static [Step],
    pub(crate) scope: Scope,
    /// Returns the error for a number of items above the limit.
    pub(crate) error: fn(usize) -> RpcError,
}

/// One step from a JSON value to some of its children.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    /// The element of an array at this index.
    Index(usize),
    /// A field of an object. serde also reads a struct from an array, so this selects any element.
    Field(&'static str),
    /// Every element of an array, or every value of an object.
    Each,
}

/// The lists whose items count towards one limit.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Scope {
    /// Each list by itself.
    EachList,
    /// All lists at the path together.
    AllLists,
}

impl ListLimit {
    /// Fails if `params` has too many items, or a value that keeps them from being counted.
    /// Parameters of another shape are left to the method's decoder.
    pub(crate) fn check(&self, params: &str) -> RpcResult<()> {
        // An item and its separator take at least two bytes.
        if params.len() / 2 <= self.count_max {
            return Ok(());
        }
        let counter = ItemCounter { path: self.path, scope: self.scope };
        match counter.deserialize(&mut serde_json::Deserializer::from_str(params)) {
            Ok(count) if count > self.count_max => Err((self.error)(count)),
            Ok(_) => Ok(()),
            Err(error) => Err(RpcError::invalid_params(error)),
        }
    }
}

/// Counts the items of the lists at a path, without allocating for them.
#[derive(Clone, Copy)]
struct ItemCounter {
    path: &'static [Step],
    scope: Scope,
}

impl ItemCounter {
    fn combine(self, count: usize, of_child: usize) -> usize {
        match self.scope {
            Scope::EachList => count.max(of_child),
            Scope::AllLists => count + of_child,
        }
    }
}

impl<'de> DeserializeSeed<'de> for ItemCounter {
    type Value = usize;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<usize, D::Error> {
        deserializer.deserialize_any(self)
    }
}

/// Implements the visitor's methods for values that contain no list.
macro_rules! no_items {
    ($($method:ident($($type:ty)?)),+) => {$(
        fn $method<E>(self $(, _: $type)?) -> Result<usize, E> {
            Ok(0)
        }
    )+};
}

impl<'de> Visitor<'de> for ItemCounter {
    type Value = usize;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    no_items!(visit_unit(), visit_bool(bool), visit_str(&str));
    no_items!(visit_u64(u64), visit_i64(i64), visit_f64(f64));

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<usize, A::Error> {
        let mut count = 0;
        let Some((step, path)) = self.path.split_first() else {
            while elements.next_element::<IgnoredAny>()?.is_some() {
                count += 1;
            }
            return Ok(count);
        };
        for index in 0.. {
            let of_child = if matches!(step, Step::Index(wanted) if *wanted != index) {
                elements.next_element::<IgnoredAny>()?.map(|_| 0)
            } else {
                elements.next_element_seed(Self { path, ..self })?
            };
            let Some(of_child) = of_child else { break };
            count = self.combine(count, of_child);
        }
        Ok(count)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<usize, A::Error> {
        let mut count = 0;
        while let Some(key) = fields.next_key::<String>()? {
            let of_child = match self.path {
                [Step::Each, path @ ..] => fields.next_value_seed(Self { path, ..self })?,
                [Step::Field(name), path @ ..] if *name == key => {
                    fields.next_value_seed(Self { path, ..self })?
                }
                _ => fields.next_value::<IgnoredAny>().map(|_| 0)?,
            };
            count = self.combine(count, of_child);
        }
        Ok(count)
    }
}

/// Returns whether decoding `json` would take memory out of proportion to its size.
pub(crate) fn is_too_dense(json: &str) -> bool {
    /// An array and an object count as this many values, because they allocate.
    const ARRAY_WEIGHT: usize = 2;
    const OBJECT_WEIGHT: usize = 3;
    if json.len() * OBJECT_WEIGHT <= RPC_PARAM_VALUE_COUNT_BASE {
        return false;
    }
    let (mut count, mut is_in_string) = (0, false);
    let mut bytes = json.bytes();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' => _ = bytes.next(),
            _ if is_in_string => {}
            b',' => count += 1,
            b'[' => count += ARRAY_WEIGHT,
            b'{' => count += OBJECT_WEIGHT,
            _ => {}
        }
    }
    count > RPC_PARAM_VALUE_COUNT_BASE + json.len() / RPC_PARAM_BYTES_PER_VALUE_MIN
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_are_counted_at_their_path_only() {
        const PATH: &[Step] = &[Step::Index(1), Step::Each, Step::Field("a")];
        let error = |count: usize| RpcError::server(count);
        for (params, longest, total) in [
            (r#"[0, [{"a": [1, 2]}, {"b": [1, 2, 3, 4], "a": [1]}]]"#, 2, 3),
            (r#"[0, {"x": {"\u0061": [[1, 2], {}]}, "y": {"a": null}}]"#, 2, 2),
            (r#"[0, [[[1, 2, 3]], "a", -1.5, true]]"#, 3, 3),
            (r#"[[{"a": [1, 2]}]]"#, 0, 0),
        ] {
            for (scope, expected) in [(Scope::EachList, longest), (Scope::AllLists, total)] {
                let limit = ListLimit { items: "", count_max: 0, path: PATH, scope, error };
                let count = limit.check(params).err().map_or(0, |it| it.parts().1.parse().unwrap());
                assert_eq!(count, expected, "{params} {scope:?}");
            }
        }
    }

    #[test]
    fn list_that_cannot_be_counted_is_refused() {
        let error = |count: usize| RpcError::server(count);
        let limit = ListLimit {
            items: "",
            count_max: 2,
            path: &[Step::Each],
            scope: Scope::EachList,
            error,
        };
        assert!(limit.check("[[1, 2], 1]").is_ok());
        assert!(limit.check("[[1, 2, 3], 1e999]").is_err());
    }

    #[test]
    fn only_long_lists_of_tiny_values_are_too_dense() {
        let list = |item: &str, count| format!("[{}]", vec![item; count].join(","));
        let address = format!(r#""0x{:040}""#, 1);
        let state_override = format!(r#"{address}:{{"balance":"0x1"}}"#);
        assert!(!is_too_dense(&list(&address, 100_000)));
        assert!(!is_too_dense(&list(&state_override, 80_000)));
        assert!(!is_too_dense(&format!(r#""\"{}""#, list("{}", 100_000))));
        assert!(!is_too_dense(&list("{}", 30_000)));
        assert!(is_too_dense(&list("{}", 100_000)) && is_too_dense(&list("0", 200_000)));
    }
}
