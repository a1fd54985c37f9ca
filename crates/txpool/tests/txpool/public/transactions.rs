//! TransactionTests: which bytes are a valid transaction in which hardfork, its sender, and its
//! intrinsic gas.

use crate::public::tests_in;
use alloy_consensus::{Header, Transaction as _, TxEnvelope};
use alloy_primitives::{Address, B256, U256, hex};
use blockraft_primitives::{ChainSpec, ClusterOptions, fixture_network_config};
use blockraft_txpool::{
    IntrinsicGasInput, IntrinsicGasRules, LocalTxSubmissionRules, PoolError, TxAdmissionRules,
    UnpayableTransaction, decode_raw_transaction, intrinsic_gas, validate_unpayable_transaction,
};
use serde_json::Value;

const HARDFORKS: [&str; 15] = [
    "Frontier",
    "Homestead",
    "EIP150",
    "EIP158",
    "Byzantium",
    "Constantinople",
    "ConstantinopleFix",
    "Istanbul",
    "Berlin",
    "London",
    "Paris",
    "Shanghai",
    "Cancun",
    "Prague",
    "Osaka",
];

fn hardfork_index(hardfork: &str) -> usize {
    HARDFORKS
        .iter()
        .position(|known| *known == hardfork)
        .unwrap_or_else(|| panic!("unknown fork {hardfork}"))
}

/// Returns admission rules for `fork` that enforce only consensus rules.
fn rules(hardfork: &str) -> TxAdmissionRules {
    rules_on(1, hardfork)
}

/// Returns admission rules for `fork` and `chain_id` that enforce only consensus rules.
pub(crate) fn rules_on(chain_id: u64, hardfork: &str) -> TxAdmissionRules {
    let spec = ChainSpec::new(&fixture_network_config(hardfork, chain_id).unwrap()).unwrap();
    let head = Header { gas_limit: u64::MAX, ..Header::default() };
    let mut rules = TxAdmissionRules::after_head(&spec, &head, &ClusterOptions::default());
    rules.submission_rules = LocalTxSubmissionRules {
        fee_cap: None,
        allows_unprotected: true,
        allows_zero_gas_price: true,
    };
    rules
}

fn intrinsic(tx: &TxEnvelope, hardfork: &str) -> u64 {
    let active = |name: &str| hardfork_index(hardfork) >= hardfork_index(name);
    let input = IntrinsicGasInput {
        data: tx.input(),
        is_create: tx.is_create(),
        access_list: tx.access_list(),
        authorization_count: tx.authorization_count().unwrap_or(0),
    };
    let rules = IntrinsicGasRules {
        homestead: active("Homestead"),
        istanbul: active("Istanbul"),
        shanghai: active("Shanghai"),
    };
    intrinsic_gas(input, rules)
}

/// Returns whether an error matches the exception that the suite expects. Many of its exceptions
/// map to the same decoding error.
fn matches_exception(error: &PoolError, exception: &str) -> bool {
    let class = exception.strip_prefix("TransactionException.").unwrap_or(exception);
    match class {
        "INTRINSIC_GAS_TOO_LOW" => matches!(error, PoolError::IntrinsicGas { .. }),
        "INITCODE_SIZE_EXCEEDED" => matches!(error, PoolError::InitCode { .. }),
        "NONCE_TOO_BIG" => *error == PoolError::NonceMax,
        "PRIORITY_GREATER_THAN_MAX_FEE_PER_GAS_2" => *error == PoolError::TipAboveFeeCap,
        "GASPRICE_OVERFLOW" => *error == PoolError::FeeVeryHigh,
        "PRIORITY_OVERFLOW" => *error == PoolError::TipVeryHigh,
        "GASLIMIT_PRICE_PRODUCT_OVERFLOW" => *error == PoolError::Unpayable { cost: U256::MAX },
        // A legacy transaction's chain id is a part of its signature; one test breaks two rules.
        "INVALID_CHAINID" | "INVALID_SIGNATURE_VRS" | "EC_RECOVERY_FAIL" => matches!(
            error,
            PoolError::ChainId { .. }
                | PoolError::Signature
                | PoolError::Rlp(_)
                | PoolError::IntrinsicGas { .. }
        ),
        // The encoding is checked before the hardfork.
        "TYPE_NOT_SUPPORTED" => matches!(
            error,
            PoolError::UnknownType | PoolError::TypeBeforeFork { .. } | PoolError::Rlp(_)
        ),
        _ => matches!(error, PoolError::Rlp(_) | PoolError::TooShort | PoolError::UnknownType),
    }
}

/// Validates a raw transaction, and returns its hash, sender and intrinsic gas.
fn verdict(raw: &[u8], hardfork: &str) -> Result<(B256, Address, u64), PoolError> {
    let rules = rules(hardfork);
    if let Some(result) = validate_unpayable_transaction(raw, &rules) {
        // No block can include it, and the gateway reports why.
        let refusal = decode_raw_transaction(raw, &rules).unwrap_err();
        let UnpayableTransaction { hash, sender, cost, with_clamped_fees } = result?;
        assert_eq!(refusal, PoolError::Unpayable { cost });
        return Ok((hash, sender, intrinsic(&with_clamped_fees, hardfork)));
    }
    let tx = decode_raw_transaction(raw, &rules)?;
    Ok((*tx.tx_hash(), tx.signer(), intrinsic(&tx, hardfork)))
}

fn check(raw: &[u8], hardfork: &str, expected: &Value) -> Result<(), String> {
    match (verdict(raw, hardfork), expected.get("exception").and_then(Value::as_str)) {
        (Ok(_), Some(exception)) => Err(format!("taken, expected {exception}")),
        (Err(error), Some(exception)) if matches_exception(&error, exception) => Ok(()),
        (Err(error), Some(exception)) => Err(format!("{error}, expected {exception}")),
        (Err(error), None) => Err(format!("refused: {error}")),
        (Ok((hash, sender, gas)), None) => {
            let text = |field: &str| expected[field].as_str().unwrap();
            let got = (hash, sender, U256::from(gas));
            let gas: U256 = text("intrinsicGas").parse().unwrap();
            let hash: B256 = text("hash").parse().unwrap();
            let sender: Address = text("sender").parse().unwrap();
            if got == (hash, sender, gas) { Ok(()) } else { Err(format!("{got:?}")) }
        }
    }
}

#[test]
fn ethereum_transaction_tests_pass_in_every_listed_hardfork() {
    let Some(tests) = tests_in("/TransactionTests/") else { return };
    let mut count = 0;
    let mut wrong = Vec::new();
    for (name, test) in &tests {
        let raw = hex::decode(test["txbytes"].as_str().unwrap());
        for (hardfork, expected) in test["result"].as_object().unwrap() {
            count += 1;
            let result = match &raw {
                Ok(raw) => check(raw, hardfork, expected),
                Err(_) if expected.get("exception").is_some() => Ok(()),
                Err(error) => Err(error.to_string()),
            };
            wrong.extend(result.err().map(|e| format!("{name} in {hardfork}: {e}")));
        }
    }
    println!("TransactionTests: {count} verdicts in {} tests", tests.len());
    assert!(wrong.is_empty(), "{} wrong: {:#?}", wrong.len(), &wrong[..wrong.len().min(30)]);
    assert_eq!(count, 2_665, "verdicts that were checked");
}
