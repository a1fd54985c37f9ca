//! Test methods of a development chain, such as `evm_mine`. The leader logs their commands. The
//! member that was called responds after it has applied them, so that its next read sees them.

pub(crate) mod fork;
mod history;
pub(crate) mod replay;

use crate::{
    chain::Chain,
    clock::BlockClock,
    compat::previous,
    peers::{Kind, LeaderError, LeaderRequest, Malformed, PeerRequest, Peers, wire},
};
use blockraft_api::DevelopmentError;
use blockraft_primitives::{
    DevelopmentCommand, DevelopmentOutcome, DevelopmentReply, LogEntry, limits::LEADER_WAIT_MS,
};
use blockraft_raft::{HandlerError, Output, ProposeError};
use blockraft_replica::{EntryResult, Tip, unwind_refusal};
use blockraft_upstream::Key;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, timeout};

/// How long a mining command waits for the next applied entry before it fails.
const STANDSTILL: Duration = Duration::from_secs(10);

/// The leader's response to a development command.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Answer {
    Applied(DevelopmentReply),
    /// The member cannot propose the command now. Nothing was written to the log.
    NotLeader,
    /// The outcome is unknown: the entry may still be committed.
    Unknown,
}

impl PeerRequest for DevelopmentCommand {
    const KIND: Kind = Kind::Development;
    type Response = Answer;

    fn timeout(&self) -> Duration {
        Duration::from_millis(LEADER_WAIT_MS)
    }

    fn encode(&self) -> Bytes {
        wire::to_json(self)
    }

    fn decode_response(bytes: Bytes) -> Result<Answer, Malformed> {
        wire::from_json(&bytes)
    }
}

impl LeaderRequest for DevelopmentCommand {
    const IS_IDEMPOTENT: bool = false;

    fn should_retry(response: &Answer) -> bool {
        matches!(response, Answer::NotLeader)
    }
}

/// Executes the commands of test methods on a development chain, through the leader.
#[derive(Clone, Debug)]
pub(crate) struct DevelopmentService {
    pub(crate) chain: Arc<Chain>,
    pub(crate) peers: Peers,
    pub(crate) clock: BlockClock,
}

impl DevelopmentService {
    /// Has the cluster execute a command, and waits until this member has applied it.
    pub(crate) async fn carry_out(
        self,
        command: DevelopmentCommand,
    ) -> Result<DevelopmentOutcome, DevelopmentError> {
        if let Some(base) = self.chain.fork() {
            if matches!(command, DevelopmentCommand::Restart(_))
                && let Err(error) = previous::check_fork_reset(&self.chain.store, &self.peers).await
            {
                return Err(DevelopmentError::Fork(error.into()));
            }
            // Applying the entry must not depend on the upstream.
            let accounts =
                self.chain.store.non_local_accounts(command.edits().map(|edit| edit.address));
            let accounts: Vec<_> = accounts.into_iter().map(Key::Account).collect();
            let logged = async {
                base.fetch(accounts).await?;
                base.wait_until_logged().await
            };
            if let Err(error) = logged.await {
                return Err(DevelopmentError::Fork(error.into()));
            }
        }
        let deadline = Instant::now() + Duration::from_millis(LEADER_WAIT_MS);
        let propose_locally = || self.propose(command.clone());
        let response = match self.peers.at_leader(&command, propose_locally, deadline).await {
            Ok(Answer::Applied(response)) => response,
            Err(LeaderError::NoLeader) => return Err(DevelopmentError::NoLeader),
            Ok(_) | Err(_) => return Err(DevelopmentError::OutcomeUnknown),
        };
        self.follow(&response).await?;
        Ok(response.outcome)
    }

    /// Proposes a command that another member has forwarded, and returns the encoded response.
    pub(crate) async fn respond(&self, request: &[u8]) -> Result<Bytes, HandlerError> {
        Ok(wire::to_json(&self.propose(wire::from_json(request)?).await))
    }

    /// Proposes a command to the log, if this node leads. Until the replicated settings say that
    /// this is a development chain, the caller is made to retry.
    async fn propose(&self, command: DevelopmentCommand) -> Answer {
        if !self.chain.store.settings().is_for_development() {
            return Answer::NotLeader;
        }
        let Some(command) = history::with_history(&self.chain.store, &self.peers, command).await
        else {
            return Answer::NotLeader;
        };
        let now_ms = self.clock.now().unix_ms;
        let refusal = || unwind_refusal(&*self.chain, &command);
        // A member of an earlier release would fail on the entry. The barrier confirms that this
        // member leads and is up to date.
        if refusal().is_some() {
            if self.peers.raft.barrier().await.is_err() {
                return Answer::NotLeader;
            }
            if let Some(reason) = refusal() {
                let outcome = DevelopmentOutcome::Refused(reason);
                let index = *self.peers.progress.borrow();
                return Answer::Applied(DevelopmentReply { index, outcome });
            }
        }
        let entry = self.chain.store.development().entry(command, now_ms);
        let entry = LogEntry::Development(Box::new(entry)).encode();
        let output = self.chain.pending_writes.propose(&self.peers.raft, entry.into()).await;
        match output.map(Output::downcast) {
            Ok(Some(EntryResult::Development(response))) => Answer::Applied(response),
            Err(ProposeError::NotLeader { .. }) => Answer::NotLeader,
            Ok(_) | Err(_) => Answer::Unknown,
        }
    }

    /// Waits until this member has applied the command's entry and the blocks that it requested.
    async fn follow(&self, response: &DevelopmentReply) -> Result<(), DevelopmentError> {
        let mut progress = self.peers.progress.clone();
        let until = match response.outcome {
            DevelopmentOutcome::Mining { until } => until,
            _ => 0,
        };
        let deadline = Instant::now() + Duration::from_millis(LEADER_WAIT_MS);
        let applied = self.peers.wait_for_index(response.index, deadline).await;
        applied.map_err(|_| DevelopmentError::Behind)?;
        // A revert cancels the requested blocks, so the head may never reach `until`.
        let is_mining = || {
            let tip = Tip::of(&*self.chain);
            tip.header.number < until && tip.requested_blocks > 0
        };
        while is_mining() {
            if !matches!(timeout(STANDSTILL, progress.changed()).await, Ok(Ok(()))) {
                return Err(DevelopmentError::Behind);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dev_command_wire_format_is_stable() {
        let command = DevelopmentCommand::Rollback { depth: 2 };
        wire::golden(Kind::Development, "request", &PeerRequest::encode(&command));
        let response = DevelopmentReply { index: 7, outcome: DevelopmentOutcome::Snapshot(1) };
        wire::golden(Kind::Development, "response", &wire::to_json(&Answer::Applied(response)));
    }
}
