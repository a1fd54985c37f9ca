//! A JSON-RPC call to the upstream, and its result.

use crate::UpstreamError;
use serde::{Deserialize, Serialize};
use serde_json::{
    Value,
    value::{RawValue, to_raw_value},
};

/// The raw JSON result of one call, or its error.
pub type UpstreamCallResult = Result<Box<RawValue>, UpstreamError>;

/// The method and parameters of a JSON-RPC call to the upstream. A member without an upstream URL
/// serializes it, to relay it through another member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UpstreamCall {
    /// The name of the JSON-RPC method.
    pub method: String,
    /// The call's parameters as they are sent: a JSON array.
    pub params: Box<RawValue>,
}

impl UpstreamCall {
    /// Creates a JSON-RPC call from a method name and an array of parameters.
    pub fn new(method: &str, params: Value) -> Self {
        Self::with_encoded_params(method, to_raw_value(&params).expect("a `Value` serialises"))
    }

    /// Creates a call whose parameters are sent as they are, because they may be too large to
    /// decode.
    pub fn with_encoded_params(method: &str, params: Box<RawValue>) -> Self {
        Self { method: method.to_owned(), params }
    }

    /// Decodes the parameters; `null` if they are nested too deeply. The result can be many times
    /// larger than the JSON, so the caller must have limited a client's parameters.
    pub fn decode_params(&self) -> Value {
        serde_json::from_str(self.params.get()).unwrap_or_default()
    }

    /// Returns the key under which the call's result is cached.
    pub(crate) fn cache_key(&self) -> String {
        format!("{}{}", self.method, self.params)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn decoded_and_encoded_parameters_give_the_same_call() {
        let params = json!(["0x1", { "to": null }]);
        let encoded = UpstreamCall::with_encoded_params("m", to_raw_value(&params).unwrap());
        for call in [UpstreamCall::new("m", params.clone()), encoded] {
            let relayed = serde_json::to_string(&call).unwrap();
            assert_eq!(relayed, r#"{"method":"m","params":["0x1",{"to":null}]}"#);
            for call in [call, serde_json::from_str(&relayed).unwrap()] {
                assert_eq!(call.decode_params(), params);
                assert_eq!(call.cache_key(), r#"m["0x1",{"to":null}]"#);
            }
        }
    }
}
