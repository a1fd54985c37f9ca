//! The requests with which client libraries prepare a transaction, and the nonce, gas limit and
//! fees that they derive from the results.

use alloy_primitives::{U64, U128};
use anyhow::{Context, bail};
use blockraft_harness::workload_generator::TxParameters;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use serde_json::{Value, from_str, json, value::RawValue};
use std::fmt;

/// A method with its parameters.
pub(super) type RpcCall = (&'static str, Value);

/// A client library, which determines the requests that prepare a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(super) enum WalletLibrary {
    /// One call of `eth_fillTransaction`.
    Viem,
    /// The chain id and the pending nonce; an estimate; the latest block and the fees.
    Ethers,
    /// The nonce, the fee history and an estimate, as cast also requests them.
    Alloy,
}

impl WalletLibrary {
    /// Returns the requests that precede the signing of `tx`. Each is one call or a batch.
    pub(super) fn preparing_requests(self, tx: &Value) -> Vec<Vec<RpcCall>> {
        let nonce = |tag| ("eth_getTransactionCount", json!([tx["from"], tag]));
        match self {
            Self::Viem => vec![vec![("eth_fillTransaction", json!([tx]))]],
            Self::Ethers => vec![
                vec![("eth_chainId", json!([])), nonce("pending")],
                vec![("eth_estimateGas", json!([tx]))],
                vec![
                    ("eth_getBlockByNumber", json!(["latest", false])),
                    ("eth_gasPrice", json!([])),
                    ("eth_maxPriorityFeePerGas", json!([])),
                ],
            ],
            Self::Alloy => vec![
                vec![nonce("latest")],
                vec![("eth_feeHistory", json!(["0xa", "latest", [20]]))],
                vec![("eth_estimateGas", json!([tx, "pending"]))],
            ],
        }
    }

    /// Returns the parameters that the library signs, given the results of all calls of
    /// [`Self::preparing_requests`], in order.
    pub(super) fn parse_parameters(
        self,
        results: &[Box<RawValue>],
    ) -> anyhow::Result<TxParameters> {
        let results: Vec<_> = results.iter().map(|result| result.get()).collect();
        let (nonce, estimate, base_fee, tip) = match (self, results.as_slice()) {
            (Self::Viem, [filled]) => {
                let FillResponse { tx } = from_str(filled)?;
                return Ok(TxParameters {
                    nonce: tx.nonce.to(),
                    gas_limit: tx.gas.to(),
                    max_fee_per_gas: tx.max_fee_per_gas.to(),
                    max_priority_fee_per_gas: tx.max_priority_fee_per_gas.to(),
                });
            }
            (Self::Ethers, [_chain_id, nonce, estimate, block, _gas_price, tip]) => {
                let block: BlockBaseFee = from_str(block)?;
                (nonce, estimate, block.base_fee_per_gas, from_str(tip)?)
            }
            (Self::Alloy, [nonce, history, estimate]) => {
                let history: FeeHistory = from_str(history)?;
                (nonce, estimate, history.latest_base_fee()?, history.median_tip())
            }
            _ => bail!("{} results do not match the requests of {self}", results.len()),
        };

        // Both ethers and alloy allow the base fee to double.
        let max_fee = base_fee.saturating_add(base_fee).saturating_add(tip);
        Ok(TxParameters {
            nonce: from_str::<U64>(nonce)?.to(),
            gas_limit: from_str::<U64>(estimate)?.to(),
            max_fee_per_gas: max_fee.to(),
            max_priority_fee_per_gas: tip.to(),
        })
    }
}

impl fmt::Display for WalletLibrary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().expect("no library is hidden").get_name())
    }
}

#[derive(Deserialize)]
struct FillResponse {
    tx: FilledTx,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct FilledTx {
    nonce: U64,
    gas: U64,
    max_fee_per_gas: U128,
    max_priority_fee_per_gas: U128,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct BlockBaseFee {
    base_fee_per_gas: U128,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct FeeHistory {
    /// The base fee of each requested block, and then that of the next block.
    base_fee_per_gas: Vec<U128>,
    #[serde(default)]
    reward: Vec<Vec<U128>>,
}

impl FeeHistory {
    fn latest_base_fee(&self) -> anyhow::Result<U128> {
        self.base_fee_per_gas.iter().nth_back(1).copied().context("the fee history has no block")
    }

    /// Returns the median of the tips that are not zero, or 1 wei if there is none.
    fn median_tip(&self) -> U128 {
        let mut tips = self.reward.concat();
        tips.retain(|tip| !tip.is_zero());
        tips.sort_unstable();
        if tips.is_empty() {
            return U128::ONE;
        }
        tips[(tips.len() - 1) / 2].saturating_add(tips[tips.len() / 2]) / U128::from(2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_library_takes_its_parameters_from_the_results() {
        let filled = json!({ "nonce": "0x5", "gas": "0x6000", "maxFeePerGas": "0x30", "maxPriorityFeePerGas": "0x2" });
        let block = json!({ "baseFeePerGas": "0x10" });
        let history =
            |reward| json!({ "baseFeePerGas": ["0x1", "0x10", "0x99"], "reward": reward });
        let tips = json!([["0x8"], ["0x0"], ["0x4"]]);
        for (library, results, max_fee_per_gas, max_priority_fee_per_gas) in [
            (WalletLibrary::Viem, json!([{ "tx": filled }]), 0x30, 2),
            (WalletLibrary::Ethers, json!(["0x1", "0x5", "0x6000", block, "0x99", "0x3"]), 0x23, 3),
            (WalletLibrary::Alloy, json!(["0x5", history(tips), "0x6000"]), 0x26, 6),
            (WalletLibrary::Alloy, json!(["0x5", history(json!([["0x0"]])), "0x6000"]), 0x21, 1),
        ] {
            let results: Vec<Box<RawValue>> = from_str(&results.to_string()).unwrap();
            assert_eq!(results.len(), library.preparing_requests(&json!({})).concat().len());
            let expected = TxParameters {
                nonce: 5,
                gas_limit: 0x6000,
                max_fee_per_gas,
                max_priority_fee_per_gas,
            };
            assert_eq!(library.parse_parameters(&results).unwrap(), expected, "{library}");
        }
    }
}
