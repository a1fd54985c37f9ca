//! Raw transactions from the RPC server to the node's gateway, and their results.

use crate::{RequestDeadline, WriteStop};
use alloy_primitives::{B256, Bytes};
use blockraft_primitives::NodeId;
use blockraft_txpool::PoolError;
use blockraft_upstream::UpstreamRpcError;
use tokio::sync::oneshot;

/// The raw transactions of one request, in order, as they are sent to the gateway, which forwards
/// them to the leader.
#[derive(Debug)]
pub struct TxSubmission {
    /// EIP-2718 envelopes as the client sent them, for blobs with the sidecar.
    pub raw_transactions: Vec<Bytes>,
    /// The time after which no leader may append the transactions to the Raft log, if the request
    /// has a deadline.
    pub deadline: Option<RequestDeadline>,
    /// Whether the node has chosen the nonce. The transaction then succeeds only if this
    /// submission is the one that admits it, and never replaces another.
    pub needs_unused_nonce: bool,
    /// Sends one result for each transaction: its hash, once it is in a committed entry. The
    /// receiver may have been dropped.
    pub result_sender: oneshot::Sender<Vec<TxSubmitResult>>,
}

/// The result of submitting a transaction: its hash, or why it was not acknowledged.
pub type TxSubmitResult = Result<B256, TxSubmitError>;

/// Why a transaction was not acknowledged.
#[derive(Debug, thiserror::Error)]
pub enum TxSubmitError {
    /// The transaction is not valid for this chain, or the pool refuses it. A transaction that is
    /// already in the pool is not refused: its result is its hash.
    #[error(transparent)]
    Pool(#[from] PoolError),
    /// No leader became known before the timeout. Nothing was written.
    #[error("no leader")]
    NoLeader {
        /// The term that this node knows.
        term: u64,
        /// The last known leader.
        last_leader: Option<NodeId>,
        /// Suggested delay before a retry, in milliseconds.
        retry_after_ms: u64,
    },
    /// The cluster cannot write for another reason than a missing leader. Nothing was written.
    #[error("{0}")]
    WritesStopped(WriteStop),
    /// The leader was lost, or lost its majority, after the transaction was sent to it: it may or
    /// may not be in the log. Sending it again is safe.
    #[error(
        "outcome unknown: the leader did not answer in time; send the same signed transaction again"
    )]
    OutcomeUnknown {
        /// The transaction hash.
        hash: B256,
    },
    /// The transaction is in a committed entry, which this member has not applied in time. Sending
    /// it again is safe.
    #[error(
        "the cluster has accepted the transaction, but this member is behind and does not have it \
         yet: query it again shortly, or use another member"
    )]
    NotAppliedInTime {
        /// The transaction hash.
        hash: B256,
    },
    /// Another transaction has the nonce that the node chose. This submission has no effect.
    #[error(
        "other transactions have taken the sender's next nonce, and this one was not sent; repeat the call"
    )]
    NonceTaken,
    /// The node serves an imported, read-only chain.
    #[error(
        "this node serves an imported chain in read-only mode and does not accept transactions"
    )]
    ReadOnly,
    /// A forked chain cannot fetch the sender's account from its upstream node. Nothing was
    /// written.
    #[error("{0}")]
    ForkReadFailed(String),
    /// The upstream node of the chain that this cluster follows has refused the transaction.
    #[error("{}", .0.message)]
    RefusedByUpstream(Box<UpstreamRpcError>),
    /// No upstream node of the chain that this cluster follows has responded.
    #[error(
        "the followed chain's node did not respond: the transaction may or may not have been \
         accepted; send the same signed transaction again"
    )]
    UpstreamUnreachable,
    /// A client without the access key for test methods has sent a transaction in another account's
    /// name.
    #[error(
        "sending a transaction without a signature needs this node's test key: append it to the \
         URL, or send `Authorization: Bearer KEY`"
    )]
    TestKeyRequired,
    /// The node's queue of submissions is full.
    #[error("too many transactions wait for admission to the pool: try again later")]
    QueueFull,
    /// The leader could not read the sender's account. Nothing was written.
    #[error(
        "the leader could not read the state to check the transaction: try again, and see the \
         leader's log if this persists"
    )]
    StateReadFailed,
    /// The node is shutting down.
    #[error("the node is shutting down")]
    ShuttingDown,
}

impl TxSubmitError {
    /// Returns whether the error describes only one attempt to submit a transaction, so that
    /// another attempt with the same bytes may still be admitted.
    pub fn is_temporary_refusal(&self) -> bool {
        use PoolError as E;
        match self {
            Self::NoLeader { .. }
            | Self::WritesStopped(_)
            | Self::ForkReadFailed(_)
            | Self::QueueFull
            | Self::StateReadFailed
            | Self::ShuttingDown
            | Self::RefusedByUpstream(_) => true,
            Self::Pool(error) => matches!(
                error,
                E::NonceTooHigh { .. }
                    | E::Funds { .. }
                    | E::QueuedFunds { .. }
                    | E::BumpedFunds { .. }
                    | E::ReplacementUnderpriced
                    | E::AccountLimit { .. }
                    | E::PoolFull
                    | E::AddressReserved
                    | E::Underpriced
                    | E::BelowBaseFee { .. }
                    | E::AuthorityReserved
                    | E::SenderNotAuthorized
                    | E::DeploymentNotAllowed
            ),
            Self::OutcomeUnknown { .. }
            | Self::NotAppliedInTime { .. }
            | Self::NonceTaken
            | Self::ReadOnly
            | Self::UpstreamUnreachable
            | Self::TestKeyRequired => false,
        }
    }
}
