//! The errors of admission. Their texts are geth's, because clients match on them.

use crate::BlobError;
use alloy_primitives::{Address, B256, U256};
use blockraft_primitives::NodeId;
use serde::{Deserialize, Serialize};

/// A refusal of one transaction. Every variant's text is what geth answers in the same case
/// (`core/error.go`, `core/txpool/errors.go`, `core/txpool/validation.go`,
/// `core/types/transaction.go`, `internal/ethapi`). Verdicts travel between nodes, so the type is
/// part of the wire format.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum PoolError {
    // Errors of the encoding.
    /// The raw transaction is longer than the pool takes.
    #[error("oversized data: transaction size {size}, limit {limit}")]
    Oversized {
        /// Bytes.
        size: u64,
        /// Bytes.
        limit: u64,
    },
    /// Empty, or only a type byte.
    #[error("typed transaction too short")]
    TooShort,
    /// Not the RLP of a transaction.
    #[error("rlp: {0}")]
    Rlp(String),
    /// A type that no rule knows (EIP-2718).
    #[error("transaction type not supported")]
    UnknownType,
    /// A type that is known and not taken here.
    #[error("transaction type not supported: tx type {tx_type} not supported by this pool")]
    UnsupportedType {
        /// EIP-2718 type byte.
        tx_type: u8,
    },
    /// A transaction type of a later fork.
    #[error("transaction type not supported: type {tx_type} rejected, pool not yet in {fork}")]
    TypeBeforeFork {
        /// EIP-2718 type byte.
        tx_type: u8,
        /// The fork that brings it.
        fork: String,
    },
    /// A legacy transaction without a chain id (EIP-155).
    #[error("only replay-protected (EIP-155) transactions allowed over RPC")]
    Unprotected,
    /// Signed for another chain.
    #[error("invalid sender: invalid chain id for signer: have {have} want {want}")]
    ChainId {
        /// The transaction's.
        have: u64,
        /// This chain's.
        want: u64,
    },
    /// The signature is malformed, or has a high s (EIP-2).
    #[error("invalid sender: invalid transaction v, r, s values")]
    Signature,

    // Errors by the rules of the fork.
    /// Init code longer than a creation may have (EIP-3860).
    #[error("max initcode size exceeded: code size {size}, limit {limit}")]
    InitCode {
        /// Bytes.
        size: u64,
        /// Bytes.
        limit: u64,
    },
    /// More gas than one transaction may ask for (EIP-7825).
    #[error("transaction gas limit too high (cap: {cap}, tx: {gas})")]
    GasCap {
        /// The cap.
        cap: u64,
        /// The transaction's gas limit.
        gas: u64,
    },
    /// More gas than a block has.
    #[error("exceeds block gas limit")]
    BlockGasLimit,
    /// A tip above the fee cap (EIP-1559).
    #[error("max priority fee per gas higher than max fee per gas")]
    TipAboveFeeCap,
    /// The nonce cannot be raised any more (EIP-2681).
    #[error("nonce has max value")]
    NonceMax,
    /// Less gas than the transaction costs before anything runs.
    #[error("intrinsic gas too low: gas {gas}, minimum needed {needed}")]
    IntrinsicGas {
        /// The transaction's gas limit.
        gas: u64,
        /// The minimum gas limit.
        needed: u64,
    },
    /// Less gas than the transaction's data costs at least (EIP-7623).
    #[error("insufficient gas for floor data gas cost: gas {gas}, minimum needed {needed}")]
    FloorGas {
        /// The transaction's gas limit.
        gas: u64,
        /// The minimum gas limit.
        needed: u64,
    },
    /// A set-code transaction that sets nothing (EIP-7702).
    #[error("set code tx must have at least one authorization tuple")]
    NoAuthorization,

    // Errors by state and pool.
    /// In the pool already. A gateway answers this with the hash, as a success.
    #[error("already known")]
    AlreadyKnown,
    /// The nonce is used.
    #[error("nonce too low: next nonce {next}, tx nonce {nonce}")]
    NonceTooLow {
        /// The sender's nonce in the state.
        next: u64,
        /// The transaction's.
        nonce: u64,
    },
    /// Too far beyond the first nonce that the pool does not have; only in cluster version 1.
    #[error("nonce too high: tx nonce {nonce}, gapped nonce {gapped}")]
    NonceTooHigh {
        /// The transaction's.
        nonce: u64,
        /// The first nonce that is missing.
        gapped: u64,
    },
    /// The sender cannot pay for the transaction alone.
    #[error(
        "insufficient funds for gas * price + value: balance {balance}, tx cost {cost}, overshot {}",
        shortfall(.cost, .balance)
    )]
    Funds {
        /// Wei.
        balance: U256,
        /// Gas limit times fee cap plus value, wei.
        cost: U256,
    },
    /// The sender cannot pay for it beside what it has in the pool.
    #[error(
        "insufficient funds for gas * price + value: balance {balance}, queued cost {queued}, tx cost {cost}, overshot {}",
        shortfall(&.queued.saturating_add(*.cost), .balance)
    )]
    QueuedFunds {
        /// Wei.
        balance: U256,
        /// Cost of the sender's transactions in the pool, wei.
        queued: U256,
        /// Gas limit times fee cap plus value, wei.
        cost: U256,
    },
    /// The sender cannot pay for the replacement beside what it has in the pool.
    #[error(
        "insufficient funds for gas * price + value: balance {balance}, queued cost {queued}, tx bumped {bump}, overshot {}",
        shortfall(&.queued.saturating_add(*.bump), .balance)
    )]
    BumpedFunds {
        /// Wei.
        balance: U256,
        /// Cost of the sender's transactions in the pool, wei.
        queued: U256,
        /// The additional cost of the replacement, in wei.
        bump: U256,
    },
    /// Another transaction has this nonce, and this one does not pay 10 % more.
    #[error("replacement transaction underpriced")]
    ReplacementUnderpriced,
    /// The sender has as many transactions in the pool as one may.
    #[error("account limit exceeded: pooled {pooled} txs")]
    AccountLimit {
        /// Transactions of the sender.
        pooled: u64,
    },
    /// The pool has no room.
    #[error("txpool is full")]
    PoolFull,

    // Errors by the options of the node that was asked.
    /// The gas costs more than the node's fee cap.
    #[error("tx fee ({} ether) exceeds the configured cap ({} ether)", ether(.fee), ether(.cap))]
    FeeCap {
        /// Gas limit times fee cap, wei.
        fee: U256,
        /// Wei.
        cap: U256,
    },

    /// The sender is a contract (EIP-3607).
    #[error("sender not an eoa: address {address}, codehash: {code_hash}")]
    SenderNotEoa {
        /// The sender.
        address: Address,
        /// The hash of the sender's code.
        code_hash: B256,
    },

    // Errors of blob transactions.
    /// The blob sidecar is invalid.
    #[error(transparent)]
    Blob(#[from] BlobError),
    /// A sender has either blob transactions in the pool or others, as in geth.
    #[error("address already reserved")]
    AddressReserved,

    // Errors of fees and costs.
    /// A fee cap of more than 256 bits.
    #[error("max fee per gas higher than 2^256-1")]
    FeeVeryHigh,
    /// A tip of more than 256 bits.
    #[error("max priority fee per gas higher than 2^256-1")]
    TipVeryHigh,
    /// The cost exceeds all ether, so no sender can pay it.
    #[error("insufficient funds for gas * price + value: tx cost {cost}")]
    Unpayable {
        /// Gas limit times fee cap plus value, wei.
        cost: U256,
    },
    /// The gas price is zero.
    #[error("transaction underpriced")]
    Underpriced,
    /// The priority fee is below the cluster's minimum.
    #[error("transaction gas price below minimum: gas tip cap {tip}, minimum needed {needed}")]
    PriorityFee {
        /// Wei a gas.
        tip: u128,
        /// Wei a gas.
        needed: u128,
    },
    /// The fee cap is below the next block's base fee.
    #[error(
        "max fee per gas less than block base fee: maxFeePerGas: {fee_cap}, baseFee: {base_fee}"
    )]
    BelowBaseFee {
        /// Wei a gas.
        fee_cap: u128,
        /// Wei a gas.
        base_fee: u64,
    },
    /// The sender's own authorization (EIP-7702) has the nonce of one of its pooled transactions.
    #[error("authority already reserved")]
    AuthorityReserved,

    // Errors of the allowlists, which geth does not have.
    /// The sender is not in the list of senders. The text is Besu's.
    #[error("Sender account not authorized to send transactions")]
    SenderNotAuthorized,
    /// The transaction deploys a contract, and its sender is not in the list of deployers. The text
    /// is ev-reth's.
    #[error("contract deployment not allowed")]
    DeploymentNotAllowed,
}

