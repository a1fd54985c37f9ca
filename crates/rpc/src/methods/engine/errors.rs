//! The Engine API's errors: codes and messages of execution-apis, details as geth gives them.

use crate::error::{INTERNAL_ERROR_CODE, INVALID_PARAMS_CODE, RpcError, SERVER_ERROR_CODE};
use blockraft_api::EngineError;
use serde_json::json;

impl From<EngineError> for RpcError {
    fn from(error: EngineError) -> Self {
        let message = error.to_string();
        let (code, detail) = match error {
            EngineError::UnknownPayload => return Self::new(-38001, message),
            EngineError::InvalidForkchoice(detail) => (-38002, detail),
            EngineError::InvalidAttributes(detail) => (-38003, detail),
            EngineError::RequestTooLarge(detail) => (-38004, detail),
            EngineError::UnsupportedHardfork(detail) => (-38005, detail),
            EngineError::TooDeepReorg(detail) => (-38006, detail),
            EngineError::InvalidParams(detail) => (INVALID_PARAMS_CODE, detail),
            EngineError::Unavailable(detail) => (SERVER_ERROR_CODE, detail),
            EngineError::Internal(detail) => (INTERNAL_ERROR_CODE, detail),
        };
        Self::new(code, message).with_data(&json!({ "err": detail }))
    }
}
