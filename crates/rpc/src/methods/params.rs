//! Positional parameters as typed tuples, with geth's error texts.
//!
//! The tuple's length is the method's arity. An `Option` may be absent or `null`; any other type is
//! required.

use super::param_array_limits::JsonDecodeMemoryCosts;
use crate::{
    context::RpcApi,
    error::{RpcError, RpcResult},
};
use alloy_consensus::{
    TxEnvelope,
    transaction::{Recovered, SignerRecoverable},
};
use alloy_eips::eip2718::Decodable2718;
use alloy_primitives::Bytes;
use blockraft_primitives::Transaction;
use jsonrpsee::types::Params;
use serde::{
    Deserializer as _,
    de::{DeserializeOwned, Error as _, MapAccess, SeqAccess, Visitor},
};
use serde_json::value::{RawValue, to_raw_value};
use std::{collections::BTreeMap, fmt, marker::PhantomData, sync::Arc};

/// The maximum number of parameters of any method.
const PARAM_COUNT_MAX: usize = 6;

/// Decodes the parameters of a call by geth's rules.
pub(crate) fn parse_strict<P: FromParams>(params: &Params<'_>) -> RpcResult<P> {
    P::from_params(params, true)
}

/// Decodes the parameters of a call by this server's rules, which may not require the `0x` prefix.
pub(crate) fn parse_with_server_rules<P: FromParams>(
    api: &RpcApi,
    params: &Params<'_>,
) -> RpcResult<P> {
    P::from_params(params, api.rules.requires_hex_prefix)
}

/// Decodes only the first parameter.
pub(crate) fn parse_first<T: RpcParam>(params: &Params<'_>) -> RpcResult<T> {
    T::decode(0, split_params(params, PARAM_COUNT_MAX)?[0])
}

/// Fails if there are more parameters than any method takes.
pub(crate) fn check_param_count(params: &str) -> RpcResult<()> {
    split_params(&Params::new(Some(params)), PARAM_COUNT_MAX).map(drop)
}

/// Returns the JSON of the parameter at `index`, which is `null` if it is the first absent one.
/// Returns `None` if more are absent, or the parameters are no array.
pub(crate) fn param_json_at(params: &str, index: usize) -> Option<&str> {
    let mut values = ["null"; PARAM_COUNT_MAX];
    let count =
        serde_json::Deserializer::from_str(params).deserialize_seq(ParamArrayVisitor(&mut values));
    (count.ok()? >= index).then_some(values[index])
}

/// Returns the JSON of a field, which is `null` if it is absent. Returns `None` unless `json` is an
/// object or `null`.
pub(crate) fn json_field<'a>(json: &'a str, key: &str) -> Option<&'a str> {
    if json == "null" {
        return Some(json);
    }
    serde_json::Deserializer::from_str(json).deserialize_map(ObjectFieldVisitor(key)).ok()
}

/// Keeps only the last value of each key of an object, as geth does. Returns other JSON unchanged.
pub(crate) fn without_repeated_keys(json: Box<RawValue>) -> Box<RawValue> {
    let fields = serde_json::from_str::<BTreeMap<String, &RawValue>>(json.get());
    fields.and_then(|fields| to_raw_value(&fields)).unwrap_or(json)
}

/// The parameters of a method: a tuple of [`RpcParam`]s.
pub trait FromParams: Sized {
    /// Decodes the parameters of a call.
    fn from_params(params: &Params<'_>, requires_hex_prefix: bool) -> RpcResult<Self>;
}

/// A type that can be decoded from one positional JSON-RPC parameter.
pub trait RpcParam: Sized {
    /// Whether the parameter's strings may look like hex without `0x`, even where the RPC rules
    /// require that prefix.
    const IS_FREE_TEXT: bool = false;

