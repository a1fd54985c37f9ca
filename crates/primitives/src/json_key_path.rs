//! Parses users' JSON so that an error names the path of its key, such as `config.chainId` or
//! `abi[3].inputs`.
//!
//! The path ends at a value that its type buffers before parsing it, as serde does for flattened
//! fields and for untagged or internally tagged enums.

use crate::escape_for_terminal;
use serde::{
    Deserialize, Deserializer,
    de::{DeserializeSeed, EnumAccess, Error, MapAccess, SeqAccess, Visitor},
};
use serde_json::Value;
use std::{
    cell::RefCell,
    fmt::{self, Write},
};

/// The number of bytes of a key that a path shows. A hash with its prefix fits.
const SHOWN_KEY_BYTES_MAX: usize = 80;

/// The path of the value that a parser is reading. After an error, it is that of the invalid value.
#[derive(Debug, Default)]
pub struct JsonKeyPath {
    /// Each key after a dot, and each index in brackets.
    text: RefCell<String>,
}

/// Wraps each part of serde's protocol, and records the keys and indexes that pass through it.
struct Tracked<'a, T> {
    inner: T,
    path: &'a JsonKeyPath,
    /// Whether `inner` reads a key of an object.
    is_key: bool,
}

/// The members of an object or the elements of an array that are being read.
struct TrackedItems<'a, A> {
    inner: A,
    path: &'a JsonKeyPath,
    /// The length of the path of the object or array itself.
    parent_len: usize,
    next_index: usize,
}

/// Parses a JSON text. An error names the path of the invalid value.
pub fn parse_json<'de, T: Deserialize<'de>>(text: &'de str) -> serde_json::Result<T> {
    let path = JsonKeyPath::default();
    let mut json = serde_json::Deserializer::from_str(text);
    let value = T::deserialize(path.track(&mut json)).map_err(|error| path.annotate(error))?;
    json.end().map(|()| value)
}

/// Converts the JSON value that a file has at the path `root`, which is empty for the whole file.
/// An error names the path of the invalid value.
pub fn parse_json_value<'de, T: Deserialize<'de>>(
    root: &str,
    value: &'de Value,
) -> serde_json::Result<T> {
    let path = JsonKeyPath::default();
    T::deserialize(path.track(value)).map_err(|error| path.annotate_below(root, error))
}

impl JsonKeyPath {
    /// Returns a deserializer that keeps this path up to date.
    pub fn track<'de, D: Deserializer<'de>>(
        &self,
        inner: D,
    ) -> impl Deserializer<'de, Error = D::Error> {
        Tracked { inner, path: self, is_key: false }
    }

    /// Puts this path before an error of the tracked deserializer. An I/O error is unchanged.
    pub fn annotate(&self, error: serde_json::Error) -> serde_json::Error {
        self.annotate_below("", error)
    }

    fn annotate_below(&self, root: &str, error: serde_json::Error) -> serde_json::Error {
        let path = format!("{root}{}", self.text.borrow());
        if path.is_empty() || error.is_io() {
            return error;
        }
        let path = escape_for_terminal(path.strip_prefix('.').unwrap_or(&path));
        serde_json::Error::custom(format!("`{path}`: {error}"))
    }

    fn push_key(&self, key: &str) {
        let mut text = self.text.borrow_mut();
        text.push('.');
        text.push_str(&key[..key.floor_char_boundary(SHOWN_KEY_BYTES_MAX)]);
    }
}

impl<'a, T> Tracked<'a, T> {
    /// Returns the wrapped part, and `next` with the same tracking.
    fn pass_to<U>(self, next: U) -> (T, Tracked<'a, U>) {
        (self.inner, Tracked { inner: next, path: self.path, is_key: self.is_key })
    }

    fn record_if_key(&self, text: &str) {
        if self.is_key {
            self.path.push_key(text);
        }
    }
}

impl<'a, A> TrackedItems<'a, A> {
    fn new(inner: A, path: &'a JsonKeyPath) -> Self {
        Self { inner, path, parent_len: path.text.borrow().len(), next_index: 0 }
    }

    fn return_to_parent(&self) {
        self.path.text.borrow_mut().truncate(self.parent_len);
    }
}

