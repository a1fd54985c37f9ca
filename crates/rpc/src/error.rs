//! JSON-RPC errors with the codes and texts of geth, which client libraries look for.

pub(crate) use crate::error_kind::RpcErrorKind;
pub(crate) use blockraft_rpc_transport::{
    error_objects::{UNAUTHORIZED_CODE, UNAVAILABLE_CODE},
    pruned_history::PRUNED_HISTORY_CODE,
};

use alloy_primitives::{B256, Bytes, hex};
use blockraft_api::{DevelopmentError, ProofError, RequestContext, TxSubmitError, WriteStop};
use blockraft_contract_abi::revert_message;
use blockraft_primitives::StateReadError;
use blockraft_rpc_transport::protocol::unknown_outcome_advice;
use blockraft_storage::StorageError;
use blockraft_txpool::PoolError;
use blockraft_upstream::UpstreamError;
use jsonrpsee::types::{ErrorObject, ErrorObjectOwned};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The result of an RPC method.
pub type RpcResult<T> = Result<T, RpcError>;

/// geth's default error code, for errors that have no specific one.
pub(crate) const SERVER_ERROR_CODE: i32 = -32000;
/// EIP-1474: the requested resource does not exist.
pub(crate) const RESOURCE_NOT_FOUND_CODE: i32 = -32001;
/// The response would exceed the size limit.
pub(crate) const RESPONSE_TOO_LARGE_CODE: i32 = -32003;
/// The connection has reached its subscription limit.
pub(crate) const TOO_MANY_SUBSCRIPTIONS_CODE: i32 = -32006;
/// Besu: the sender is not in the allowlist.
const SENDER_NOT_AUTHORIZED_CODE: i32 = -32007;
/// The method does not exist or is not served.
pub(crate) const METHOD_NOT_FOUND_CODE: i32 = -32601;
/// The parameters are invalid.
pub(crate) const INVALID_PARAMS_CODE: i32 = -32602;
/// An internal error of the node, which the request did not cause.
pub(crate) const INTERNAL_ERROR_CODE: i32 = -32603;
/// A reverted call; `data` is what it returned.
pub(crate) const EXECUTION_REVERTED_CODE: i32 = 3;
/// A simulated call halted with an EVM error other than a revert.
pub(crate) const VM_ERROR_CODE: i32 = -32015;
/// `eth_simulateV1`: the nonce has already been used.
pub(crate) const NONCE_TOO_LOW_CODE: i32 = -38010;
/// `eth_simulateV1`: the nonce leaves a gap.
pub(crate) const NONCE_TOO_HIGH_CODE: i32 = -38011;
/// `eth_simulateV1`: the price is below the base fee.
pub(crate) const BASE_FEE_TOO_LOW_CODE: i32 = -38012;
/// `eth_simulateV1`: the gas limit is below the intrinsic gas.
pub(crate) const INTRINSIC_GAS_TOO_LOW_CODE: i32 = -38013;
/// `eth_simulateV1`: the sender's balance does not cover gas and value.
pub(crate) const INSUFFICIENT_FUNDS_CODE: i32 = -38014;
/// `eth_simulateV1`: a call's gas limit exceeds the gas left in the block.
pub(crate) const BLOCK_GAS_LIMIT_EXCEEDED_CODE: i32 = -38015;
/// `eth_simulateV1`: a block's number is not above the one before.
pub(crate) const INVALID_BLOCK_NUMBER_CODE: i32 = -38020;
/// `eth_simulateV1`: a block's time is not after the one before.
pub(crate) const INVALID_BLOCK_TIMESTAMP_CODE: i32 = -38021;
/// `eth_simulateV1`: the init code exceeds the size limit.
pub(crate) const INIT_CODE_TOO_LARGE_CODE: i32 = -38025;
/// `eth_simulateV1`: the request has too many blocks or calls.
pub(crate) const CLIENT_LIMIT_EXCEEDED_CODE: i32 = -38026;
/// EIP-7966: no receipt arrived before the timeout; `data` is the hash.
pub(crate) const SEND_SYNC_TIMEOUT_CODE: i32 = 4;
/// EIP-7966: the transaction cannot be included now; `data` is the hash.
pub(crate) const SEND_SYNC_NOT_READY_CODE: i32 = 5;

