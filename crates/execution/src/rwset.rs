//! Read and write sets: what a transaction read and wrote, which is enough to tell later whether it would do the same again.

pub(crate) mod outcome;
pub(crate) mod packed;
pub(crate) mod wire;

use crate::rules::gas::GasUsed;
use alloy_primitives::{Address, B256, Bytes, Log, U256};
use blockraft_primitives::{Account, AccountDiff};
use revm::state::Bytecode;

/// 2^64 divided by the golden ratio. The upper bits of a product with it depend on all bits of the other factor.
pub(crate) const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;

/// The content of a transaction's receipt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TxResult {
    pub(crate) success: bool,
    pub(crate) gas_used: GasUsed,
    pub(crate) logs: Vec<Log>,
}

/// A location and the value that was read there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Read {
    /// Balance, nonce and code hash.
    Account(Address, Option<Account>),
    /// The account exists with this code hash and at least this balance. Neither the transaction nor the payment of its fee
    /// depends on more.
    Shape(Address, B256, U256),
    /// The account has no code; its balance may be anything. With the account of the parent state if that was read, so that
    /// the committer need not read it to add to its balance; a missing account is given as an empty one. An account that was
    /// there is there still.
    Codeless(Address, Option<Account>),
    /// A storage slot.
    Slot(Address, U256, U256),
    /// Whether an account without nonce and code has storage (EIP-7610).
    HasStorage(Address, bool),
}

impl Read {
    /// The account, or that of the slot.
    #[inline]
    pub(crate) fn address(&self) -> Address {
        match self {
            Self::Account(address, _)
            | Self::Shape(address, ..)
            | Self::Codeless(address, _)
            | Self::Slot(address, ..)
            | Self::HasStorage(address, _) => *address,
        }
    }
}

/// What a transaction or a system call writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Writes {
    /// Final values, in no order.
    pub(crate) accounts: Vec<AccountDiff>,
    /// Changes of balances that were not read, on top of `accounts`.
    pub(crate) deltas: Vec<BalanceDelta>,
    /// New codes by hash.
    pub(crate) codes: Vec<(B256, Bytecode)>,
}

/// Wei added to a balance, whatever it is; modulo 2^256 where wei is taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BalanceDelta {
    pub(crate) address: Address,
    pub(crate) wei: U256,
}

impl Writes {
    /// Removes everything and keeps the allocations.
    pub(crate) fn clear(&mut self) {
        self.accounts.clear();
        self.deltas.clear();
        self.codes.clear();
    }
}

/// Whether balance deltas cannot be applied to such an account: it exists and is empty (EIP-161 leftovers in made-up states),
/// or its balance could overflow. Blocks that touch one run serially.
#[inline]
pub(crate) fn needs_serial(account: Account) -> bool {
    account.is_empty() || account.balance.bit_len() > 192
}

/// Analysed code. Bytes that only look like an EIP-7702 delegation were deployed before London (EIP-3541) and run as ordinary
/// code.
pub(crate) fn bytecode(code: Bytes) -> Bytecode {
    Bytecode::new_raw_checked(code.clone()).unwrap_or_else(|_| Bytecode::new_legacy(code))
}
