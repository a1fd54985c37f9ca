//! Formats what contracts emit for a terminal: `console.log` calls, function names and revert
//! reasons.

mod call_decoder;

pub(super) use call_decoder::CONSOLE_LOG_ADDRESS;
pub use call_decoder::ConsoleLogInspector;

use crate::context::RpcApi;
use alloy_primitives::{Selector, TxKind};
use blockraft_contract_abi::{ContractNameQuery, ContractNames, well_known_function_signature};
use revm::context::TxEnv;

/// Formats a call as `eth_call deposit() to 0x… execution reverted: reason`.
pub(super) fn format_reverted_call(
    api: &RpcApi,
    method: &str,
    tx: &TxEnv,
    output: &[u8],
) -> String {
    let mut query = ContractNameQuery::default();
    query.add(tx.kind.to().copied(), &tx.data);
    query.add(None, output);
    // The line is worth printing without names too.
    let names = api.contract_names(&query).unwrap_or_default();
    let reason = names.format_revert(tx.kind.to().copied(), output);
    format!("{method} {} {reason}", format_action(&names, tx))
}

/// Returns the signature of a well-known function, and the selector of any other.
pub fn format_function_selector(selector: Selector) -> String {
    well_known_function_signature(selector).unwrap_or_else(|| selector.to_string())
}

fn format_action(names: &ContractNames, tx: &TxEnv) -> String {
    match (tx.kind, tx.data.first_chunk::<4>()) {
        (TxKind::Create, _) => "creation".to_owned(),
        (TxKind::Call(to), None) => format!("transfer to {}", names.format_contract(to)),
        (TxKind::Call(to), Some(_)) if !names.is_empty() => names.format_call(to, &tx.data),
        (TxKind::Call(to), Some(selector)) => {
            format!("{} to {to}", format_function_selector(Selector::from(*selector)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::{Address, Bytes, U256, keccak256};

    #[test]
    fn call_without_artifacts_is_described_by_its_function_and_target() {
        let to = Address::ZERO;
        let deposit = &keccak256("deposit()")[..4];
        for (kind, data, action) in [
            (TxKind::Call(to), deposit.to_vec(), format!("deposit() to {to}")),
            (TxKind::Call(to), vec![1, 2, 3, 4, 5], format!("0x01020304 to {to}")),
            (TxKind::Call(to), Vec::new(), format!("transfer to {to}")),
            (TxKind::Create, deposit.to_vec(), "creation".to_owned()),
        ] {
            let tx = TxEnv { kind, data: Bytes::from(data), ..TxEnv::default() };
            assert_eq!(format_action(&ContractNames::default(), &tx), action);
        }
    }

    #[test]
    fn well_known_error_is_named_without_artifacts() {
        let selector = &keccak256("ERC721NonexistentToken(uint256)")[..4];
        let known = [selector, &U256::from(7).to_be_bytes::<32>()].concat();
        for (output, expected) in [
            (&known[..], "execution reverted: ERC721NonexistentToken(tokenId: 7)"),
            (&[1, 2, 3, 4], "execution reverted: 0x01020304"),
            (&[1], "execution reverted: 0x01"),
            (&[], "execution reverted"),
        ] {
            assert_eq!(ContractNames::default().format_revert(None, output), expected);
        }
    }
}
