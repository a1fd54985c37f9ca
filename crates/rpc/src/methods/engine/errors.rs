//! The Engine API's errors: codes and messages of execution-apis, details as geth gives them.

use crate::error::{INTERNAL_ERROR_CODE, INVALID_PARAMS_CODE, RpcError, SERVER_ERROR_CODE};
use blockraft_api::EngineApiError;
use serde_json::json;

impl From<EngineApiError> for RpcError {
    fn from(error: EngineApiError) -> Self {
        let message = error.to_string();
        let (code, detail) = match error {
            EngineApiError::UnknownPayload => return Self::new(-38001, message),
            EngineApiError::InvalidForkchoice(detail) => (-38002, detail),
            EngineApiError::InvalidAttributes(detail) => (-38003, detail),
            EngineApiError::RequestTooLarge(detail) => (-38004, detail),
            EngineApiError::UnsupportedHardfork(detail) => (-38005, detail),
            EngineApiError::TooDeepReorg(detail) => (-38006, detail),
            EngineApiError::InvalidParams(detail) => (INVALID_PARAMS_CODE, detail),
            EngineApiError::Unavailable(detail) => (SERVER_ERROR_CODE, detail),
            EngineApiError::Internal(detail) => (INTERNAL_ERROR_CODE, detail),
        };
        Self::new(code, message).with_data(&json!({ "err": detail }))
    }
}
