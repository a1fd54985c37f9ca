//! anvil's codes and texts for each kind of error. Test suites compare them.

use crate::{
    context::RpcApi,
    error::{
        EXECUTION_REVERTED_CODE, INVALID_PARAMS_CODE, RESOURCE_NOT_FOUND_CODE, RpcError,
        RpcErrorKind, SERVER_ERROR_CODE,
    },
};
use alloy_consensus::TxType;
use alloy_hardforks::EthereumHardforks;
use alloy_primitives::hex;
use alloy_sol_types::{Panic, Revert, SolError, SolValue};
use revm::context::result::HaltReason;

/// The error code for a rejected transaction (EIP-1474).
pub(super) const TX_REJECTED_CODE: i32 = -32003;

/// Returns anvil's error for an error kind; `None` where geth's is used.
pub(super) fn to_anvil_error(api: &RpcApi, kind: &RpcErrorKind) -> Option<RpcError> {
    let (code, text) = match kind {
        RpcErrorKind::Other
        | RpcErrorKind::CommandNotApplied
        | RpcErrorKind::EstimateAboveBlockLimit
        | RpcErrorKind::InactiveTxType(TxType::Legacy) => {
            return None;
        }
        RpcErrorKind::Revert(output) => {
            let reason = revert_reason(output).map(|reason| format!(": {reason}"));
            let text = format!("execution reverted{}", reason.unwrap_or_default());
            return Some(RpcError::new(EXECUTION_REVERTED_CODE, text).with_data(output));
        }
        RpcErrorKind::Halt(reason) => {
            return Some(RpcError::internal(format!("EVM error {}", halt_reason_name(reason)?)));
        }
        RpcErrorKind::TimestampTooLow(time) => {
            let text = format!("Timestamp error: {time} is lower than previous block's timestamp");
            return Some(RpcError::invalid_params(text));
        }
        RpcErrorKind::InsufficientFunds => {
            (TX_REJECTED_CODE, "Insufficient funds for gas * price + value")
        }
        RpcErrorKind::NonceTooLow => (TX_REJECTED_CODE, "nonce too low"),
        RpcErrorKind::NonceTooHigh => (TX_REJECTED_CODE, "Nonce too high"),
        RpcErrorKind::NonceOverflow => (TX_REJECTED_CODE, "nonce has max value"),
        RpcErrorKind::AlreadyKnown => (TX_REJECTED_CODE, "transaction already imported"),
        RpcErrorKind::ReplacementUnderpriced => {
            (TX_REJECTED_CODE, "replacement transaction underpriced")
        }
        RpcErrorKind::FeeCapBelowBaseFee => {
            (TX_REJECTED_CODE, "max fee per gas less than block base fee")
        }
        RpcErrorKind::TipAboveFeeCap => {
            (TX_REJECTED_CODE, "max priority fee per gas higher than max fee per gas")
        }
        RpcErrorKind::WrongChainId => (TX_REJECTED_CODE, "invalid chain id for signer"),
        RpcErrorKind::InitCodeTooLarge => (TX_REJECTED_CODE, "max initcode size exceeded"),
        RpcErrorKind::CallGasBelowIntrinsic => {
            (SERVER_ERROR_CODE, "intrinsic gas too high -- CallGasCostMoreThanGasLimit")
        }
        RpcErrorKind::CallGasBelowFloor => {
            (SERVER_ERROR_CODE, "intrinsic gas too high -- GasFloorMoreThanGasLimit")
        }
        RpcErrorKind::TxGasBelowIntrinsic => (SERVER_ERROR_CODE, "intrinsic gas too low"),
        // State gas makes ordinary deployments larger than anvil's default block.
        RpcErrorKind::GasAboveBlockLimit
            if api.chain_spec().is_amsterdam_active_at_timestamp(api.store.head().timestamp) =>
        {
            (
                SERVER_ERROR_CODE,
                "intrinsic gas too high -- tx.gas_limit > env.block.gas_limit; raise --gas-limit",
            )
        }
        RpcErrorKind::GasAboveBlockLimit => {
            (SERVER_ERROR_CODE, "intrinsic gas too high -- tx.gas_limit > env.block.gas_limit")
        }
        RpcErrorKind::GasAboveTxCap => {
            (SERVER_ERROR_CODE, "intrinsic gas too high -- tx.gas_limit > env.cfg.tx_gas_limit_cap")
        }
        RpcErrorKind::InactiveTxType(TxType::Eip2930) => (
            INVALID_PARAMS_CODE,
            "Access list received but is not supported by the current hardfork.\n\nYou can use it by running anvil with '--hardfork berlin' or later.",
        ),
        RpcErrorKind::InactiveTxType(TxType::Eip1559) => (
            INVALID_PARAMS_CODE,
            "EIP-1559 style fee params (maxFeePerGas or maxPriorityFeePerGas) received but they are not supported by the current hardfork.\n\nYou can use them by running anvil with '--hardfork london' or later.",
        ),
        RpcErrorKind::InactiveTxType(TxType::Eip4844) => (
            INVALID_PARAMS_CODE,
            "EIP-4844 fields received but is not supported by the current hardfork.\n\nYou can use it by running anvil with '--hardfork cancun' or later.",
        ),
        RpcErrorKind::InactiveTxType(TxType::Eip7702) => (
            INVALID_PARAMS_CODE,
            "EIP-7702 fields received but is not supported by the current hardfork.\n\nYou can use it by running anvil with '--hardfork prague' or later.",
        ),
        RpcErrorKind::UnknownSigner => (INVALID_PARAMS_CODE, "No Signer available"),
        RpcErrorKind::UndecodableTransaction => {
            (INVALID_PARAMS_CODE, "Failed to decode transaction")
        }
        RpcErrorKind::UnknownBlockHash => (RESOURCE_NOT_FOUND_CODE, "Resource not found"),
    };
    Some(RpcError::new(code, text))
}

