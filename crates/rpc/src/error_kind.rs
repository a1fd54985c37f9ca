//! The causes of JSON-RPC errors that callers distinguish, independently of their codes and texts.

use alloy_consensus::TxType;
use alloy_evm::rpc::{CallFeesError, EthTxEnvError};
use alloy_primitives::Bytes;
use blockraft_txpool::{BlobError, PoolError};
use revm::context::result::{HaltReason, InvalidTransaction};

/// The cause of an [`RpcError`](crate::error::RpcError).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum RpcErrorKind {
    /// A cause that no caller distinguishes, or an error that another server has already rendered.
    #[default]
    Other,
    /// The call reverted with this output.
    Revert(Bytes),
    /// The call halted exceptionally.
    Halt(HaltReason),
    /// The raw transaction cannot be decoded.
    UndecodableTransaction,
    /// The hardfork that introduces this transaction type is not active.
    InactiveTxType(TxType),
    WrongChainId,
    AlreadyKnown,
    NonceTooLow,
    NonceTooHigh,
    NonceOverflow,
    InsufficientFunds,
    ReplacementUnderpriced,
    FeeCapBelowBaseFee,
    TipAboveFeeCap,
    InitCodeTooLarge,
    /// A submitted transaction's gas limit is below its intrinsic gas.
    TxGasBelowIntrinsic,
    /// A call's gas limit is below its intrinsic gas.
    CallGasBelowIntrinsic,
    /// A call's gas limit is below the calldata floor (EIP-7623).
    CallGasBelowFloor,
    GasAboveBlockLimit,
    /// Gas estimation found that the transaction needs more gas than the block gas limit.
    EstimateAboveBlockLimit,
    /// The gas limit exceeds the cap for one transaction (EIP-7825).
    GasAboveTxCap,
    /// The node has no key for the account.
    UnknownSigner,
    UnknownBlockHash,
    /// This timestamp, requested for the next block, is below its parent's.
    TimestampTooLow(u64),
    /// A test method's command is committed in Raft, but this node has not applied it in time.
    CommandNotApplied,
}

impl From<&PoolError> for RpcErrorKind {
    fn from(error: &PoolError) -> Self {
        match error {
            PoolError::TooShort
            | PoolError::Rlp(_)
            | PoolError::Blob(BlobError::MissingSidecar) => Self::UndecodableTransaction,
            PoolError::TypeBeforeFork { tx_type, .. } => {
                TxType::try_from(*tx_type).map_or(Self::Other, Self::InactiveTxType)
            }
            PoolError::ChainId { .. } => Self::WrongChainId,
            PoolError::AlreadyKnown => Self::AlreadyKnown,
            PoolError::NonceTooLow { .. } => Self::NonceTooLow,
            PoolError::NonceTooHigh { .. } => Self::NonceTooHigh,
            PoolError::NonceMax => Self::NonceOverflow,
            PoolError::Funds { .. }
            | PoolError::QueuedFunds { .. }
            | PoolError::BumpedFunds { .. }
            | PoolError::Unpayable { .. } => Self::InsufficientFunds,
            PoolError::ReplacementUnderpriced => Self::ReplacementUnderpriced,
            PoolError::BelowBaseFee { .. } => Self::FeeCapBelowBaseFee,
            PoolError::TipAboveFeeCap => Self::TipAboveFeeCap,
            PoolError::InitCode { .. } => Self::InitCodeTooLarge,
            PoolError::IntrinsicGas { .. } => Self::TxGasBelowIntrinsic,
            PoolError::BlockGasLimit => Self::GasAboveBlockLimit,
            PoolError::GasCap { .. } => Self::GasAboveTxCap,
            _ => Self::Other,
        }
    }
}

impl From<&InvalidTransaction> for RpcErrorKind {
    fn from(invalid: &InvalidTransaction) -> Self {
        match invalid {
            InvalidTransaction::NonceTooLow { .. } => Self::NonceTooLow,
            InvalidTransaction::NonceTooHigh { .. } => Self::NonceTooHigh,
            InvalidTransaction::NonceOverflowInTransaction => Self::NonceOverflow,
            InvalidTransaction::LackOfFundForMaxFee { .. } => Self::InsufficientFunds,
            InvalidTransaction::GasPriceLessThanBasefee => Self::FeeCapBelowBaseFee,
            InvalidTransaction::PriorityFeeGreaterThanMaxFee => Self::TipAboveFeeCap,
            InvalidTransaction::CallGasCostMoreThanGasLimit { .. } => Self::CallGasBelowIntrinsic,
            InvalidTransaction::GasFloorMoreThanGasLimit { .. } => Self::CallGasBelowFloor,
            _ => Self::Other,
        }
    }
}

impl From<&EthTxEnvError> for RpcErrorKind {
    fn from(error: &EthTxEnvError) -> Self {
        match error {
            EthTxEnvError::CallFees(CallFeesError::FeeCapTooLow) => Self::FeeCapBelowBaseFee,
            EthTxEnvError::CallFees(CallFeesError::TipAboveFeeCap) => Self::TipAboveFeeCap,
            _ => Self::Other,
        }
    }
}