    /// Decodes the parameter at `index`. `json` is `null` for one that is absent.
    fn decode(index: usize, json: &str) -> RpcResult<Self>;
}

/// A parameter that is exempt from the rule that hex strings start with `0x`. As in geth, storage
/// slots are an example.
#[derive(Debug)]
pub struct FreeTextParam<T>(pub T);

/// A parameter that is decoded into a [`serde_json::Value`], or through one. Its limit on items is
/// lower than that of other parameters.
#[derive(Debug)]
pub struct FreeFormParam<T>(pub T);

/// An optional RPC parameter that is accepted and ignored.
#[derive(Debug)]
pub struct IgnoredParam;

/// Parameters that an asynchronous method decodes on a worker thread, because they are large.
#[derive(Debug)]
pub struct DeferredParams<P> {
    params: Params<'static>,
    requires_hex_prefix: bool,
    decoded: PhantomData<fn() -> P>,
}

/// A list whose items are decoded one at a time, so that its length needs no limit.
pub(crate) struct LazyParamList<T> {
    index: usize,
    json: String,
    items: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> RpcParam for T {
    // Other crates reuse the instances of a function that is never inlined.
    #[inline(never)]
    fn decode(index: usize, json: &str) -> RpcResult<Self> {
        JsonDecodeMemoryCosts::TYPED.check_density(index, json)?;
        serde_json::from_str(json).map_err(|error| param_decode_error(index, json, &error))
    }
}

impl<T: DeserializeOwned> RpcParam for FreeFormParam<T> {
    fn decode(index: usize, json: &str) -> RpcResult<Self> {
        JsonDecodeMemoryCosts::FREE_FORM.check_density(index, json)?;
        T::decode(index, json).map(Self)
    }
}

impl<T: RpcParam> RpcParam for FreeTextParam<T> {
    const IS_FREE_TEXT: bool = true;

    fn decode(index: usize, json: &str) -> RpcResult<Self> {
        T::decode(index, json).map(Self)
    }
}

impl RpcParam for IgnoredParam {
    const IS_FREE_TEXT: bool = true;

    fn decode(_: usize, _: &str) -> RpcResult<Self> {
        Ok(Self)
    }
}

impl<T: DeserializeOwned> RpcParam for LazyParamList<T> {
    /// Decodes and drops every item, so that a malformed one is refused before any is used.
    fn decode(index: usize, json: &str) -> RpcResult<Self> {
        let list = Self { index, json: json.to_owned(), items: PhantomData };
        list.try_for_each(|_| Ok(()))?;
        Ok(list)
    }
}

impl<T: DeserializeOwned> LazyParamList<T> {
    /// Passes each item to `visit`, and stops at the first error.
    pub(crate) fn try_for_each(&self, mut visit: impl FnMut(T) -> RpcResult<()>) -> RpcResult<()> {
        let mut failure = None;
        let mut visit_json = |json: &str| {
            failure = T::decode(self.index, json).and_then(&mut visit).err();
            failure.is_none()
        };
        let mut deserializer = serde_json::Deserializer::from_str(&self.json);
        deserializer.deserialize_seq(ArrayElementVisitor(&mut visit_json)).map_err(|error| {
            failure.unwrap_or_else(|| param_decode_error(self.index, &self.json, &error))
        })
    }
}

/// Passes the JSON of each element of an array to a function, and fails when that returns `false`.
struct ArrayElementVisitor<'f>(&'f mut dyn FnMut(&str) -> bool);

impl<'de> Visitor<'de> for ArrayElementVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a sequence")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<(), A::Error> {
        while let Some(element) = elements.next_element::<&RawValue>()? {
            if !(self.0)(element.get()) {
                return Err(A::Error::custom("an element is refused"));
            }
        }
        Ok(())
    }
}

impl<P> FromParams for DeferredParams<P> {
    fn from_params(params: &Params<'_>, requires_hex_prefix: bool) -> RpcResult<Self> {
        Ok(Self { params: params.clone().into_owned(), requires_hex_prefix, decoded: PhantomData })
    }
}

impl<P: FromParams> DeferredParams<P> {
    /// Decodes the parameters.
    pub fn parse(&self) -> RpcResult<P> {
        P::from_params(&self.params, self.requires_hex_prefix)
    }
}

