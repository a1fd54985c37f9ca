//! Positional arguments, with geth's texts for those that do not fit.

use crate::error::{RpcError, RpcResult};
use alloy_consensus::{
    TxEnvelope,
    transaction::{Recovered, SignerRecoverable},
};
use alloy_eips::{BlockId, eip2718::Decodable2718};
use alloy_primitives::Bytes;
use blockraft_primitives::Transaction;
use serde::de::DeserializeOwned;
use serde_json::{
    Map, Value,
    value::{RawValue, to_raw_value},
};
use std::sync::Arc;

/// The arguments of one call, not yet decoded.
#[derive(Debug)]
pub(crate) struct Args(Vec<Box<RawValue>>);

impl Args {
    /// Takes the call's `params` apart; more than `count_max` are refused.
    pub(crate) fn parse(params: Option<&RawValue>, count_max: usize) -> RpcResult<Self> {
        let Some(text) = params.map(RawValue::get) else { return Ok(Self(Vec::new())) };
        let values: Vec<Box<RawValue>> =
            serde_json::from_str(text).map_err(|_| RpcError::invalid_params("non-array args"))?;
        if values.len() > count_max {
            let message = format!("too many arguments, want at most {count_max}");
            return Err(RpcError::invalid_params(message));
        }
        Ok(Self(values))
    }

    /// Arguments that are decoded already.
    pub(crate) fn of(values: Vec<Value>) -> Self {
        let raw = |value| to_raw_value(&value).expect("a JSON value can be written");
        Self(values.into_iter().map(raw).collect())
    }

    /// The argument at `index`, which must be there.
    pub(crate) fn required<T: DeserializeOwned>(&self, index: usize) -> RpcResult<T> {
        self.optional(index)?.ok_or_else(|| RpcError::missing_argument(index))
    }

    /// The argument at `index`, unless it is absent or `null`.
    pub(crate) fn optional<T: DeserializeOwned>(&self, index: usize) -> RpcResult<Option<T>> {
        match self.0.get(index) {
            Some(value) if lacks_prefix(value.get()) => {
                Err(RpcError::invalid_argument(index, "hex string without 0x prefix"))
            }
            _ => self.decode(index),
        }
    }

    /// An argument whose strings may be any text, also one that looks like bytes without `0x`. Storage slots are such, as in
    /// geth.
    pub(crate) fn free_text<T: DeserializeOwned>(&self, index: usize) -> RpcResult<T> {
        self.decode(index)?.ok_or_else(|| RpcError::missing_argument(index))
    }

    fn decode<T: DeserializeOwned>(&self, index: usize) -> RpcResult<Option<T>> {
        match self.0.get(index).map(|value| value.get()) {
            None | Some("null") => Ok(None),
            Some(text) => serde_json::from_str(text).map(Some).map_err(|error| {
                RpcError::invalid_argument(index, message_without_position(&error))
            }),
        }
    }

    /// A block number, tag or hash (EIP-1898); the latest block where it is absent.
    pub(crate) fn block(&self, index: usize) -> RpcResult<BlockId> {
        Ok(self.optional(index)?.unwrap_or_else(BlockId::latest))
    }

    /// A count or index: a hex quantity, or a plain number, which geth takes too.
    pub(crate) fn quantity(&self, index: usize) -> RpcResult<u64> {
        self.optional_quantity(index)?.ok_or_else(|| RpcError::missing_argument(index))
    }

    /// Likewise, unless it is absent.
    pub(crate) fn optional_quantity(&self, index: usize) -> RpcResult<Option<u64>> {
        let Some(value) = self.optional::<Value>(index)? else { return Ok(None) };
        let number = match &value {
            Value::Number(number) => number.as_u64(),
            Value::String(text) => match text.strip_prefix("0x") {
                Some(digits) => u64::from_str_radix(digits, 16).ok(),
                None => text.parse().ok(),
            },
            _ => None,
        };
        let invalid = || RpcError::invalid_argument(index, "not a 64-bit quantity");
        number.map(Some).ok_or_else(invalid)
    }
}

