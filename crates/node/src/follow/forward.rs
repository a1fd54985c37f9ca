//! Forwards transactions, and the reads that depend on the upstream's pool, to the upstream.
//!
//! They go through the leader, so that one member decides when forwarding stops, and a member needs
//! no URL of its own.

use super::{
    fetch::METHOD_NOT_FOUND,
    messages::{READ_TIMEOUT, Reply, Request, SEND_TIMEOUT, SendOutcome},
    service::FollowService,
    source::Source,
    targets::TargetState,
};
use crate::peers::{LeaderError, PeerError};
use alloy_primitives::Bytes;
use blockraft_api::{FollowBackend, SubmitError, Verdict, async_trait};
use blockraft_primitives::{Finality, limits::LEADER_WAIT_MS};
use blockraft_replica::admission_rules;
use blockraft_txpool::{PoolError, check_raw_allowlists, hash_of};
use blockraft_upstream::{Call, RemoteError, Retry};
use serde_json::{Value, json};
use std::{sync::atomic::Ordering, time::Duration};
use tokio::time::{Instant, sleep, timeout};

/// The delay before forwarding is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The maximum number of times that a transaction is sent to each URL.
const ROUND_COUNT: u32 = 3;
/// The JSON-RPC code of a refused transaction.
const SERVER_ERROR: i32 = -32000;
/// Besu's JSON-RPC code for a sender that is not in the allowlist.
const SENDER_NOT_AUTHORIZED: i32 = -32007;

#[async_trait]
impl FollowBackend for FollowService {
    fn finality(&self) -> Finality {
        *self.chain.finality.borrow()
    }