impl FromParams for () {
    fn from_params(params: &Params<'_>, _: bool) -> RpcResult<Self> {
        split_params(params, 0).map(drop)
    }
}

fn decode_param<T: RpcParam>(index: usize, json: &str, requires_hex_prefix: bool) -> RpcResult<T> {
    if requires_hex_prefix && !T::IS_FREE_TEXT && lacks_hex_prefix(json) {
        return Err(RpcError::invalid_argument(index, "hex string without 0x prefix"));
    }
    T::decode(index, json)
}

macro_rules! impl_from_params_for_tuples {
    ($($count:literal: $($index:literal $type:ident),+;)+) => {$(
        impl<$($type: RpcParam),+> FromParams for ($($type,)+) {
            #[inline(never)]
            fn from_params(params: &Params<'_>, requires_hex_prefix: bool) -> RpcResult<Self> {
                let values = split_params(params, $count)?;
                Ok(($(decode_param::<$type>($index, values[$index], requires_hex_prefix)?,)+))
            }
        }
    )+};
}

impl_from_params_for_tuples! {
    1: 0 A;
    2: 0 A, 1 B;
    3: 0 A, 1 B, 2 C;
    4: 0 A, 1 B, 2 C, 3 D;
    5: 0 A, 1 B, 2 C, 3 D, 4 E;
    6: 0 A, 1 B, 2 C, 3 D, 4 E, 5 F;
}

/// Returns the JSON of each parameter, `null` for those that are absent. More than `count_max` are
/// refused.
fn split_params<'a>(
    params: &'a Params<'_>,
    count_max: usize,
) -> RpcResult<[&'a str; PARAM_COUNT_MAX]> {
    let mut values = ["null"; PARAM_COUNT_MAX];
    let Some(json) = params.as_str() else { return Ok(values) };
    match serde_json::Deserializer::from_str(json).deserialize_seq(ParamArrayVisitor(&mut values)) {
        Ok(count) if count <= count_max => Ok(values),
        Ok(_) => {
            Err(RpcError::invalid_params(format!("too many arguments, want at most {count_max}")))
        }
        Err(_) => Err(RpcError::invalid_params("non-array args")),
    }
}

/// A serde visitor that keeps the first elements of a JSON array, and counts all of them.
struct ParamArrayVisitor<'s, 'a>(&'s mut [&'a str]);

impl<'a> Visitor<'a> for ParamArrayVisitor<'_, 'a> {
    type Value = usize;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array")
    }

    fn visit_seq<A: SeqAccess<'a>>(self, mut elements: A) -> Result<usize, A::Error> {
        let mut count = 0;
        while let Some(element) = elements.next_element::<&RawValue>()? {
            if let Some(value) = self.0.get_mut(count) {
                *value = element.get();
            }
            count += 1;
        }
        Ok(count)
    }
}

/// A serde visitor that finds the last value of a key in a JSON object, and skips all others.
struct ObjectFieldVisitor<'k>(&'k str);

impl<'a> Visitor<'a> for ObjectFieldVisitor<'_> {
    type Value = &'a str;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut fields: A) -> Result<&'a str, A::Error> {
        let mut found = "null";
        while let Some((key, value)) = fields.next_entry::<String, &RawValue>()? {
            if key == self.0 {
                found = value.get();
            }
        }
        Ok(found)
    }
}

/// Decodes a signed transaction (EIP-2718), and recovers its sender.
pub(crate) fn decode_transaction(raw: &Bytes) -> RpcResult<Transaction> {
    let tx = TxEnvelope::decode_2718_exact(raw).map_err(RpcError::invalid_params)?;
    let sender = tx.recover_signer().map_err(RpcError::invalid_params)?;
    Ok(Arc::new(Recovered::new_unchecked(tx, sender)))
}

