//! Signatures of common Solidity functions and errors, and the formatting of ABI values.

use super::sanitize_for_terminal;
use crate::error::revert_message;
use alloy_dyn_abi::{DynSolType, DynSolValue};
use alloy_primitives::{Selector, hex, keccak256};
use std::{collections::BTreeMap, sync::LazyLock};

/// Signatures of the functions of common contract standards and libraries.
const COMMON_FUNCTION_SIGNATURES: [&str; 66] = [
    "acceptOwnership()",
    "addLiquidity(address,address,uint256,uint256,uint256,uint256,address,uint256)",
    "addLiquidityETH(address,uint256,uint256,uint256,address,uint256)",
    "aggregate((address,bytes)[])",
    "aggregate3((address,bool,bytes)[])",
    "approve(address,uint256)",
    "burn(address,uint256)",
    "burn(uint256)",
    "castVote(uint256,uint8)",
    "claim()",
    "createPair(address,address)",
    "decreaseAllowance(address,uint256)",
    "delegate(address)",
    "deposit()",
    "deposit(uint256)",
    "deposit(uint256,address)",
    "execTransaction(address,uint256,bytes,uint8,uint256,uint256,uint256,address,address,bytes)",
    "execute(address,uint256,bytes)",
    "execute(bytes,bytes[])",
    "execute(bytes,bytes[],uint256)",
    "fulfillRandomWords(uint256,uint256[])",
    "grantRole(bytes32,address)",
    "handleOps((address,uint256,bytes,bytes,bytes32,uint256,bytes32,bytes,bytes)[],address)",
    "increaseAllowance(address,uint256)",
    "initialize()",
    "initialize(address)",
    "mint()",
    "mint(address)",
    "mint(address,uint256)",
    "mint(uint256)",
    "mint(uint256,address)",
    "multicall(bytes[])",
    "multicall(uint256,bytes[])",
    "pause()",
    "permit(address,address,uint256,uint256,uint8,bytes32,bytes32)",
    "propose(address[],uint256[],bytes[],string)",
    "redeem(uint256,address,address)",
    "removeLiquidity(address,address,uint256,uint256,uint256,address,uint256)",
    "renounceOwnership()",
    "renounceRole(bytes32,address)",
    "revokeRole(bytes32,address)",
    "safeBatchTransferFrom(address,address,uint256[],uint256[],bytes)",
    "safeMint(address)",
    "safeMint(address,uint256)",
    "safeTransferFrom(address,address,uint256)",
    "safeTransferFrom(address,address,uint256,bytes)",
    "safeTransferFrom(address,address,uint256,uint256,bytes)",
    "set(uint256)",
    "setApprovalForAll(address,bool)",
    "stake(uint256)",
    "swapExactETHForTokens(uint256,address[],address,uint256)",
    "swapExactTokensForETH(uint256,uint256,address[],address,uint256)",
    "swapExactTokensForTokens(uint256,uint256,address[],address,uint256)",
    "transfer(address,uint256)",
    "transferFrom(address,address,uint256)",
    "transferOwnership(address)",
    "unpause()",
    "unstake(uint256)",
    "upgradeTo(address)",
    "upgradeToAndCall(address,bytes)",
    "withdraw()",
    "withdraw(address)",
    "withdraw(uint256)",
    "withdraw(uint256,address,address)",
    "increment()",
    "setNumber(uint256)",
];

/// Signatures of the custom errors of OpenZeppelin's contracts, which most projects build on.
const COMMON_ERROR_SIGNATURES: [&str; 34] = [
    "AccessControlBadConfirmation()",
    "AccessControlUnauthorizedAccount(address,bytes32)",
    "AddressEmptyCode(address)",
    "AddressInsufficientBalance(address)",
    "ECDSAInvalidSignature()",
    "ERC1155InsufficientBalance(address,uint256,uint256,uint256)",
    "ERC1155InvalidArrayLength(uint256,uint256)",
    "ERC1155InvalidReceiver(address)",
    "ERC1155MissingApprovalForAll(address,address)",
    "ERC20InsufficientAllowance(address,uint256,uint256)",
    "ERC20InsufficientBalance(address,uint256,uint256)",
    "ERC20InvalidApprover(address)",
    "ERC20InvalidReceiver(address)",
    "ERC20InvalidSender(address)",
    "ERC20InvalidSpender(address)",
    "ERC2612ExpiredSignature(uint256)",
    "ERC2612InvalidSigner(address,address)",
    "ERC721IncorrectOwner(address,uint256,address)",
    "ERC721InsufficientApproval(address,uint256)",
    "ERC721InvalidApprover(address)",
    "ERC721InvalidOperator(address)",
    "ERC721InvalidOwner(address)",
    "ERC721InvalidReceiver(address)",
    "ERC721InvalidSender(address)",
    "ERC721NonexistentToken(uint256)",
    "EnforcedPause()",
    "ExpectedPause()",
    "FailedCall()",
    "InvalidInitialization()",
    "NotInitializing()",
    "OwnableInvalidOwner(address)",
    "OwnableUnauthorizedAccount(address)",
    "ReentrancyGuardReentrantCall()",
    "SafeERC20FailedOperation(address)",
];

