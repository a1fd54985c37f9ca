//! Calls of the Engine API, from the RPC server to the node's engine task.

use alloy_consensus::{Block, TxEnvelope};
use alloy_eips::{
    eip7594::BlobTransactionSidecarVariant, eip7685::Requests, eip7928::BlockAccessList,
};
use alloy_primitives::{B256, Bytes, U256};
use alloy_rpc_types_engine::{ForkchoiceState, ForkchoiceUpdated, PayloadId, PayloadStatus};
use blockraft_primitives::PayloadRequest;
use std::sync::Arc;
use tokio::{sync::oneshot, time::Instant};

/// Takes the result of a call. The receiver may be gone.
pub type EngineAnswer<T> = oneshot::Sender<Result<T, EngineError>>;

/// The reply channel of a queued call.
#[derive(Debug)]
pub struct EngineReply<T> {
    deadline: Instant,
    started: oneshot::Sender<()>,
    answer: EngineAnswer<T>,
}

impl<T> EngineReply<T> {
    /// Creates a reply with two receivers: one is notified when the call begins, the other gets its
    /// result.
    pub fn new(
        deadline: Instant,
    ) -> (Self, oneshot::Receiver<()>, oneshot::Receiver<Result<T, EngineError>>) {
        let (started, has_started) = oneshot::channel();
        let (answer, answered) = oneshot::channel();
        (Self { deadline, started, answer }, has_started, answered)
    }

    /// Marks the call as started. Returns the result sender and the deadline for waiting on other
    /// members, or `None` if the client has given up.
    pub fn begin(self) -> Option<(EngineAnswer<T>, Instant)> {
        self.started.send(()).ok().map(|()| (self.answer, self.deadline))
    }
}

/// An Engine API call. The node processes calls sequentially.
#[derive(Debug)]
pub enum EngineCall {
    /// Validate a block, whose header has the hash that the consensus client named.
    NewPayload {
        /// The header's hash.
        hash: B256,
        /// The whole block.
        block: Box<Block<TxEnvelope>>,
        /// The block access list that the header commits to (EIP-7928); `None` before Amsterdam.
        access_list: Option<BlockAccessList>,
        /// The verdict.
        reply: EngineReply<PayloadStatus>,
    },
    /// Move the head.
    Forkchoice {
        /// The requested head, safe and finalized blocks.
        state: ForkchoiceState,
        /// Begin to build a block on the new head.
        build: Option<Box<PayloadRequest>>,
        /// Receives the head's status and the id of the payload being built.
        reply: EngineReply<ForkchoiceUpdated>,
    },
    /// Return a payload whose build was started earlier.
    GetPayload {
        /// The payload id.
        id: PayloadId,
        /// The block.
        reply: EngineReply<Arc<BuiltPayload>>,
    },
}

/// A block that the node built for the consensus client.
#[derive(Clone, Debug, PartialEq)]
pub struct BuiltPayload {
    /// The block hash.
    pub hash: B256,
    /// The block; blob transactions without their blobs.
    pub block: Block<TxEnvelope>,
    /// EIP-7685; empty before Prague.
    pub requests: Requests,
    /// The blobs, a sidecar for each blob transaction, in block order.
    pub blobs: Vec<BlobTransactionSidecarVariant>,
    /// The fee recipient's earnings, wei.
    pub value: U256,
    /// RLP (EIP-7928); `None` before Amsterdam.
    pub access_list: Option<Bytes>,
}

/// Why a call of the Engine API failed. An invalid payload is a result, not an error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EngineError {
    /// No build process has this id.
    #[error("Unknown payload")]
    UnknownPayload,
    /// Safe or final blocks that are not on the head's branch.
    #[error("Invalid forkchoice state")]
    InvalidForkchoice(String),
    /// Attributes that no block on the head can have.
    #[error("Invalid payload attributes")]
    InvalidAttributes(String),
    /// More bodies than one call may ask for, or a payload that the log cannot carry.
    #[error("Too large request")]
    TooLarge(String),
    /// The method is not for blocks of this fork.
    #[error("Unsupported fork")]
    UnsupportedFork(String),
    /// The branch forks off too far below the head.
    #[error("Too deep reorg")]
    TooDeepReorg(String),
    /// Arguments that do not have the shape that this version of the method has.
    #[error("Invalid parameters")]
    InvalidParams(String),
    /// The cluster has no leader now, or lost it: the call may be sent again.
    #[error("Server error")]
    Unavailable(String),
    /// The node's own fault.
    #[error("Internal error")]
    Internal(String),
}