/// The error of an RPC method: its cause, and geth's code, text and data for it.
/// `methods/anvil/errors.rs` renders the cause as anvil does.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RpcError {
    object: ErrorObjectOwned,
    #[serde(skip)]
    kind: RpcErrorKind,
}

impl From<RpcError> for ErrorObject<'_> {
    fn from(error: RpcError) -> Self {
        error.object
    }
}

impl RpcError {
    /// Returns whether a client would get the same error object for both errors.
    pub(crate) fn is_same_as(&self, other: &Self) -> bool {
        self.object == other.object
    }

    /// Returns an error with a code and a message.
    pub fn new(code: i32, message: impl Into<String>) -> Self {
        Self::from(ErrorObject::owned(code, message.into(), None::<()>))
    }

    /// Returns an error with geth's default code.
    pub fn server(message: impl fmt::Display) -> Self {
        Self::new(SERVER_ERROR_CODE, message.to_string())
    }

    /// Returns the error for a failure of the node, which the request did not cause.
    pub fn internal(message: impl fmt::Display) -> Self {
        Self::new(INTERNAL_ERROR_CODE, message.to_string())
    }

    /// Returns the error for invalid parameters.
    pub fn invalid_params(message: impl fmt::Display) -> Self {
        Self::new(INVALID_PARAMS_CODE, message.to_string())
    }

    /// Returns the error for the invalid parameter at `index`.
    pub fn invalid_argument(index: usize, problem: impl std::fmt::Display) -> Self {
        Self::new(INVALID_PARAMS_CODE, format!("invalid argument {index}: {problem}"))
    }

    pub(crate) fn missing_argument(index: usize) -> Self {
        Self::new(INVALID_PARAMS_CODE, format!("missing value for required argument {index}"))
    }

    pub(crate) fn method_not_found(method: &str) -> Self {
        let message = format!("the method {method} does not exist/is not available");
        Self::new(METHOD_NOT_FOUND_CODE, message)
    }

    pub(crate) fn response_too_large(bytes_max: usize) -> Self {
        Self::new(
            RESPONSE_TOO_LARGE_CODE,
            format!("response too large: more than {bytes_max} bytes"),
        )
    }

    /// Returns the error for a subscription request over HTTP, which cannot carry notifications.
    pub(crate) fn subscriptions_unsupported() -> Self {
        Self::new(METHOD_NOT_FOUND_CODE, "notifications not supported")
    }

    /// geth's error for the header or state of an unknown block.
    pub(crate) fn header_not_found() -> Self {
        Self::server("header not found")
    }

    /// geth's error for an account whose key the node lacks.
    pub(crate) fn unknown_account() -> Self {
        Self::server("unknown account").with_kind(RpcErrorKind::UnknownSigner)
    }

    /// geth's error for an estimate whose sender cannot afford the value.
    pub(crate) fn insufficient_funds_for_transfer() -> Self {
        Self::server("insufficient funds for transfer").with_kind(RpcErrorKind::InsufficientFunds)
    }

    /// anvil's error for a block beyond the head.
    pub(crate) fn block_out_of_range(head: u64, requested: u64) -> Self {
        Self::invalid_params(format!(
            "BlockOutOfRangeError: block height is {head} but requested was {requested}"
        ))
    }

    /// geth's error for a known block whose state is pruned.
    pub(crate) fn pruned_state(root: &B256) -> Self {
        Self::server(format!("historical state {} is not available", hex::encode(root)))
    }

    /// Returns the error for a timestamp of the next block that is below its parent's.
    pub fn timestamp_too_low(timestamp: u64, reason: String) -> Self {
        Self::invalid_params(reason).with_kind(RpcErrorKind::TimestampTooLow(timestamp))
    }

