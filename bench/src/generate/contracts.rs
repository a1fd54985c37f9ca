//! The calls of the wallet and voting workloads (`contracts/Wallet.sol`, `contracts/Voting.sol`).

use super::{Call, conflicts::Transfer};
use crate::workload::Phase;
use alloy_primitives::{Address, TxKind, U256, aliases::U96, hex};
use alloy_sol_types::{SolCall, SolValue, sol};
use clap::ValueEnum;
use std::fmt;

sol! {
    function depositFor(address[] holders);
    function transfer(address to, uint256 value);
    function registerVoters(address[] voters, uint96 votes);
    function registerCandidates(address[] candidates);
    function transferVote(address to, uint96 count);
    function castVote(address candidate);
}

/// Maximum number of hashes per call. It keeps a call below a node's default fee cap, which allows
/// ten million gas at the generated fees.
pub(crate) const WEIGHT_MAX: u64 = 70_000;
/// Wei or votes that each holder starts with. A transfer moves one.
const INITIAL_UNITS: u64 = 1_000_000_000;
/// Number of holders in one setup transaction, chosen to stay below a node's default fee cap.
const SETUP_BATCH_LEN: usize = 350;
/// One call in this many casts a vote; the others transfer one.
const VOTE_INTERVAL: usize = 12;
const DEPLOY_GAS: u64 = 1_000_000;
/// Gas limit of a call that computes no hashes.
const CALL_GAS: u64 = 50_000;
const GAS_PER_HASH: u64 = 130;
/// Gas limit for each holder of a setup call that creates its slot.
const NEW_HOLDER_GAS: u64 = 26_000;
/// Gas limit for each holder of a setup call that changes its slot.
const KNOWN_HOLDER_GAS: u64 = 8_000;

/// A contract whose calls move units between holders.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Contract {
    /// Transfers between the holders of a shared wallet.
    Wallet,
    /// Eleven transfers of votes for each vote that is cast.
    Voting,
}

/// A contract with its weight: the number of hashes that each call computes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Variant {
    pub(crate) contract: Contract,
    pub(crate) weight: u64,
}

impl Variant {
    /// Returns the calls by sender 0 that create the contract at `address` and give every holder
    /// its units.
    pub(crate) fn setup_calls(self, address: Address, holders: &[Address]) -> Vec<Call> {
        let call = |to, input: Vec<u8>, value, gas_limit| Call {
            sender: 0,
            to,
            value: U256::from(value),
            input: input.into(),
            gas_limit,
            phase: Some(Phase::Setup),
        };
        let code = match self.contract {
            Contract::Wallet => include_str!("../../contracts/Wallet.bin"),
            Contract::Voting => include_str!("../../contracts/Voting.bin"),
        };
        let code = hex::decode(code.trim()).expect("the committed file is hex");
        let creation = [code, U256::from(self.weight).abi_encode()].concat();
        let mut calls = vec![call(TxKind::Create, creation, 0, DEPLOY_GAS)];
        for batch in holders.chunks(SETUP_BATCH_LEN) {
            let to = TxKind::Call(address);
            let count = batch.len() as u64;
            let gas = |each: u64| CALL_GAS + each * count;
            match self.contract {
                Contract::Wallet => {
                    let input = depositForCall { holders: batch.to_vec() }.abi_encode();
                    calls.push(call(to, input, INITIAL_UNITS * count, gas(NEW_HOLDER_GAS)));
                }
                Contract::Voting => {
                    let votes = U96::from(INITIAL_UNITS);
                    let input = registerVotersCall { voters: batch.to_vec(), votes }.abi_encode();
                    calls.push(call(to, input, 0, gas(NEW_HOLDER_GAS)));
                    let input = registerCandidatesCall { candidates: batch.to_vec() }.abi_encode();
                    calls.push(call(to, input, 0, gas(KNOWN_HOLDER_GAS)));
                }
            }
        }
        calls
    }

    /// Returns a call for each transfer. Its sender is the holder that pays, so nonces add no
    /// conflict.
    pub(crate) fn calls(
        self,
        address: Address,
        holders: &[Address],
        transfers: &[Transfer],
    ) -> Vec<Call> {
        let call = |(index, transfer): (usize, &Transfer)| {
            let to = holders[transfer.to];
            let input = match self.contract {
                Contract::Wallet => transferCall { to, value: U256::from(1) }.abi_encode(),
                Contract::Voting if (index + 1).is_multiple_of(VOTE_INTERVAL) => {
                    castVoteCall { candidate: to }.abi_encode()
                }
                Contract::Voting => transferVoteCall { to, count: U96::from(1) }.abi_encode(),
            };
            Call {
                sender: transfer.from,
                to: TxKind::Call(address),
                value: U256::ZERO,
                input: input.into(),
                gas_limit: self.gas_limit(),
                phase: None,
            }
        };
        transfers.iter().enumerate().map(call).collect()
    }

    /// Returns the gas limit of a measured call.
    pub(crate) fn gas_limit(self) -> u64 {
        CALL_GAS + GAS_PER_HASH * self.weight
    }
}

impl fmt::Display for Variant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self.contract {
            Contract::Wallet => "wallet",
            Contract::Voting => "voting",
        };
        write!(f, "{name}, weight {}", self.weight)
    }
}