    async fn send(&self, raw: &[Bytes]) -> Option<Vec<Verdict>> {
        let deadline = Instant::now() + Duration::from_millis(LEADER_WAIT_MS);
        let mut is_repeat = false;
        loop {
            let request = Request::Send { raw: raw.to_vec(), is_repeat };
            match self.at_leader(&request, deadline).await {
                Ok(Reply::NotFollowing) => return None,
                // A leader of an earlier release builds its own blocks.
                Err(LeaderError::Peer(PeerError::Refused(_)))
                    if !self.chain.store.settings().is_following() =>
                {
                    return None;
                }
                Ok(Reply::Sent(outcomes)) => {
                    metrics::counter!("blockraft_follow_forwarded_total")
                        .increment(raw.len() as u64);
                    return Some(outcomes.into_iter().map(verdict).collect());
                }
                Err(LeaderError::NoLeader) if !is_repeat => {
                    let status = self.peers.raft.status().borrow().clone();
                    let term = status.term;
                    let last_leader = status.leader;
                    let error =
                        || SubmitError::NoLeader { term, last_leader, retry_after_ms: 1000 };
                    return Some(raw.iter().map(|_| Err(error())).collect());
                }
                _ if Instant::now() >= deadline => {
                    let unknown = |raw: &Bytes| SubmitError::OutcomeUnknown { hash: hash_of(raw) };
                    return Some(raw.iter().map(|raw| Err(unknown(raw))).collect());
                }
                _ => is_repeat = true,
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn ask(&self, call: Call) -> Option<Value> {
        let request = Request::Ask(call);
        let deadline = Instant::now() + READ_TIMEOUT;
        match timeout(READ_TIMEOUT, self.at_leader(&request, deadline)).await {
            Ok(Ok(Reply::Answer(result))) => Some(result).filter(|result| !result.is_null()),
            _ => None,
        }
    }
}

impl FollowService {
    /// Forwards transactions to the upstream as the leader. The caller waits while a take-over is
    /// in progress.
    pub(super) async fn send_here(&self, raw: &[Bytes], is_repeat: bool) -> Reply {
        let _forwarding = self.sending.read().await;
        if !self.is_following() {
            return Reply::NotFollowing;
        }
        let mut outcomes = self.check_allowlists(raw);
        // After the timeout, the remaining transactions stay `Unanswered`.
        let _ = timeout(SEND_TIMEOUT, self.offer(raw, is_repeat, &mut outcomes)).await;
        // Another leader may have read the upstream's pool for a take-over before these
        // transactions arrived there.
        match timeout(READ_TIMEOUT, self.peers.raft.barrier()).await {
            Ok(Ok(_)) if self.is_following() => Reply::Sent(outcomes),
            Ok(Ok(_)) => Reply::NotFollowing,
            Ok(Err(_)) | Err(_) => Reply::Unconfirmed,
        }
    }

    /// Refuses the transactions that the allowlists forbid, and marks the others as `Unanswered`.
    fn check_allowlists(&self, raw: &[Bytes]) -> Vec<SendOutcome> {
        let allowlists = self.chain.store.settings().effective_allowlists();
        if allowlists.is_open() {
            return vec![SendOutcome::Unanswered; raw.len()];
        }
        let mut rules = admission_rules(&*self.chain);
        rules.allowlists = allowlists;
        let check = |raw: &Bytes| match check_raw_allowlists(raw, &rules) {
            Ok(()) => SendOutcome::Unanswered,
            Err(error @ PoolError::SenderNotAuthorized) => {
                local_refusal(SENDER_NOT_AUTHORIZED, error.to_string())
            }
            Err(error) => local_refusal(SERVER_ERROR, error.to_string()),
        };
        tokio::task::block_in_place(|| raw.iter().map(check).collect())
    }

    /// Sends transactions to each URL in turn, until each is accepted or definitely refused. An
    /// error that says nothing about the transaction, such as a rate limit, is the outcome only if
    /// no URL decides.
    async fn offer(&self, raw: &[Bytes], mut is_repeat: bool, outcomes: &mut [SendOutcome]) {
        let mut undecided: Vec<usize> = (0..raw.len()).collect();
        undecided.retain(|index| matches!(outcomes[*index], SendOutcome::Unanswered));
        if undecided.is_empty() || self.targets().is_empty() {
            return;
        }
        for round in 0..ROUND_COUNT {
            if round > 0 {
                sleep(round * RETRY_PAUSE).await;
            }
            for (target_index, target) in self.targets() {
                match self.target_state(&target).await {
                    TargetState::Current => {}
                    TargetState::Lagging if round > 0 => {}
                    TargetState::Lagging | TargetState::Unusable => continue,
                }
                let call =
                    |index: &usize| Call::new("eth_sendRawTransaction", json!([raw[*index]]));
                let calls: Vec<_> = undecided.iter().map(call).collect();
                let results = target.upstream.call_all(&calls, Retry::Brief).await;
                for (index, result) in std::mem::take(&mut undecided).into_iter().zip(results) {
                    let error = match target.upstream.decode(result) {
                        Ok(hash) => {
                            outcomes[index] = SendOutcome::Accepted(hash);
                            continue;
                        }
                        Err(error) => error,
                    };
                    outcomes[index] = match error.remote() {
                        Some(error) => refusal(&target, &raw[index], error, is_repeat).await,
                        None => SendOutcome::Unanswered,
                    };
                    let is_definite_refusal = error.is_unsupported()
                        && error.remote().is_some_and(|error| error.code != METHOD_NOT_FOUND);
                    if !is_definite_refusal && !matches!(outcomes[index], SendOutcome::Accepted(_))
                    {
                        undecided.push(index);
                    }
                }
                if undecided.is_empty() {
                    self.preferred.store(target_index, Ordering::Relaxed);
                    return;
                }
                is_repeat = true;
            }
        }
        if !is_repeat {
            let message = "no upstream has this node's chain: the transaction was not passed on";
            for index in undecided {
                outcomes[index] = local_refusal(SERVER_ERROR, message.to_owned());
            }
        }
    }

    /// Sends a read-only call to each usable URL in turn as the leader, and returns the first
    /// result.
    pub(super) async fn ask_here(&self, call: &Call) -> Option<Value> {
        for (_, target) in self.targets().into_iter().filter(|(_, target)| !target.is_down()) {
            if self.is_following()
                && self.target_state(&target).await != TargetState::Unusable
                && let Ok(result) = target.upstream.request(&call.method, call.params.clone()).await
            {
                return Some(result);
            }
        }
        None
    }
}

/// Returns a refusal by the leader, in the form that members of every release decode.
fn local_refusal(code: i32, message: String) -> SendOutcome {
    SendOutcome::Refused(RemoteError { code, message, data: None })
}

/// Returns the outcome of a transaction that the upstream has refused. A resent one counts as
/// accepted if the upstream knows it, because the earlier attempt has then succeeded.
async fn refusal(
    target: &Source,
    raw: &Bytes,
    error: &RemoteError,
    is_repeat: bool,
) -> SendOutcome {
    let hash = hash_of(raw);
    let lookup = target.upstream.request::<Value>("eth_getTransactionByHash", json!([hash]));
    if is_repeat && lookup.await.is_ok_and(|known| known.is_object()) {
        SendOutcome::Accepted(hash)
    } else {
        SendOutcome::Refused(error.clone())
    }
}

fn verdict(outcome: SendOutcome) -> Verdict {
    match outcome {
        SendOutcome::Accepted(hash) => Ok(hash),
        SendOutcome::Refused(error) => Err(SubmitError::Remote(Box::new(error))),
        SendOutcome::Unanswered => Err(SubmitError::NoUpstream),
    }
}