    /// Returns whether a command is committed in Raft, but this node has not applied it in time.
    pub fn is_command_not_applied(&self) -> bool {
        self.kind == RpcErrorKind::CommandNotApplied
    }

    /// Returns the error for a reverted call, with code 3, the decoded reason, and the returned
    /// bytes.
    pub(crate) fn revert(output: &Bytes) -> Self {
        Self::new(EXECUTION_REVERTED_CODE, revert_message(output))
            .with_data(&hex::encode_prefixed(output))
            .with_kind(RpcErrorKind::Revert(output.clone()))
    }

    /// Returns whether the error has the code of invalid parameters.
    pub(crate) fn is_invalid_params(&self) -> bool {
        self.object.code() == INVALID_PARAMS_CODE
    }

    /// Adds what a method has changed already to an error that would otherwise invite a retry.
    pub fn after_partial_change(self, change: &str) -> Self {
        let (UNAVAILABLE_CODE, cause) = self.code_and_message() else { return self };
        Self::new(
            UNAVAILABLE_CODE,
            format!("{change}, so check the chain before repeating it: {cause}"),
        )
    }

    /// Returns the error's code and message.
    pub(crate) fn code_and_message(&self) -> (i32, &str) {
        (self.object.code(), self.object.message())
    }

    pub(crate) fn with_data(self, data: &impl Serialize) -> Self {
        Self {
            object: ErrorObject::owned(self.object.code(), self.object.message(), Some(data)),
            ..self
        }
    }

    pub(crate) fn with_kind(self, kind: impl Into<RpcErrorKind>) -> Self {
        Self { kind: kind.into(), ..self }
    }

    pub(crate) fn kind(&self) -> &RpcErrorKind {
        &self.kind
    }
}

impl fmt::Display for RpcError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.object.message())
    }
}

impl std::error::Error for RpcError {}

impl From<StateReadError> for RpcError {
    fn from(error: StateReadError) -> Self {
        match error {
            StateReadError::Pruned { .. }
            | StateReadError::UnknownBlock(_)
            | StateReadError::Remote(_) => Self::server(error),
            StateReadError::Database(_) | StateReadError::Corrupt { .. } => Self::internal(error),
        }
    }
}

impl From<ErrorObjectOwned> for RpcError {
    fn from(error: ErrorObjectOwned) -> Self {
        Self { object: error, kind: RpcErrorKind::Other }
    }
}

/// The upstream's own errors are passed on with their code and data.
impl From<UpstreamError> for RpcError {
    fn from(error: UpstreamError) -> Self {
        match error.rpc_error() {
            Some(remote) => {
                Self::from(ErrorObject::owned(remote.code, &*remote.message, remote.data.as_ref()))
            }
            None => Self::server(format!("cannot fetch data from the forked chain: {error}")),
        }
    }
}

impl From<StorageError> for RpcError {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::BlockPruned { .. } => {
                Self::new(PRUNED_HISTORY_CODE, "pruned history unavailable")
            }
            StorageError::IndexIncomplete => Self::server(error),
            _ => Self::internal(error.redact_directories()),
        }
    }
}

impl From<ProofError> for RpcError {
    fn from(error: ProofError) -> Self {
        match error {
            ProofError::BlockTooOld { .. } => Self::server(error),
            ProofError::State(error) => error.into(),
        }
    }
}

impl From<DevelopmentError> for RpcError {
    fn from(error: DevelopmentError) -> Self {
        let text = error.to_string();
        match error {
            DevelopmentError::NoLeader => Self::new(UNAVAILABLE_CODE, text),
            DevelopmentError::WritesStopped(stop) => {
                Self::new(UNAVAILABLE_CODE, text).with_data(&stop)
            }
            DevelopmentError::OutcomeUnknown => {
                let advice = current_unknown_outcome_advice();
                Self::new(UNAVAILABLE_CODE, format!("{text}; {advice}"))
            }
            DevelopmentError::NotAppliedInTime => {
                Self::new(UNAVAILABLE_CODE, text).with_kind(RpcErrorKind::CommandNotApplied)
            }
            DevelopmentError::ForkPreparationFailed(_) => Self::invalid_params(text),
        }
    }
}

