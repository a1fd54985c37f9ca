//! A JSON-RPC call to the upstream, and its result.

use crate::UpstreamError;
use serde::{Deserialize, Serialize, Serializer, ser::SerializeStruct};
use serde_json::{
    Value,
    value::{RawValue, to_raw_value},
};
use std::borrow::Cow;

/// The raw JSON result of one call, or its error.
pub type UpstreamCallResult = Result<Box<RawValue>, UpstreamError>;

/// The method and parameters of a JSON-RPC call to the upstream.
#[derive(Clone, Debug, Deserialize)]
pub struct UpstreamCall {
    /// The name of the JSON-RPC method.
    pub method: String,
    /// The call's parameters, as an array.
    pub params: Value,
    /// JSON that is sent in place of `params`.
    #[serde(skip)]
    encoded_params: Option<Box<RawValue>>,
}

impl UpstreamCall {
    /// Creates a JSON-RPC call from a method name and an array of parameters.
    pub fn new(method: &str, params: Value) -> Self {
        Self { method: method.to_owned(), params, encoded_params: None }
    }

    /// Creates a call for an [`UpstreamClient`](crate::UpstreamClient) whose parameters are sent as
    /// they are, because they may be too large to decode. Its `params` are `null`.
    pub fn with_encoded_params(method: &str, params: Box<RawValue>) -> Self {
        Self { encoded_params: Some(params), ..Self::new(method, Value::Null) }
    }

    /// Returns the parameters as they are sent.
    pub(crate) fn params_json(&self) -> Cow<'_, RawValue> {
        match &self.encoded_params {
            Some(json) => Cow::Borrowed(json),
            None => Cow::Owned(to_raw_value(&self.params).expect("a `Value` serialises")),
        }
    }

    /// Returns the key under which the call's result is cached.
    pub(crate) fn cache_key(&self) -> String {
        format!("{}{}", self.method, self.params_json())
    }
}

/// Serializes a call, so that a member without an upstream URL can relay it through another member.
impl Serialize for UpstreamCall {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut call = serializer.serialize_struct("Call", 2)?;
        call.serialize_field("method", &self.method)?;
        call.serialize_field("params", &self.params_json())?;
        call.end()
    }
}
