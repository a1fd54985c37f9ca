//! The service that responds to members' requests on the leader of a following cluster.

use super::{
    Sources,
    messages::{Reply, Request},
};
use crate::{
    blocks::producer::ProducerHandle,
    chain::Chain,
    peers::{LeaderError, Peers, wire},
    settings::SettingsService,
};
use alloy_consensus::{Block, TxEnvelope};
use alloy_primitives::B256;
use blockraft_raft::HandlerError;
use parking_lot::Mutex;
use std::{
    fmt,
    sync::{Arc, atomic::AtomicUsize},
};
use tokio::{sync::RwLock, time::Instant};

/// The state of following an upstream chain, which the follow task, the RPC server and the
/// operator's socket share.
pub(crate) struct FollowService {
    pub(super) chain: Arc<Chain>,
    pub(super) peers: Peers,
    pub(super) settings: SettingsService,
    pub(super) producer: ProducerHandle,
    pub(super) sources: Sources,
    /// Forwarding transactions holds this lock for reading, and a take-over holds it for writing.
    pub(super) sending: RwLock<()>,
    /// The index of the URL that last decided on forwarded transactions; `usize::MAX` until one
    /// has.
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

    /// Returns whether the cluster follows another chain, or this member is configured to start
    /// following one.
    pub(crate) fn is_following(&self) -> bool {
        self.chain.store.settings().expects_foreign_blocks(self.sources.has_url())
    }

    /// Decodes another member's [`Request`], and returns the encoded response.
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
            Request::TakeOver(expected_hash) => Box::pin(self.take_over_here(*expected_hash)).await,
            Request::BadBlock => {
                let last = self.chain.bad_blocks.list().into_iter().next();
                Reply::BadBlock(last.map(|block| alloy_rlp::encode(&*block).into()))
            }
        }
    }

    /// Fetches from the leader the invalid block that has halted following, so that every member
    /// lists it as a bad block.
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