impl From<TxSubmitError> for RpcError {
    fn from(error: TxSubmitError) -> Self {
        let message = error.to_string();
        match error {
            TxSubmitError::Pool(PoolError::SenderNotAuthorized) => {
                Self::new(SENDER_NOT_AUTHORIZED_CODE, message)
            }
            TxSubmitError::Pool(error) => Self::server(message).with_kind(&error),
            TxSubmitError::ReadOnly => Self::server(message).with_data(&WriteStop::read_only()),
            TxSubmitError::ForkReadFailed(_)
            | TxSubmitError::UpstreamUnreachable
            | TxSubmitError::TestKeyRequired => Self::server(message),
            TxSubmitError::RefusedByUpstream(remote) => {
                Self::from(ErrorObject::owned(remote.code, message, remote.data))
            }
            TxSubmitError::NoLeader { term, last_leader, retry_after_ms } => {
                Self::new(UNAVAILABLE_CODE, message).with_data(&NoLeaderErrorData {
                    term,
                    last_leader,
                    retry_after_ms,
                    stop: WriteStop::no_leader(),
                })
            }
            TxSubmitError::WritesStopped(stop) => {
                Self::new(UNAVAILABLE_CODE, message).with_data(&stop)
            }
            TxSubmitError::OutcomeUnknown { hash } | TxSubmitError::NotAppliedInTime { hash } => {
                Self::new(UNAVAILABLE_CODE, message).with_data(&serde_json::json!({ "hash": hash }))
            }
            TxSubmitError::QueueFull
            | TxSubmitError::NonceTaken
            | TxSubmitError::StateReadFailed
            | TxSubmitError::ShuttingDown => Self::new(UNAVAILABLE_CODE, message),
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct NoLeaderErrorData {
    term: u64,
    last_leader: Option<u64>,
    retry_after_ms: u64,
    #[serde(flatten)]
    stop: WriteStop,
}

/// Returns the advice to the client of the running request if its outcome is unknown; see
/// [`unknown_outcome_advice`].
pub(crate) fn current_unknown_outcome_advice() -> String {
    unknown_outcome_advice(RequestContext::with_current(|request| request.has_enforced_deadline))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn unavailability_after_a_partial_change_names_that_change() {
        let error =
            RpcError::new(UNAVAILABLE_CODE, "no leader").after_partial_change("it has begun");
        let text = "it has begun, so check the chain before repeating it: no leader";
        assert_eq!(error.code_and_message(), (UNAVAILABLE_CODE, text));

        let refusal = RpcError::server("nonce too low");
        assert!(refusal.clone().after_partial_change("it has begun").is_same_as(&refusal));
    }

    fn assert_revert_json(output: &str, expected: serde_json::Value) {
        let output: Bytes = output.parse().expect("hex");
        assert_eq!(serde_json::to_value(RpcError::revert(&output)).expect("json"), expected);
    }

    #[test]
    fn reverts_carry_reason_and_data() {
        let user_error = "0x08c379a00000000000000000000000000000000000000000000000000000000000000020000000000000000000000000000000000000000000000000000000000000000a75736572206572726f72";
        let assertion =
            "0x4e487b710000000000000000000000000000000000000000000000000000000000000001";
        let rows = [
            (user_error, "execution reverted: user error"),
            (assertion, "execution reverted: assert(false)"),
            ("0x", "execution reverted"),
            ("0x77726f6e672d63616c6c6461746173697a65", "execution reverted"),
            // Cut off, and with an offset that points nowhere.
            (
                "0x08c379a0000000000000000000000000000000000000000000000000000000",
                "execution reverted",
            ),
            (
                "0x08c379a0ffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff",
                "execution reverted",
            ),
        ];
        for (output, message) in rows {
            assert_revert_json(output, json!({"code": 3, "message": message, "data": output}));
        }
    }
}
