//! Calls of the Engine API, from the RPC server to the node's engine task.

use alloy_consensus::{Block, TxEnvelope};
use alloy_eips::{
    eip7594::BlobTransactionSidecarVariant, eip7685::Requests, eip7928::BlockAccessList,
};
use alloy_primitives::{B256, Bytes, U256};
use alloy_rpc_types_engine::{ForkchoiceState, ForkchoiceUpdated, PayloadId, PayloadStatus};
use blockraft_primitives::PayloadBuildAttributes;
use std::sync::Arc;
use tokio::{sync::oneshot, time::Instant};

/// Sends the result of an Engine API call to the RPC server. The receiver may have been dropped.
pub type EngineApiResultSender<T> = oneshot::Sender<Result<T, EngineApiError>>;

/// The response channels and the deadline of a queued Engine API call.
#[derive(Debug)]
pub struct EngineApiResponder<T> {
    deadline: Instant,
    start_notifier: oneshot::Sender<()>,
    result_sender: EngineApiResultSender<T>,
}

impl<T> EngineApiResponder<T> {
    /// Creates a responder with two receivers: one is notified when the call starts, the other gets
    /// its result.
    pub fn new(
        deadline: Instant,
    ) -> (Self, oneshot::Receiver<()>, oneshot::Receiver<Result<T, EngineApiError>>) {
        let (start_notifier, start_receiver) = oneshot::channel();
        let (result_sender, result_receiver) = oneshot::channel();
        (Self { deadline, start_notifier, result_sender }, start_receiver, result_receiver)
    }

    /// Marks the call as started. Returns the result sender and the deadline for waiting on other
    /// members, or `None` if the client has given up.
    pub fn mark_started(self) -> Option<(EngineApiResultSender<T>, Instant)> {
        self.start_notifier.send(()).ok().map(|()| (self.result_sender, self.deadline))
    }
}

/// An Engine API call. The node processes calls sequentially.
#[derive(Debug)]
pub enum EngineApiCall {
    /// Validate a block, whose header has the hash that the consensus client named.
    NewPayload {
        /// The block hash.
        hash: B256,
        /// The whole block.
        block: Box<Block<TxEnvelope>>,
        /// The block access list that the header commits to (EIP-7928); `None` before Amsterdam.
        access_list: Option<BlockAccessList>,
        /// Receives the payload's validation status.
        responder: EngineApiResponder<PayloadStatus>,
    },
    /// Update the head, safe and finalized blocks.
    ForkchoiceUpdated {
        /// The requested head, safe and finalized blocks.
        state: ForkchoiceState,
        /// The attributes of a payload to build on the new head, if one is requested.
        payload_request: Option<Box<PayloadBuildAttributes>>,
        /// Receives the head's status and the id of the payload being built.
        responder: EngineApiResponder<ForkchoiceUpdated>,
    },
    /// Return a payload whose build was started earlier.
    GetPayload {
        /// The payload id.
        id: PayloadId,
        /// Receives the built payload.
        responder: EngineApiResponder<Arc<BuiltPayload>>,
    },
}

/// A block that the node built for the consensus client.
#[derive(Clone, Debug, PartialEq)]
pub struct BuiltPayload {
    /// The block hash.
    pub hash: B256,
    /// The block; blob transactions without their blobs.
    pub block: Block<TxEnvelope>,
    /// The execution requests (EIP-7685); empty before Prague.
    pub requests: Requests,
    /// The sidecar of each blob transaction, in block order.
    pub blob_sidecars: Vec<BlobTransactionSidecarVariant>,
    /// The fee recipient's earnings, in wei.
    pub block_value: U256,
    /// The RLP of the block access list (EIP-7928); `None` before Amsterdam.
    pub access_list: Option<Bytes>,
}

/// Why a call of the Engine API failed. An invalid payload is a result, not an error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EngineApiError {
    /// No payload build has the requested id.
    #[error("Unknown payload")]
    UnknownPayload,
    /// The safe or the finalized block is not on the head's branch.
    #[error("Invalid forkchoice state")]
    InvalidForkchoice(String),
    /// The payload attributes are not valid for a child of the head.
    #[error("Invalid payload attributes")]
    InvalidAttributes(String),
    /// The call requests too many items, or its payload is too large for a log entry.
    #[error("Too large request")]
    RequestTooLarge(String),
    /// This version of the method does not support the block's hardfork.
    #[error("Unsupported fork")]
    UnsupportedHardfork(String),
    /// The new branch diverges too far below the head.
    #[error("Too deep reorg")]
    TooDeepReorg(String),
    /// The arguments do not match this version of the method.
    #[error("Invalid parameters")]
    InvalidParams(String),
    /// The cluster has no leader now, or lost it: the call may be sent again.
    #[error("Server error")]
    Unavailable(String),
    /// An internal error of the node.
    #[error("Internal error")]
    Internal(String),
}
