//! The requests that members send to the leader of a following cluster, and the service that
//! responds to them.

use super::{
    Sources, TakeOverReport,
    forward::{SEND_TIMEOUT, SendOutcome},
};
use crate::{
    blocks::producer::ProducerHandle,
    chain::Chain,
    peers::{Kind, LeaderError, LeaderRequest, Malformed, PeerRequest, Peers, wire},
    settings::SettingsService,
};
use alloy_consensus::{Block, TxEnvelope};
use alloy_primitives::{B256, Bytes};
use blockraft_raft::HandlerError;
use blockraft_upstream::Call;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{
    fmt,
    sync::{Arc, atomic::AtomicUsize},
    time::Duration,
};
use tokio::{sync::RwLock, time::Instant};

/// The time that a read may wait for the upstream before local data is used.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// The time that a take-over may take.
const TAKE_OVER_TIMEOUT: Duration = Duration::from_secs(300);

/// A request to the leader.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Passes raw transactions on. `is_repeat` says that an earlier attempt may have reached the
    /// upstream.
    Send { raw: Vec<Bytes>, is_repeat: bool },
    /// Makes a read-only call to the node that takes the transactions.
    Ask(Call),
    /// Ends following, optionally at a given block.
    TakeOver(Option<B256>),
    /// Asks for the last block that the leader found invalid.
    BadBlock,
}

/// The leader's response.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Reply {
    /// This member does not lead. The request had no effect.
    NotLeader,
    /// The cluster builds its own blocks.
    NotFollowing,
    /// The transactions were passed on, but this member could not confirm that it still leads.
    Unconfirmed,
    /// The outcome of each transaction.
    Sent(Vec<SendOutcome>),
    /// The result of a call, which is null if the upstream gave none.
    Answer(Value),
    /// The result of a take-over, or the reason for its refusal.
    TakenOver(Result<TakeOverReport, String>),
    /// The RLP of an invalid block.
    BadBlock(Option<Bytes>),
}

impl PeerRequest for Request {
    const KIND: Kind = Kind::Follow;
    type Response = Reply;

    fn timeout(&self) -> Duration {
        match self {
            Self::Send { .. } => 2 * SEND_TIMEOUT,
            Self::Ask(_) | Self::BadBlock => READ_TIMEOUT,
            Self::TakeOver(_) => TAKE_OVER_TIMEOUT,
        }
    }

    fn encode(&self) -> bytes::Bytes {
        wire::to_json(self)
    }

    fn decode_response(bytes: bytes::Bytes) -> Result<Reply, Malformed> {
        wire::from_json(&bytes)
    }
}

impl LeaderRequest for Request {
    const IS_IDEMPOTENT: bool = false;

    fn should_retry(response: &Reply) -> bool {
        matches!(response, Reply::NotLeader)
    }
}

/// The state that the follow task, the RPC server and the operator's socket share.
pub(crate) struct FollowService {
    pub(super) chain: Arc<Chain>,
    pub(super) peers: Peers,
    pub(super) settings: SettingsService,
    pub(super) producer: ProducerHandle,
    pub(super) sources: Sources,
    /// Sends hold this lock for reading, and a take-over holds it for writing.
    pub(super) sending: RwLock<()>,
    /// The index of the URL that last took transactions; out of range before the first.
    pub(super) preferred: AtomicUsize,
    /// The invalid block that was last copied from the leader.
    copied_bad_block: Mutex<Option<B256>>,
}

impl fmt::Debug for FollowService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FollowService").finish_non_exhaustive()
    }
}

impl FollowService {
    pub(crate) fn new(
        settings: SettingsService,
        producer: ProducerHandle,
        sources: Sources,
    ) -> Self {
        Self {
            chain: settings.chain.clone(),
            peers: settings.peers.clone(),
            settings,
            producer,
            sources,
            sending: RwLock::default(),
            preferred: AtomicUsize::new(usize::MAX),
            copied_bad_block: Mutex::default(),
        }
    }

    /// Returns whether the cluster follows another chain, or this member is configured to begin
    /// that.
    pub(crate) fn is_following(&self) -> bool {
        self.chain.store.settings().expects_foreign_blocks(self.sources.has_url())
    }

    /// Responds to another member.
    pub(crate) async fn respond(&self, request: &[u8]) -> Result<bytes::Bytes, HandlerError> {
        let request = wire::from_json(request)?;
        Ok(wire::to_json(&self.serve(&request).await))
    }

    pub(super) fn leads(&self) -> bool {
        self.peers.raft.status().borrow().is_leader()
    }

    /// Sends a request to the leader, which may be this member.
    pub(super) async fn at_leader(
        &self,
        request: &Request,
        deadline: Instant,
    ) -> Result<Reply, LeaderError> {
        self.peers.at_leader(request, || self.serve(request), deadline).await
    }

    async fn serve(&self, request: &Request) -> Reply {
        if !self.leads() {
            return Reply::NotLeader;
        }
        match request {
            Request::Send { raw, is_repeat } => self.send_here(raw, *is_repeat).await,
            Request::Ask(call) => Reply::Answer(self.ask_here(call).await.unwrap_or_default()),
            Request::TakeOver(at) => Box::pin(self.take_over_here(*at)).await,
            Request::BadBlock => {
                let last = self.chain.bad_blocks.list().into_iter().next();
                Reply::BadBlock(last.map(|block| alloy_rlp::encode(&*block).into()))
            }
        }
    }

    /// Copies the invalid block that the chain has stopped before from the leader, so that every
    /// member lists it.
    pub(super) async fn copy_bad_block(&self) {
        let invalid = self.settings.monitor.follow_status().and_then(|it| it.invalid_block);
        if invalid.is_none() || invalid == *self.copied_bad_block.lock() {
            return;
        }
        if let Ok(Reply::BadBlock(raw)) = self.at_leader(&Request::BadBlock, Instant::now()).await {
            if let Some(Ok(block)) = raw.map(alloy_rlp::decode_exact::<Block<TxEnvelope>>) {
                self.chain.bad_blocks.insert(block);
            }
            *self.copied_bad_block.lock() = invalid;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upstream_sync_message_wire_format_is_stable() {
        let request = Request::Send { raw: vec![Bytes::from_static(&[2])], is_repeat: false };
        wire::golden(Kind::Follow, "send_request", &request.encode());
        let response = Reply::Sent(vec![SendOutcome::Unanswered]);
        wire::golden(Kind::Follow, "send_response", &wire::to_json(&response));
    }
}