/// A signed transaction as it is sent (EIP-2718), with its sender.
pub(crate) fn decode_transaction(raw: &Bytes) -> RpcResult<Transaction> {
    let invalid = |error: &dyn std::fmt::Display| RpcError::invalid_params(error.to_string());
    let tx = TxEnvelope::decode_2718_exact(raw).map_err(|error| invalid(&error))?;
    let sender = tx.recover_signer().map_err(|error| invalid(&error))?;
    Ok(Arc::new(Recovered::new_unchecked(tx, sender)))
}

/// Whether an address, a hash or other bytes of an argument have no `0x` in front. A tracer's settings are free text.
fn lacks_prefix(json: &str) -> bool {
    // Only an argument that would be refused is parsed twice.
    has_bare_bytes(json)
        && serde_json::from_str(json).map_or(true, |mut fields: Map<String, Value>| {
            fields.remove("tracerConfig");
            has_bare_bytes(&Value::Object(fields).to_string())
        })
}

/// Whether a string in `json` is bytes in hex without `0x`. Decimal numbers need none.
fn has_bare_bytes(json: &str) -> bool {
    let are_bytes = |text: &str| {
        let is_number = !matches!(text.len(), 40 | 64) && text.bytes().all(|c| c.is_ascii_digit());
        let is_hex = text.len() >= 8 && text.bytes().all(|c| c.is_ascii_hexdigit());
        is_hex && text.len().is_multiple_of(2) && !is_number
    };
    json.split('"').any(are_bytes)
}

/// serde_json's text without the place, which speaks of a fragment that the client never saw alone.
fn message_without_position(error: &serde_json::Error) -> String {
    let text = error.to_string();
    match text.rfind(" at line ") {
        Some(end) => text[..end].to_owned(),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::{Address, B256};

    fn message(error: RpcError) -> (i32, String) {
        let (code, text) = error.parts();
        (code, text.to_owned())
    }

    fn parse(text: &'static str) -> RpcResult<Args> {
        Args::parse(Some(serde_json::from_str(text).expect("JSON")), 2)
    }

    #[test]
    fn arguments_that_do_not_fit_are_named_as_geth_names_them() {
        let too_many = parse("[1,2,3]").expect_err("three");
        assert_eq!(message(too_many), (-32602, "too many arguments, want at most 2".to_owned()));
        let object = parse(r#"{"a":1}"#).expect_err("object");
        assert_eq!(message(object), (-32602, "non-array args".to_owned()));

        let args = parse(r#"["0x12",null]"#).expect("two");
        let short = args.required::<Address>(0).expect_err("too short");
        assert_eq!(message(short).0, -32602);
        let short = message(args.required::<Address>(0).expect_err("too short")).1;
        assert!(short.starts_with("invalid argument 0: ") && !short.contains("line"), "{short}");
        let missing = args.required::<Address>(1).expect_err("null");
        let text = "missing value for required argument 1".to_owned();
        assert_eq!(message(missing), (-32602, text));
        assert_eq!(args.optional::<Address>(1).expect("null is absent"), None);
    }

    #[test]
    fn bytes_need_their_prefix_and_slots_do_not() {
        let hash = "1122334455667788112233445566778811223344556677881122334455667788";
        let text = format!(r#"["{hash}", {{"to": "0x{hash}", "value": "1000000000000000000"}}]"#);
        let params = serde_json::from_str(&text).expect("JSON");
        let args = Args::parse(Some(params), 2).expect("two");
        let bare = message(args.required::<B256>(0).expect_err("no prefix"));
        let expected = "invalid argument 0: hex string without 0x prefix".to_owned();
        assert_eq!(bare, (-32602, expected));
        assert_eq!(args.free_text::<String>(0).ok().as_deref(), Some(hash));
        assert!(args.required::<Value>(1).is_ok());
        assert!(
            lacks_prefix(r#"{"data": "a9059cbb00"}"#) && !lacks_prefix(r#"["latest", "0xa9"]"#)
        );
    }

    #[test]
    fn quantities_are_hex_or_plain() {
        let args = parse(r#"["0x1f",31]"#).expect("two");
        assert_eq!((args.quantity(0).ok(), args.quantity(1).ok()), (Some(31), Some(31)));
        let args = parse(r#"["0xzz",-1]"#).expect("two");
        assert!(args.quantity(0).is_err() && args.quantity(1).is_err());
    }
}