type SignaturesBySelector = BTreeMap<Selector, &'static str>;

fn index_by_selector(signatures: &[&'static str]) -> SignaturesBySelector {
    signatures.iter().map(|signature| (selector_of_signature(signature), *signature)).collect()
}

/// Returns the selector of a signature: the first four bytes of its hash.
pub(super) fn selector_of_signature(signature: &str) -> Selector {
    Selector::from_slice(&keccak256(signature)[..4])
}

/// Returns the signature of the function with this selector, if it is a common function.
pub(crate) fn common_function_signature(selector: Selector) -> Option<&'static str> {
    static NAMES: LazyLock<SignaturesBySelector> =
        LazyLock::new(|| index_by_selector(&COMMON_FUNCTION_SIGNATURES));
    NAMES.get(&selector).copied()
}

/// Formats revert data as a reason string, a panic, or a custom error with its arguments.
pub(crate) fn format_revert_reason(output: &[u8]) -> String {
    static NAMES: LazyLock<SignaturesBySelector> =
        LazyLock::new(|| index_by_selector(&COMMON_ERROR_SIGNATURES));
    let text = revert_message(output);
    if text.contains(':') || output.is_empty() {
        return sanitize_for_terminal(&text);
    }
    let error = output.split_first_chunk::<4>();
    let decoded = error.and_then(|(selector, values)| {
        let (name, types) = NAMES.get(selector)?.split_once('(')?;
        let types = DynSolType::parse(&format!("({types}")).ok()?;
        Some(format!("{name}{}", format_abi_value(&types.abi_decode_params(values).ok()?)))
    });
    let error = decoded.unwrap_or_else(|| hex::encode_prefixed(output));
    sanitize_for_terminal(&format!("{text}: {error}"))
}

/// Formats ABI values as a comma-separated list.
fn format_abi_values(values: &[DynSolValue]) -> String {
    values.iter().map(format_abi_value).collect::<Vec<_>>().join(", ")
}

/// Formats an ABI value in Solidity's notation.
pub(super) fn format_abi_value(value: &DynSolValue) -> String {
    match value {
        DynSolValue::Bool(value) => value.to_string(),
        DynSolValue::Int(value, _) => value.to_string(),
        DynSolValue::Uint(value, _) => value.to_string(),
        DynSolValue::Address(address) => address.to_string(),
        DynSolValue::String(text) => text.clone(),
        DynSolValue::Bytes(bytes) => hex::encode_prefixed(bytes),
        DynSolValue::FixedBytes(word, size) => hex::encode_prefixed(&word[..*size]),
        DynSolValue::Function(function) => function.to_string(),
        DynSolValue::Array(values) | DynSolValue::FixedArray(values) => {
            format!("[{}]", format_abi_values(values))
        }
        DynSolValue::Tuple(values) | DynSolValue::CustomStruct { tuple: values, .. } => {
            format!("({})", format_abi_values(values))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::{Address, U256};

    #[test]
    fn common_function_and_error_selectors_resolve_to_names() {
        assert_eq!(
            common_function_signature(Selector::from([0xa9, 0x05, 0x9c, 0xbb])),
            Some("transfer(address,uint256)")
        );
        assert_eq!(common_function_signature(Selector::from([1, 2, 3, 4])), None);
        let values = [DynSolValue::Address(Address::ZERO), DynSolValue::Uint(U256::from(7), 256)];
        let values = DynSolValue::Tuple([&values[..], &values[1..]].concat()).abi_encode_params();
        let name = "ERC20InsufficientBalance(address,uint256,uint256)";
        let output = [selector_of_signature(name).as_slice(), &values].concat();
        let expected =
            format!("execution reverted: ERC20InsufficientBalance({}, 7, 7)", Address::ZERO);
        assert_eq!(format_revert_reason(&output), expected);
        assert_eq!(format_revert_reason(&[1, 2, 3, 4]), "execution reverted: 0x01020304");
        assert_eq!(format_revert_reason(&[]), "execution reverted");
    }
}
