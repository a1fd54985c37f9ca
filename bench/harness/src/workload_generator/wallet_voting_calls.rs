//! The calls of the wallet and voting workloads (`contracts/Wallet.sol`, `contracts/Voting.sol`).

use super::{UnsignedCall, conflict_patterns::TokenHolderTransfer};

use abi::{
    castVoteCall, depositForCall, registerCandidatesCall, registerVotersCall, transferCall,
    transferVoteCall,
};
use alloy_primitives::{Address, TxKind, U256, aliases::U96, hex};
use alloy_sol_types::{SolCall, SolValue};
use clap::ValueEnum;
use std::fmt;

mod abi {
    alloy_sol_types::sol! {
        function depositFor(address[] holders);
        function transfer(address to, uint256 value);
        function registerVoters(address[] voters, uint96 votes);
        function registerCandidates(address[] candidates);
        function transferVote(address to, uint96 count);
        function castVote(address candidate);
    }
}

/// Maximum number of hashes that a contract call computes as artificial load. It keeps a call below
/// a node's default fee cap, which allows ten million gas at the generated fees.
pub const HASHES_PER_CALL_MAX: u64 = 70_000;
/// Initial balance of each account in the wallet contract (wei) or the voting contract (votes). A
/// transfer moves one unit.
const INITIAL_UNITS_PER_HOLDER: u64 = 1_000_000_000;
/// Number of accounts (holders) that one setup transaction gives their initial balance, chosen to
/// stay below a node's default fee cap.
const HOLDERS_PER_SETUP_CALL: usize = 350;
/// In the voting workload, one call in this many casts a vote; the others transfer a vote to
/// another account.
const CALLS_PER_CAST_VOTE: usize = 12;
const DEPLOY_GAS_LIMIT: u64 = 1_000_000;
/// Gas limit of a call that computes no hashes.
const BASE_CALL_GAS_LIMIT: u64 = 50_000;
const GAS_PER_HASH: u64 = 130;
/// Gas that a setup call is allowed for each account whose storage slot it creates.
const NEW_HOLDER_GAS: u64 = 26_000;
/// Gas that a setup call is allowed for each account whose existing storage slot it changes.
const KNOWN_HOLDER_GAS: u64 = 8_000;

/// The contract of a workload with a configurable conflict rate. Its calls move wei or votes
/// between accounts (holders).
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ConflictWorkloadContract {
    /// Transfers between the holders of a shared wallet.
    Wallet,
    /// Calls of a voting contract: eleven vote transfers per vote cast.
    Voting,
}

/// A workload contract with its computational weight: the number of hashes that each call computes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkloadContractVariant {
    /// The contract that is called.
    pub contract: ConflictWorkloadContract,
    /// The computational weight.
    pub hashes_per_call: u64,
}

impl WorkloadContractVariant {
    /// Returns the calls by sender 0 that create the contract at `address` and give every account
    /// (holder) its initial wei or votes.
    pub fn setup_calls(self, address: Address, holders: &[Address]) -> Vec<UnsignedCall> {
        let call = |to, input: Vec<u8>, value, gas_limit| UnsignedCall {
            value: U256::from(value),
            ..UnsignedCall::setup(to, input.into(), gas_limit)
        };
        let code = match self.contract {
            ConflictWorkloadContract::Wallet => include_str!("../../../contracts/Wallet.bin"),
            ConflictWorkloadContract::Voting => include_str!("../../../contracts/Voting.bin"),
        };
        let code = hex::decode(code.trim()).expect("the committed file is hex");
        let creation = [code, U256::from(self.hashes_per_call).abi_encode()].concat();
        let mut calls = vec![call(TxKind::Create, creation, 0, DEPLOY_GAS_LIMIT)];
        for batch in holders.chunks(HOLDERS_PER_SETUP_CALL) {
            let to = TxKind::Call(address);
            let count = batch.len() as u64;
            let gas = |each: u64| BASE_CALL_GAS_LIMIT + each * count;
            match self.contract {
                ConflictWorkloadContract::Wallet => {
                    let input = depositForCall { holders: batch.to_vec() }.abi_encode();
                    calls.push(call(
                        to,
                        input,
                        INITIAL_UNITS_PER_HOLDER * count,
                        gas(NEW_HOLDER_GAS),
                    ));
                }
                ConflictWorkloadContract::Voting => {
                    let votes = U96::from(INITIAL_UNITS_PER_HOLDER);
                    let input = registerVotersCall { voters: batch.to_vec(), votes }.abi_encode();
                    calls.push(call(to, input, 0, gas(NEW_HOLDER_GAS)));
                    let input = registerCandidatesCall { candidates: batch.to_vec() }.abi_encode();
                    calls.push(call(to, input, 0, gas(KNOWN_HOLDER_GAS)));
                }
            }
        }
        calls
    }

    /// Returns a contract call for each transfer. Its sender is the account that pays, so nonces
    /// add no conflict.
    pub fn measured_calls(
        self,
        address: Address,
        holders: &[Address],
        transfers: &[TokenHolderTransfer],
    ) -> Vec<UnsignedCall> {
        let call = |(index, transfer): (usize, &TokenHolderTransfer)| {
            let to = holders[transfer.to];
            let input = match self.contract {
                ConflictWorkloadContract::Wallet => {
                    transferCall { to, value: U256::from(1) }.abi_encode()
                }
                ConflictWorkloadContract::Voting
                    if (index + 1).is_multiple_of(CALLS_PER_CAST_VOTE) =>
                {
                    castVoteCall { candidate: to }.abi_encode()
                }
                ConflictWorkloadContract::Voting => {
                    transferVoteCall { to, count: U96::from(1) }.abi_encode()
                }
            };
            UnsignedCall::new(transfer.from, address, input.into(), self.call_gas_limit())
        };
        transfers.iter().enumerate().map(call).collect()
    }

    /// Returns the gas limit of a measured call.
    pub fn call_gas_limit(self) -> u64 {
        BASE_CALL_GAS_LIMIT + GAS_PER_HASH * self.hashes_per_call
    }
}

impl fmt::Display for WorkloadContractVariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self.contract {
            ConflictWorkloadContract::Wallet => "wallet",
            ConflictWorkloadContract::Voting => "voting",
        };
        write!(f, "{name}, weight {}", self.hashes_per_call)
    }
}
