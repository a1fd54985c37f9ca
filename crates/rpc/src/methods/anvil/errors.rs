//! anvil's codes and texts for geth's errors. Test suites compare them.

use crate::error::{INSUFFICIENT_FUNDS, INTERNAL, INVALID_PARAMS, NONCE_TOO_LOW, REVERT, SERVER};
use alloy_primitives::{Bytes, hex};
use alloy_sol_types::{Panic, Revert, SolError, SolValue};
use jsonrpsee::types::{ErrorObject, ErrorObjectOwned};

/// EIP-1474: the transaction is rejected.
pub(super) const REJECTED: i32 = -32003;

/// A part of geth's text, and anvil's code and text. The first row that matches counts.
const ERRORS: &[(&str, i32, &str)] = &[
    ("insufficient funds", REJECTED, "Insufficient funds for gas * price + value"),
    ("nonce too low", REJECTED, "nonce too low"),
    ("nonce too high", REJECTED, "Nonce too high"),
    ("nonce has max value", REJECTED, "nonce has max value"),
    ("already known", REJECTED, "transaction already imported"),
    ("replacement transaction underpriced", REJECTED, "replacement transaction underpriced"),
    ("less than block base fee", REJECTED, "max fee per gas less than block base fee"),
    (
        "higher than max fee per gas",
        REJECTED,
        "max priority fee per gas higher than max fee per gas",
    ),
    ("invalid chain id for signer", REJECTED, "invalid chain id for signer"),
    ("err: max initcode size exceeded", REJECTED, "max initcode size exceeded"),
    ("max initcode size exceeded:", REJECTED, "max initcode size exceeded"),
    (
        "intrinsic gas too low: have",
        SERVER,
        "intrinsic gas too high -- CallGasCostMoreThanGasLimit",
    ),
    ("floor data gas cost: have", SERVER, "intrinsic gas too high -- GasFloorMoreThanGasLimit"),
    ("intrinsic gas too low", SERVER, "intrinsic gas too low"),
    (
        "exceeds block gas limit",
        SERVER,
        "intrinsic gas too high -- tx.gas_limit > env.block.gas_limit",
    ),
    (
        "gas limit too high",
        SERVER,
        "intrinsic gas too high -- tx.gas_limit > env.cfg.tx_gas_limit_cap",
    ),
    (
        "not yet in Berlin",
        INVALID_PARAMS,
        "Access list received but is not supported by the current hardfork.\n\nYou can use it by running anvil with '--hardfork berlin' or later.",
    ),
    (
        "not yet in London",
        INVALID_PARAMS,
        "EIP-1559 style fee params (maxFeePerGas or maxPriorityFeePerGas) received but they are not supported by the current hardfork.\n\nYou can use them by running anvil with '--hardfork london' or later.",
    ),
    (
        "not yet in Cancun",
        INVALID_PARAMS,
        "EIP-4844 fields received but is not supported by the current hardfork.\n\nYou can use it by running anvil with '--hardfork cancun' or later.",
    ),
    (
        "not yet in Prague",
        INVALID_PARAMS,
        "EIP-7702 fields received but is not supported by the current hardfork.\n\nYou can use it by running anvil with '--hardfork prague' or later.",
    ),
    ("unknown account", INVALID_PARAMS, "No Signer available"),
    ("rlp: ", INVALID_PARAMS, "Failed to decode transaction"),
    ("typed transaction too short", INVALID_PARAMS, "Failed to decode transaction"),
    ("missing sidecar", INVALID_PARAMS, "Failed to decode transaction"),
    ("header for hash not found", -32001, "Resource not found"),
    ("out of gas", INTERNAL, "EVM error OutOfGas"),
    ("invalid opcode", INTERNAL, "EVM error InvalidFEOpcode"),
    ("invalid jump destination", INTERNAL, "EVM error InvalidJump"),
    ("stack underflow", INTERNAL, "EVM error StackUnderflow"),
    ("stack limit reached", INTERNAL, "EVM error StackOverflow"),
    ("return data out of bounds", INTERNAL, "EVM error OutOfOffset"),
    ("contract address collision", INTERNAL, "EVM error CreateCollision"),
    ("max code size exceeded", INTERNAL, "EVM error CreateContractSizeLimit"),
    ("must not begin with 0xef", INTERNAL, "EVM error CreateContractStartingWithEF"),
    ("write protection", INTERNAL, "EVM error StateChangeDuringStaticCall"),
];

/// Returns anvil's form of an error, or the error itself where anvil has none.
pub(super) fn translate(error: ErrorObjectOwned) -> ErrorObjectOwned {
    let plain = |code, text: String| ErrorObject::owned(code, text, None::<()>);
    let output = error.data().and_then(|data| serde_json::from_str::<Bytes>(data.get()).ok());
    match (error.code(), output) {
        (REVERT, Some(output)) => {
            let reason = revert_reason(&output).map(|reason| format!(": {reason}"));
            let text = format!("execution reverted{}", reason.unwrap_or_default());
            ErrorObject::owned(REVERT, text, Some(output))
        }
        // The range is that of the codes which `eth_simulateV1` gives to the same faults.
        (SERVER | INSUFFICIENT_FUNDS..=NONCE_TOO_LOW, _) => {
            match ERRORS.iter().find(|(part, ..)| error.message().contains(part)) {
                Some((_, code, text)) => plain(*code, (*text).to_owned()),
                None => error,
            }
        }
        (INVALID_PARAMS, _) => {
            let late = error.message().strip_prefix("timestamp ");
            match late.and_then(|rest| rest.split_once(" is lower than")) {
                Some((time, _)) => plain(
                    INVALID_PARAMS,
                    format!("Timestamp error: {time} is lower than previous block's timestamp"),
                ),
                None => error,
            }
        }
        _ => error,
    }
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
    fn the_reason_of_a_revert_is_anvils() {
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
