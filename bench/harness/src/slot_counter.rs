//! A contract with many storage slots, whose calls each increment scattered ones.

use crate::{
    genesis::CHAIN_ID,
    workload_file::{SignedTx, SignedWorkload},
    workload_generator::sign_contract_call,
};
use alloy_primitives::{Address, U256, keccak256};
use alloy_signer_local::PrivateKeySigner;
use anyhow::Context;
use rayon::prelude::*;
use serde_json::{Value, json};
use std::{
    fs::File,
    io::{BufWriter, Write},
    path::Path,
};

/// Takes the words `count`, `start`, `step` and `modulus`, and adds 1 to the slots
/// `(start + i * step) % modulus` for `i` from 1 to `count`.
const CODE: &str = "0x5f355b60603581604035026020350106805460010190556001900380600257";
const PLACEHOLDER: &str = "SLOTS";

/// A set of counter contracts of equal size.
#[derive(Clone, Copy, Debug)]
pub struct SlotCounters {
    /// The number of contracts.
    pub contract_count: u64,
    /// The number of slots that each contract has in the genesis.
    pub slots_per_contract: u64,
    /// The percentage of the reachable slots that are not in the genesis.
    pub new_slot_percent: u64,
}

impl SlotCounters {
    /// Writes `genesis` with the contracts added. It is streamed, because it can have gigabytes.
    pub fn write_genesis(self, mut genesis: Value, path: &Path) -> anyhow::Result<()> {
        for index in 0..self.contract_count {
            genesis["alloc"][contract_address(index).to_string()] =
                json!({"balance": "0x0", "code": CODE, "storage": PLACEHOLDER});
        }
        let text = genesis.to_string();
        let placeholder = json!(PLACEHOLDER).to_string();
        let mut parts = text.split(&placeholder);

        let mut file = BufWriter::new(File::create(path)?);
        file.write_all(parts.next().context("the genesis is empty")?.as_bytes())?;
        for part in parts {
            file.write_all(b"{")?;
            for slot in 0..self.slots_per_contract {
                let separator = if slot == 0 { "" } else { "," };
                write!(file, r#"{separator}"{slot:#012x}":"0x0de0b6b3a7640000""#)?;
            }
            write!(file, "}}{part}")?;
        }
        Ok(file.flush()?)
    }

    /// Signs a call that increments `slot_count` slots, which follow from the sender and the nonce.
    pub fn sign_call(self, signer: &PrivateKeySigner, nonce: u64, slot_count: u64) -> SignedTx {
        let random = keccak256([signer.address().as_slice(), &nonce.to_be_bytes()].concat());
        let [contract, start, step, _] = U256::from_be_bytes(random.0).into_limbs();
        let modulus = self.slots_per_contract * 100 / (100 - self.new_slot_percent);
        let words =
            [slot_count, start, step, modulus].map(|word| U256::from(word).to_be_bytes::<32>());
        let slot_gas = if self.new_slot_percent == 0 { 5_200 } else { 22_300 };
        let to = contract_address(contract % self.contract_count);
        sign_contract_call(
            signer,
            CHAIN_ID,
            nonce,
            to,
            words.concat().into(),
            28_000 + slot_count * slot_gas,
        )
    }

    /// Signs `count` such calls. The senders take turns, each from its entry in `first_nonces`.
    pub fn sign_calls(
        self,
        senders: &[PrivateKeySigner],
        first_nonces: &[u64],
        count: u64,
        slot_count: u64,
    ) -> anyhow::Result<SignedWorkload> {
        let call = |number: u64| {
            let sender = number as usize % senders.len();
            let nonce = first_nonces[sender] + number / senders.len() as u64;
            self.sign_call(&senders[sender], nonce, slot_count)
        };
        SignedWorkload::new((0..count).into_par_iter().map(call).collect())
    }
}

fn contract_address(index: u64) -> Address {
    Address::from_word(keccak256([b"blockraft counter", &index.to_be_bytes()[..]].concat()))
}
