//! The Engine API's errors: codes and messages of execution-apis, details as geth gives them.

use crate::error::{INTERNAL, INVALID_PARAMS, RpcError, SERVER};
use blockraft_api::EngineError;
use serde_json::json;

impl From<EngineError> for RpcError {
    fn from(error: EngineError) -> Self {
        let message = error.to_string();
        let (code, detail) = match error {
            EngineError::UnknownPayload => return Self::new(-38001, message),
            EngineError::InvalidForkchoice(detail) => (-38002, detail),
            EngineError::InvalidAttributes(detail) => (-38003, detail),
            EngineError::TooLarge(detail) => (-38004, detail),
            EngineError::UnsupportedFork(detail) => (-38005, detail),
            EngineError::TooDeepReorg(detail) => (-38006, detail),
            EngineError::InvalidParams(detail) => (INVALID_PARAMS, detail),
            EngineError::Unavailable(detail) => (SERVER, detail),
            EngineError::Internal(detail) => (INTERNAL, detail),
        };
        Self::new(code, message).with_data(&json!({ "err": detail }))
    }
}