/// Returns whether an argument contains an address, a hash or other bytes without the `0x` prefix.
/// A tracer's settings are free text.
fn lacks_hex_prefix(json: &str) -> bool {
    // Only an argument that would be refused is parsed twice.
    if !has_unprefixed_hex(json) || JsonDecodeMemoryCosts::TYPED.is_too_dense(json) {
        return false;
    }
    serde_json::from_str(json).map_or(true, |mut fields: BTreeMap<String, &RawValue>| {
        fields.remove("tracerConfig");
        fields.iter().any(|(key, value)| is_unprefixed_hex(key) || has_unprefixed_hex(value.get()))
    })
}

fn has_unprefixed_hex(json: &str) -> bool {
    json.split('"').any(is_unprefixed_hex)
}

/// Returns whether a string is bytes in hex without `0x`. Decimal numbers need none.
pub(crate) fn is_unprefixed_hex(text: &str) -> bool {
    let is_number = !matches!(text.len(), 40 | 64) && text.bytes().all(|c| c.is_ascii_digit());
    let is_hex = text.len() >= 8 && text.bytes().all(|c| c.is_ascii_hexdigit());
    is_hex && text.len().is_multiple_of(2) && !is_number
}

/// Converts a serde_json error into geth's error for a parameter. It drops the line and column,
/// which refer to a fragment of the client's request.
fn param_decode_error(index: usize, json: &str, error: &serde_json::Error) -> RpcError {
    if json == "null" {
        return RpcError::missing_argument(index);
    }
    let text = error.to_string();
    RpcError::invalid_argument(
        index,
        text.rsplit_once(" at line ").map_or(&*text, |(text, _)| text),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::{Address, B256};
    use serde_json::Value;

    fn error<P: FromParams>(json: &str) -> String {
        let error = parse_strict::<P>(&Params::new(Some(json))).err().expect(json);
        assert_eq!(error.code_and_message().0, -32602);
        error.to_string()
    }

    #[test]
    fn invalid_parameter_errors_match_geth() {
        let rows = [
            ("[1,2,3,4,5,6,7]", "too many arguments, want at most 2"),
            (r#"{"a":1}"#, "non-array args"),
            ("[]", "missing value for required argument 0"),
            ("[null,true]", "missing value for required argument 0"),
            ("[1,2]", "invalid argument 1: invalid type: integer `2`, expected a boolean"),
        ];
        for (json, expected) in rows {
            assert_eq!(error::<(u8, Option<bool>)>(json), expected);
        }
        for json in ["[1]", "[ 1 , null ]"] {
            assert_eq!(parse_strict(&Params::new(Some(json))).ok(), Some((1, None::<Address>)));
        }
    }

    #[test]
    fn parts_of_the_parameters_are_found_without_decoding() {
        let params = r#"[ 1, {"a": [2], "\u0062": {"a": 3} } ]"#;
        let found = [0, 2, 3].map(|index| param_json_at(params, index));
        assert_eq!(found, [Some("1"), Some("null"), None]);
        let found = ["a", "b", "c"].map(|key| json_field(param_json_at(params, 1)?, key));
        assert_eq!(found, [Some("[2]"), Some(r#"{"a": 3}"#), Some("null")]);
        assert_eq!((param_json_at("{}", 0), json_field("[]", "a")), (None, None));
    }

    #[test]
    fn hex_prefix_is_required_for_bytes_but_not_for_free_text() {
        let hash = "1122334455667788112233445566778811223344556677881122334455667788";
        let json = format!(r#"["{hash}", {{"to": "0x{hash}", "value": "1000000000000000000"}}]"#);
        assert_eq!(
            error::<(B256, Value)>(&json),
            "invalid argument 0: hex string without 0x prefix"
        );
        let (FreeTextParam(text), _): (FreeTextParam<String>, Value) =
            parse_strict(&Params::new(Some(&json))).unwrap();
        assert_eq!(text, hash);
        assert!(
            lacks_hex_prefix(r#"{"data": "a9059cbb00"}"#)
                && !lacks_hex_prefix(r#"["latest", "0xa9"]"#)
        );
    }
}
