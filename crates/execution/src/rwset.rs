//! Read and write sets of transactions. As in Block-STM, the read set is used to validate an
//! optimistic execution later.

pub(crate) mod packed;
pub(crate) mod tx_outcome;
pub(crate) mod wire_encoding;

use crate::rules::gas::GasUsed;
use alloy_primitives::{Address, B256, Bytes, Log, U256};
use blockraft_primitives::{Account, AccountDiff};
use revm::state::Bytecode;

/// 2^64 divided by the golden ratio. The upper bits of a product with it depend on all bits of the
/// other factor.
pub(crate) const FIBONACCI_HASH_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// The data for a transaction's receipt: its status, gas used and logs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TxReceiptData {
    pub(crate) success: bool,
    pub(crate) gas_used: GasUsed,
    pub(crate) logs: Vec<Log>,
}

/// One read of a transaction: an account or a storage slot, and the value or condition that the
/// transaction depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StateRead {
    /// A read of the whole account: its exact balance, nonce and code hash.
    Account(Address, Option<Account>),
    /// The transaction's sender as the EVM saw it, and the upfront cost. The nonce and the code
    /// hash must be the same, but any balance that covers the cost will do. The written account is
    /// relative to this one: the difference between their balances applies to the actual balance.
    Sender(Address, Account, U256),
    /// The account exists with this code hash and at least this balance. Neither the transaction
    /// nor the payment of its fee depends on more.
    CodeAndMinBalance(Address, B256, U256),
    /// The account has no code; its balance is irrelevant. Includes the parent state's account if
    /// that was read, so that the committer can credit it without another read. A missing account
    /// is given as an empty one. An account that existed must still exist.
    Codeless(Address, Option<Account>),
    /// A storage slot: the account's address, the slot key and the value that was read.
    Slot(Address, U256, U256),
    /// Whether an account without nonce and code has storage (EIP-7610).
    HasStorage(Address, bool),
}

impl StateRead {
    /// Returns the address of the account that was read, or that owns the slot.
    #[inline]
    pub(crate) fn address(&self) -> Address {
        match self {
            Self::Account(address, _)
            | Self::Sender(address, ..)
            | Self::CodeAndMinBalance(address, ..)
            | Self::Codeless(address, _)
            | Self::Slot(address, ..)
            | Self::HasStorage(address, _) => *address,
        }
    }
}

/// The write set of a transaction or a system call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TxWriteSet {
    /// The final values of the written accounts, unordered.
    pub(crate) accounts: Vec<AccountDiff>,
    /// Changes of balances that were not read, on top of `accounts`.
    pub(crate) balance_deltas: Vec<BalanceDelta>,
    /// Newly deployed bytecode, with its code hash.
    pub(crate) codes: Vec<(B256, Bytecode)>,
}

/// An amount of wei added to a balance without reading it. A debit is represented modulo 2^256.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BalanceDelta {
    pub(crate) address: Address,
    pub(crate) wei: U256,
}

impl TxWriteSet {
    /// Removes all writes and keeps the allocations.
    pub(crate) fn clear(&mut self) {
        self.accounts.clear();
        self.balance_deltas.clear();
        self.codes.clear();
    }
}

/// Returns whether the account forces serial execution, because balance deltas cannot be applied to
/// it. That is the case if it exists but is empty (possible in synthetic states despite EIP-161),
/// or if its balance could overflow.
#[inline]
pub(crate) fn requires_serial_execution(account: Account) -> bool {
    account.is_empty() || account.balance.bit_len() > 192
}

/// Analyses raw code for the EVM. Bytes that only look like an EIP-7702 delegation were deployed
/// before London (EIP-3541) and run as ordinary code.
pub(crate) fn analyze_bytecode(code: Bytes) -> Bytecode {
    Bytecode::new_raw_checked(code.clone()).unwrap_or_else(|_| Bytecode::new_legacy(code))
}