fn halt_reason_name(reason: &HaltReason) -> Option<&'static str> {
    Some(match reason {
        HaltReason::OutOfGas(_) => "OutOfGas",
        HaltReason::OpcodeNotFound => "OpcodeNotFound",
        HaltReason::InvalidFEOpcode => "InvalidFEOpcode",
        HaltReason::NotActivated => "NotActivated",
        HaltReason::InvalidJump => "InvalidJump",
        HaltReason::StackUnderflow => "StackUnderflow",
        HaltReason::StackOverflow => "StackOverflow",
        HaltReason::OutOfOffset => "OutOfOffset",
        HaltReason::CreateCollision => "CreateCollision",
        HaltReason::CreateContractSizeLimit => "CreateContractSizeLimit",
        HaltReason::CreateContractStartingWithEF => "CreateContractStartingWithEF",
        HaltReason::StateChangeDuringStaticCall | HaltReason::CallNotAllowedInsideStatic => {
            "StateChangeDuringStaticCall"
        }
        _ => return None,
    })
}

/// Decodes the output of a revert as anvil does; `None` if there is none.
fn revert_reason(output: &[u8]) -> Option<String> {
    if let Ok(revert) = Revert::abi_decode(output) {
        return Some(revert.reason);
    }
    if let Ok(panic) = Panic::abi_decode(output) {
        return Some(panic.to_string());
    }
    let ascii = || output.is_ascii().then(|| String::from_utf8_lossy(output).into_owned());
    let encoded = String::abi_decode(output).ok().filter(|text| !text.is_empty());
    if let Some(text) = encoded.or_else(ascii) {
        return (!text.is_empty()).then_some(text);
    }
    Some(match output.split_first_chunk::<4>() {
        None => format!("custom error bytes {}", hex::encode_prefixed(output)),
        Some((selector, [])) => format!("custom error {}", hex::encode_prefixed(selector)),
        Some((selector, data)) => {
            let data = str::from_utf8(data).map_or_else(|_| hex::encode(data), str::to_owned);
            format!("custom error {}: {data}", hex::encode_prefixed(selector))
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revert_reasons_match_anvil() {
        let overflow = [&hex!("4e487b71")[..], &[0; 31], &[0x11]].concat();
        let rows: [(&[u8], _); 7] = [
            (&Revert::from("hi").abi_encode(), Some("hi")),
            (&overflow, Some("panic: arithmetic underflow or overflow (0x11)")),
            (b"hello there", Some("hello there")),
            (&hex!("deadbeef"), Some("custom error 0xdeadbeef")),
            (&hex!("deadbeefff"), Some("custom error 0xdeadbeef: ff")),
            (&hex!("dead"), Some("custom error bytes 0xdead")),
            (&[], None),
        ];
        for (output, expected) in rows {
            assert_eq!(revert_reason(output).as_deref(), expected);
        }
    }
}