macro_rules! forward_deserialize {
    ($($method:ident($($argument:ident: $type:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(
            self,
            $($argument: $type,)*
            visitor: V,
        ) -> Result<V::Value, D::Error> {
            let (deserializer, visitor) = self.pass_to(visitor);
            deserializer.$method($($argument,)* visitor)
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Tracked<'_, D> {
    type Error = D::Error;

    forward_deserialize! {
        deserialize_any() deserialize_ignored_any() deserialize_identifier() deserialize_bool()
        deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_i128()
        deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128()
        deserialize_f32() deserialize_f64() deserialize_char() deserialize_str()
        deserialize_string() deserialize_bytes() deserialize_byte_buf() deserialize_option()
        deserialize_unit() deserialize_seq() deserialize_map()
        deserialize_unit_struct(name: &'static str)
        deserialize_newtype_struct(name: &'static str)
        deserialize_tuple(len: usize)
        deserialize_tuple_struct(name: &'static str, len: usize)
        deserialize_struct(name: &'static str, fields: &'static [&'static str])
        deserialize_enum(name: &'static str, variants: &'static [&'static str])
    }
}

macro_rules! forward_visit {
    ($($method:ident($type:ty))*) => {$(
        fn $method<E: Error>(self, value: $type) -> Result<V::Value, E> {
            self.inner.$method(value)
        }
    )*};
}

/// Lists the methods that serde_json calls. serde's defaults lead the others to these.
impl<'de, V: Visitor<'de>> Visitor<'de> for Tracked<'_, V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(f)
    }

    forward_visit! {
        visit_bool(bool) visit_i64(i64) visit_i128(i128) visit_u128(u128) visit_f64(f64)
        visit_bytes(&[u8]) visit_borrowed_bytes(&'de [u8]) visit_byte_buf(Vec<u8>)
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<V::Value, E> {
        if self.is_key {
            self.path.push_key(&number.to_string());
        }
        self.inner.visit_u64(number)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<V::Value, E> {
        self.record_if_key(text);
        self.inner.visit_str(text)
    }

    fn visit_borrowed_str<E: Error>(self, text: &'de str) -> Result<V::Value, E> {
        self.record_if_key(text);
        self.inner.visit_borrowed_str(text)
    }

    fn visit_string<E: Error>(self, text: String) -> Result<V::Value, E> {
        self.record_if_key(&text);
        self.inner.visit_string(text)
    }

    fn visit_unit<E: Error>(self) -> Result<V::Value, E> {
        self.inner.visit_unit()
    }

    fn visit_none<E: Error>(self) -> Result<V::Value, E> {
        self.inner.visit_none()
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<V::Value, D::Error> {
        let (visitor, deserializer) = self.pass_to(deserializer);
        visitor.visit_some(deserializer)
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(
        self,
        deserializer: D,
    ) -> Result<V::Value, D::Error> {
        let (visitor, deserializer) = self.pass_to(deserializer);
        visitor.visit_newtype_struct(deserializer)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, elements: A) -> Result<V::Value, A::Error> {
        self.inner.visit_seq(TrackedItems::new(elements, self.path))
    }

    fn visit_map<A: MapAccess<'de>>(self, members: A) -> Result<V::Value, A::Error> {
        self.inner.visit_map(TrackedItems::new(members, self.path))
    }

    fn visit_enum<A: EnumAccess<'de>>(self, variant: A) -> Result<V::Value, A::Error> {
        self.inner.visit_enum(variant)
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Tracked<'_, S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        let (seed, deserializer) = self.pass_to(deserializer);
        seed.deserialize(deserializer)
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for TrackedItems<'_, A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_key_seed(Tracked { inner: seed, path: self.path, is_key: true })
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        let seed = Tracked { inner: seed, path: self.path, is_key: false };
        let value = self.inner.next_value_seed(seed)?;
        self.return_to_parent();
        Ok(value)
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for TrackedItems<'_, A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        write!(self.path.text.borrow_mut(), "[{}]", self.next_index).expect("a string has room");
        self.next_index += 1;

        let seed = Tracked { inner: seed, path: self.path, is_key: false };
        let element = self.inner.next_element_seed(seed)?;
        self.return_to_parent();
        Ok(element)
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::Address;
    use serde_json::value::RawValue;
    use std::collections::BTreeMap;

    #[derive(Debug, Deserialize, PartialEq)]
    struct Item {
        count: u8,
        owner: Option<Address>,
    }

    type Document = BTreeMap<String, BTreeMap<u64, Vec<Item>>>;

    #[test]
    fn error_names_the_path_in_a_text_and_in_a_value() {
        for (text, start) in [
            (r#"{"a":{"7":[{"count":1},{"count":256}]}}"#, "`a.7[1].count`: invalid value"),
            (r#"{"a":{"7":[{"count":1,"owner":"0x0"}]}}"#, "`a.7[0].owner`: odd number"),
            (r#"{"a":{"7":[{"owner":null}]}}"#, "`a.7[0]`: missing field `count`"),
            (r#"{"a":{"7":[]},"b":[]}"#, "`b`: invalid type"),
            (r#"{"\u001b":null}"#, "`\\u{1b}`: invalid type"),
            ("5", "invalid type"),
        ] {
            let value: Value = parse_json(text).unwrap();
            for result in [parse_json::<Document>(text), parse_json_value("", &value)] {
                let error = result.unwrap_err().to_string();
                assert!(error.starts_with(start), "{error}");
            }
        }
        let error = parse_json_value::<Vec<u8>>("a.b", &serde_json::json!([1, -1])).unwrap_err();
        assert!(error.to_string().starts_with("`a.b[1]`: "), "{error}");
    }

    #[test]
    fn syntax_error_has_its_path_and_position() {
        let error = parse_json::<Value>("{\"a\":\n{\"b\": 0x1}}").unwrap_err();
        assert_eq!(error.to_string(), "`a`: expected `,` or `}` at line 2 column 8");
        assert!(parse_json::<Value>("{} {}").is_err());
    }

    #[test]
    fn valid_json_is_parsed_as_without_tracking() {
        let text = r#"{"a":{"7":[{"count":1,"more":[true,-1.5,{}]}]},"b":{}}"#;
        assert_eq!(parse_json::<Document>(text).unwrap(), serde_json::from_str(text).unwrap());
        assert_eq!(parse_json::<Value>(text).unwrap(), text.parse::<Value>().unwrap());
        assert_eq!(parse_json::<BTreeMap<&str, &RawValue>>(text).unwrap()["b"].get(), "{}");
    }
}