impl PoolError {
    /// Returns whether a transaction rejected by this stateless check may become valid after a
    /// later block, because a fork or setting changes the rule.
    pub const fn may_pass_later(&self) -> bool {
        matches!(
            self,
            Self::TypeBeforeFork { .. }
                | Self::UnsupportedType { .. }
                | Self::InitCode { .. }
                | Self::GasCap { .. }
                | Self::BlockGasLimit
                | Self::IntrinsicGas { .. }
                | Self::FloorGas { .. }
                | Self::Blob(_)
                | Self::Underpriced
                | Self::PriorityFee { .. }
        )
    }
}

/// The missing amount, wei.
fn shortfall(need: &U256, balance: &U256) -> U256 {
    need.saturating_sub(*balance)
}

/// Ether with two places.
fn ether(wei: &U256) -> String {
    const HUNDREDTH: u64 = 10_000_000_000_000_000;
    let hundredths = wei.saturating_add(U256::from(HUNDREDTH / 2)) / U256::from(HUNDREDTH);
    let (whole, part) = hundredths.div_rem(U256::from(100));
    format!("{whole}.{part:02}")
}

/// Why a node does not take a batch of transactions. It has checked none of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Refusal {
    /// Another node leads, or none: nothing was proposed, so the batch may be sent elsewhere at
    /// once.
    #[error("this node does not lead")]
    NotLeader {
        /// The leader, if known here.
        leader: Option<NodeId>,
    },
    /// Too many transactions wait for a verdict: nothing was proposed.
    #[error("too many transactions wait for a verdict")]
    QueueFull,
    /// More than fits into one `Admit` entry: the gateway cuts its batches smaller.
    #[error("the batch is larger than one log entry may be")]
    BatchTooLarge,
    /// The batch was proposed and leadership was lost: it may be committed or not. Sending it again
    /// is safe, because a transaction that is in the pool answers [`PoolError::AlreadyKnown`].
    #[error("the outcome is unknown")]
    OutcomeUnknown,
    /// The leader could not read the senders' accounts: nothing was proposed. A gateway of an
    /// earlier release cannot decode this variant, and treats it as [`Self::OutcomeUnknown`].
    #[error("the state could not be read")]
    StateRead,
}
