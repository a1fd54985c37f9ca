//! Settings of a running cluster. An operator sends a change to any member, and the leader appends
//! it to the log. The first leader that reaches all members logs the settings of its genesis file.

mod cluster_settings;
mod free_gas;
mod modes;

use crate::{
    chain::{Chain, ChainMode, missing_contracts},
    clock,
    compat::unsupported,
    health::{
        capabilities::Capabilities,
        monitor::{PeerMonitor, ProbeError},
        probe::Probe,
    },
    membership::changes::COMMIT_TIMEOUT,
    peers::{Kind, LeaderError, LeaderRequest, Malformed, PeerError, PeerRequest, Peers, wire},
};
use alloy_consensus::Header;
use blockraft_api::{AllowlistBackend, AllowlistChangeError, async_trait};
use blockraft_primitives::{
    AllowlistChange, AllowlistError, Allowlists, ClusterOptions, ClusterVersion, LogEntry, NodeId,
    SettingsChange, SettingsContent, SettingsEntry, SettingsError, SourceChange,
    limits::LEADER_WAIT_MS, node_number,
};
use blockraft_raft::{HandlerError, ProposeError};
use blockraft_replica::EntryResult;
use blockraft_upstream::Upstream;
use bytes::Bytes;
use free_gas::has_free_transactions;
use futures::{FutureExt, future::join_all};
use modes::BlockMaker;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::Mutex,
    time::{Instant, sleep, timeout, timeout_at},
};

pub use cluster_settings::{ClusterSettings, MemberRelease, Release};

/// An operator's command to show or change the cluster's settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Returns the settings.
    Show,
    /// Changes some settings.
    Set(Box<SettingsChange>),
}

/// The response to a settings command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reply {
    /// The request succeeded. Holds the settings after it.
    Done(Box<ClusterSettings>),
    /// The request was refused, for this reason.
    Refused(String),
    /// The change is invalid for the allowlist named `list`.
    Allowlist { list: String, error: AllowlistError },
    /// This node does not lead, or not any more.
    NotLeader,
}

/// The wire form of a settings change that a member forwards to the leader.
#[derive(Debug, Serialize, Deserialize)]
enum Request {
    /// Requests that the leader append a change to the log. The response is a [`Reply`].
    Set(SettingsChange),
}

impl PeerRequest for SettingsChange {
    const KIND: Kind = Kind::Settings;
    type Response = Reply;

    fn timeout(&self) -> Duration {
        2 * COMMIT_TIMEOUT
    }

    fn encode(&self) -> Bytes {
        wire::to_json(&Request::Set(self.clone()))
    }

    fn decode_response(bytes: Bytes) -> Result<Reply, Malformed> {
        wire::from_json(&bytes)
    }
}

impl LeaderRequest for SettingsChange {
    const IS_IDEMPOTENT: bool = false;

    fn should_retry(response: &Reply) -> bool {
        *response == Reply::NotLeader
    }
}

/// How long a leader waits for the entries of earlier terms before it validates a change.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a change waits to learn whether a followed cluster serves its settings.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(2);
/// The first delay before a leader checks again whether all members respond.
const RETRY_PAUSE: Duration = Duration::from_millis(5);
/// The longest delay before a leader checks again whether all members respond.
const MEMBERS_PAUSE_MAX: Duration = Duration::from_secs(10);

/// Reads the cluster's settings, and changes them through the leader.
#[derive(Clone, Debug)]
pub(crate) struct SettingsService {
    pub(crate) chain: Arc<Chain>,
    pub(crate) peers: Peers,
    pub(crate) monitor: Arc<PeerMonitor>,
    /// Held while a change is validated and committed, because an entry takes effect only if the
    /// settings have not changed since it was validated.
    pub(crate) changing: Arc<Mutex<()>>,
    /// Whether this node turns its chain into a development chain, as `dev` and `anvil` do. A
    /// member's genesis file alone must not: a replacement member with another file would open the
    /// test methods of a running cluster.
    pub(crate) development: bool,
    /// The URLs of `--follow`.
    pub(crate) upstreams: Vec<Arc<Upstream>>,
}

impl SettingsService {
    /// Executes an operator's settings command.
    pub(crate) async fn carry_out(&self, command: &Command) -> Reply {
        let mut response = match command {
            Command::Show => Reply::Done(Box::new(self.show().await)),
            Command::Set(change) => self.change(change).boxed().await,
        };
        if let Reply::Done(settings) = &mut response {
            settings.allowlists = self.chain.store.settings().effective_allowlists();
        }
        response
    }

    /// Sends a change to the leader, and waits until this member has applied it.
    async fn change(&self, change: &SettingsChange) -> Reply {
        let response = self.ask_leader(change).await;
        if matches!(response, Reply::Done(_)) {
            // The change is committed, so a timeout here is no failure.
            let deadline = Instant::now() + COMMIT_TIMEOUT;
            let _ = self.peers.read_barrier(deadline).await;
            if let Some(upgrade) = &change.hardfork {
                let _ = timeout_at(deadline, self.wait_for_fork(&upgrade.key)).await;
            }
        }
        response
    }

    /// Waits for the first block of a time-based hardfork, which an idle leader builds too. Until
    /// then, admission and gas estimates follow the earlier rules.
    async fn wait_for_fork(&self, key: &str) {
        let store = &self.chain.store;
        let mut progress = self.peers.progress.clone();
        let is_pending =
            || store.settings().forks_after(&store.head()).iter().any(|fork| fork == key);
        if key.ends_with("Time") && !self.chain.timing().on_demand {
            while is_pending() && progress.changed().await.is_ok() {}
        }
    }

    async fn ask_leader(&self, change: &SettingsChange) -> Reply {
        let deadline = Instant::now() + Duration::from_millis(LEADER_WAIT_MS);
        match self.peers.at_leader(change, || self.set(change).boxed(), deadline).await {
            Ok(response) => response,
            Err(LeaderError::NoLeader) => Reply::NotLeader,
            Err(LeaderError::Peer(PeerError::Refused(_))) => {
                let leader = self.peers.raft.status().borrow().leader;
                Reply::Refused(old_release_reason(leader.map_or(0, node_number), "these settings"))
            }
            Err(error) => Reply::Refused(format!("{error}; check the settings before retrying")),
        }
    }

    /// Responds to a settings change that another member has forwarded.
    pub(crate) async fn respond(&self, request: &[u8]) -> Result<Bytes, HandlerError> {
        let Request::Set(change) = wire::from_json(request)?;
        Ok(wire::to_json(&self.set(&change).boxed().await))
    }

    /// While this node leads, raises the cluster version and logs the options of its genesis file,
    /// each once all members can read it. Returns when the log has the genesis options and the
    /// latest version.
    pub(crate) async fn keep_genesis(self) {
        let store = &self.chain.store;
        let mut status = self.peers.raft.status();
        let mut backoff = RETRY_PAUSE;
        let lacks_development = |agreed: &ClusterOptions| self.development && !agreed.development;
        let lacks_genesis =
            || store.settings().record().genesis.as_ref().is_none_or(lacks_development);
        while lacks_genesis() || store.settings().version() < ClusterVersion::LATEST {
            if status.wait_for(|status| status.is_leader()).await.is_err() {
                return;
            }
            let versions = self.wanted_versions();
            if lacks_genesis() || !versions.is_empty() {
                let members = self.probe_members().await;
                let is_supported =
                    |content: &SettingsContent| self.check_programs(&members, content).is_ok();
                let version = versions.into_iter().rfind(is_supported);
                let genesis =
                    lacks_genesis().then(|| SettingsContent::Genesis(self.genesis_options()));
                let genesis = genesis.filter(is_supported);
                for content in version.into_iter().chain(genesis) {
                    // If it is refused or lost, the next iteration proposes it again.
                    let _ = self.propose(content).await;
                }
            }
            sleep(backoff).await;
            backoff = (2 * backoff).min(MEMBERS_PAUSE_MAX);
        }
    }

    /// Returns a settings entry for each cluster version that the cluster lacks and would use,
    /// oldest first. Version 3 serves only instant blocks, so other chains skip it.
    fn wanted_versions(&self) -> Vec<SettingsContent> {
        let settings = self.chain.store.settings();
        let has_instant_blocks = self.chain.timing().is_instant()
            && self.monitor.mode != ChainMode::ConsensusClient
            && !settings.expects_foreign_blocks(self.monitor.has_upstream);
        let wanted = [
            Some(ClusterVersion::V2),
            has_instant_blocks.then_some(ClusterVersion::V3),
            Some(ClusterVersion::V4),
            Some(ClusterVersion::V5),
        ];
        let missing = wanted.into_iter().flatten().filter(|version| *version > settings.version());
        missing.map(SettingsContent::Version).collect()
    }

    /// Validates a change and appends it to the log, if this node leads.
    async fn set(&self, request: &SettingsChange) -> Reply {
        if !self.peers.raft.status().borrow().is_leader() {
            return Reply::NotLeader;
        }
        // A new leader must apply the earlier changes before it validates this one.
        if self.peers.read_barrier(Instant::now() + BARRIER_TIMEOUT).await.is_err() {
            return Reply::NotLeader;
        }
        if let Some(reason) = self.refusal(request).await {
            return Reply::Refused(reason.to_owned());
        }
        if let Err(reason) = self.check_free_gas(request).await {
            return Reply::Refused(reason.to_string());
        }
        let members = self.probe_members().await;
        match timeout(COMMIT_TIMEOUT, self.commit(request, &members)).await {
            Ok(Ok(response)) => response,
            Ok(Err(ProposeError::NotLeader { .. })) => Reply::NotLeader,
            Ok(Err(_)) | Err(_) => Reply::Refused(
                "the change has not been committed, but may still take effect; check the settings before retrying"
                    .to_owned(),
            ),
        }
    }

    fn block_maker(&self) -> BlockMaker {
        BlockMaker::of(&self.chain.store, self.monitor.mode)
    }

    /// Returns the reason why a change cannot work with the source of this chain's blocks, if there
    /// is one.
    async fn refusal(&self, request: &SettingsChange) -> Option<&'static str> {
        let is_halted = self.monitor.follow_status().is_some_and(|it| it.invalid_block.is_some());
        let producer = self.block_maker();
        let reason = producer.refusal(request, is_halted)?;
        if producer == BlockMaker::Cluster && self.upstream_lacks_settings().await {
            return BlockMaker::ClusterWithoutSettings.refusal(request, is_halted);
        }
        Some(reason)
    }

    /// Returns whether a followed URL refuses `blockraft_settings`, and none serves it.
    async fn upstream_lacks_settings(&self) -> bool {
        let mut requests = Vec::new();
        for upstream in &self.upstreams {
            requests.push(timeout(
                UPSTREAM_TIMEOUT,
                upstream.request::<Value>("blockraft_settings", json!([])),
            ));
        }
        let responses: Vec<_> = join_all(requests).await.into_iter().flatten().collect();
        responses.iter().all(Result::is_err)
            && responses
                .iter()
                .any(|response| matches!(response, Err(error) if error.is_unsupported()))
    }

    /// Validates a request against the current settings and proposes it. It tries again if another
    /// entry changes them first.
    async fn commit(
        &self,
        request: &SettingsChange,
        members: &[ProbedMember],
    ) -> Result<Reply, ProposeError> {
        let _changing = self.changing.lock().await;
        let store = &self.chain.store;
        loop {
            let settings = store.settings();
            let head = store.head();
            // An allowlist is changed relative to that of the agreed genesis options.
            let needs_genesis = request.has_allowlists() && settings.record().genesis.is_none();
            let content = match settings.prepare(request, &head) {
                _ if needs_genesis => SettingsContent::Genesis(self.genesis_options()),
                Ok(change) => SettingsContent::Change(self.with_time(change, &head)),
                Err(SettingsError::Allowlist { list, error }) => {
                    return Ok(Reply::Allowlist { list: list.to_owned(), error });
                }
                Err(reason) => return Ok(Reply::Refused(reason.to_string())),
            };
            if let Err(reason) = self.check_programs(members, &content) {
                return Ok(Reply::Refused(reason.to_string()));
            }
            let after = settings.record().index;
            if self.propose_after(after, content).await? && !needs_genesis {
                return Ok(Reply::Done(Box::new(self.settings(members))));
            }
            if store.settings().record().index == after {
                let reason = "the change was not applied because the chain advanced meanwhile; check the settings and retry";
                return Ok(Reply::Refused(reason.to_owned()));
            }
        }
    }

    /// Returns the genesis options that this node proposes.
    fn genesis_options(&self) -> ClusterOptions {
        let store = &self.chain.store;
        let agreed = store.settings().record().genesis.clone();
        let mut options = agreed.unwrap_or_else(|| store.genesis().agreed_options());
        options.development |= self.development;
        options
    }

    /// Sets the activation time of a change's hardfork to the timestamp of the next block.
    fn with_time(&self, mut change: SettingsChange, head: &Header) -> SettingsChange {
        if let Some(upgrade) = &mut change.hardfork {
            let now_ms = 1000 * clock::unix_seconds();
            upgrade.time = self.chain.store.development().controls.timestamp(now_ms, head, 0);
            // Payloads install no contracts, so the record must name only the hardforks.
            if self.monitor.mode == ChainMode::ConsensusClient {
                change.forks.extend(upgrade.activations(self.chain.store.settings().spec(), head));
                change.hardfork = None;
            }
        }
        change
    }

    /// Refuses an upgrade that introduces a base fee on a chain with free transactions, unless the
    /// operator has passed `--free-gas` with either value.
    async fn check_free_gas(&self, request: &SettingsChange) -> Result<(), WriteError> {
        let settings = self.chain.store.settings();
        let head = self.chain.store.head();
        let forks = request.hardfork.as_ref().map(|fork| fork.activations(settings.spec(), &head));
        if forks.is_none_or(|forks| !forks.contains_key("londonBlock"))
            || request.free_gas.is_some()
            || settings.at(head.number + 1).gasless
        {
            return Ok(());
        }
        let chain = self.chain.clone();
        match tokio::task::spawn_blocking(move || has_free_transactions(&chain)).await {
            Ok(false) => Ok(()),
            Ok(true) => Err(WriteError::FreeGasUndecided),
            Err(error) => Err(error.into()),
        }
    }

    /// Probes all members, and refuses a change of the source of blocks that one of them may not be
    /// able to apply.
    pub(crate) async fn check_source_change(
        &self,
        change: &SourceChange,
    ) -> Result<(), WriteError> {
        self.check_programs(&self.probe_members().await, &SettingsContent::Source(change.clone()))
    }

    /// Proposes a change of the source of blocks, and waits until it is applied or this member has
    /// lost the lead.
    pub(crate) async fn change_source(&self, change: SourceChange) -> Result<(), WriteError> {
        self.write(SettingsContent::Source(change)).await
    }

    /// Proposes an entry that every member can apply, and waits until it is applied or this member
    /// has lost the lead.
    pub(crate) async fn write(&self, content: SettingsContent) -> Result<(), WriteError> {
        match self.propose(content).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(WriteError::Superseded),
            Err(_) => Err(WriteError::OutcomeUnknown),
        }
    }

    /// Refuses an entry that a member's release may not be able to run. An unresponsive member is
    /// assumed to support the features that the log already requires, since it would otherwise be
    /// excluded, and after the first settings entry also every feature of the previous release.
    fn check_programs(
        &self,
        members: &[ProbedMember],
        content: &SettingsContent,
    ) -> Result<(), WriteError> {
        let needed = Capabilities::needed_for(content);
        let required = Capabilities::needed_by(self.chain.store.settings().record());
        for (id, reported) in members {
            let number = node_number(*id);
            match reported {
                Err(ProbeError::Unsupported) => return Err(WriteError::UnsupportedRelease(*id)),
                Ok(reported) => {
                    if let Some(missing) = reported.lacks(&needed) {
                        return Err(WriteError::OldRelease { number, missing });
                    }
                }
                Err(ProbeError::Silent) => {
                    if let Some(missing) = required.implied().lacks(&needed) {
                        return Err(WriteError::Unresponsive { number, missing });
                    }
                }
            }
        }
        Ok(())
    }

    /// Proposes a settings entry and returns whether it was accepted.
    async fn propose(&self, content: SettingsContent) -> Result<bool, ProposeError> {
        self.propose_after(self.chain.store.settings().record().index, content).await
    }

    /// Proposes an entry that takes effect only if the last settings entry is still the one at log
    /// index `after`.
    async fn propose_after(
        &self,
        after: u64,
        content: SettingsContent,
    ) -> Result<bool, ProposeError> {
        let entry = LogEntry::Settings(Box::new(SettingsEntry { after, content })).encode();
        let applied = self.chain.pending_writes.propose(&self.peers.raft, entry.into()).await?;
        Ok(applied.downcast().is_some_and(|result: EntryResult| result.is_accepted()))
    }

    async fn show(&self) -> ClusterSettings {
        self.settings(&self.probe_members().await)
    }

    fn settings(&self, members: &[ProbedMember]) -> ClusterSettings {
        let settings = self.chain.store.settings();
        let next_block = self.chain.store.head().number + 1;
        let options = settings.at(next_block);
        let forks = settings.forks_after(&self.chain.store.head());
        let is_scheduled = |change: &&SettingsChange| change.from_block > Some(next_block);
        ClusterSettings {
            next_block,
            gas_limit: options.gas_limit.unwrap_or_default(),
            block_time_ms: options.block_time_ms,
            empty_block_time_ms: options.empty_block_time_ms,
            min_priority_fee: options.min_priority_fee,
            fee_recipient: options.fee_recipient,
            code_size_limit: options.code_size_limit,
            free_gas: options.gasless,
            allowlists: Allowlists::default(),
            awaits_take_over: !matches!(
                self.block_maker(),
                BlockMaker::Own | BlockMaker::ConsensusClient
            ),
            forks: settings.forks(),
            set: settings.set_at(next_block),
            waiting: settings.record().changes.iter().filter(is_scheduled).cloned().collect(),
            members: members.iter().map(|member| release(member, &forks)).collect(),
            missing_contracts: missing_contracts(&self.chain.store).unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot check whether the system contracts are installed");
                Vec::new()
            }),
        }
    }

    /// Queries all members for the features of their releases.
    async fn probe_members(&self) -> Vec<ProbedMember> {
        let status = self.peers.raft.status().borrow().clone();
        let probe = async |id: NodeId| {
            if id == status.id {
                return (id, Ok(Capabilities::own().clone()));
            }
            let response = self.monitor.probe(id, Probe::default()).await;
            (id, response.map(|(_, details)| details.capabilities))
        };
        futures::future::join_all(status.members.iter().map(|member| probe(member.id))).await
    }
}

#[async_trait]
impl AllowlistBackend for SettingsService {
    async fn change_senders(&self, change: AllowlistChange) -> Result<(), AllowlistChangeError> {
        let change = SettingsChange { senders: Some(change), ..SettingsChange::default() };
        match self.change(&change).await {
            Reply::Done(_) => Ok(()),
            Reply::Allowlist { error, .. } => Err(AllowlistChangeError::Invalid(error)),
            Reply::Refused(reason) => Err(AllowlistChangeError::Refused(reason)),
            Reply::NotLeader => Err(AllowlistChangeError::NoLeader),
        }
    }
}

/// Explains to an operator why a change of the allowlist `list` was refused.
pub(crate) fn allowlist_refusal(list: &str, error: AllowlistError) -> String {
    match error {
        AllowlistError::NotEnabled => format!(
            "{error}: there is no list of {list}, so every account is allowed; create one with `--{list} ADDRESSES` or `--{list}-file FILE`"
        ),
        AllowlistError::Duplicate(account)
        | AllowlistError::Existing(account)
        | AllowlistError::Absent(account) => format!("{error}: {account} ({list})"),
        AllowlistError::Empty | AllowlistError::TooLong { .. } => format!("{error} ({list})"),
    }
}

/// A member's id, and the features of its release or the reason why they are unknown.
type ProbedMember = (NodeId, Result<Capabilities, ProbeError>);

/// Reports whether a member's release is supported, and which scheduled hardforks it lacks.
fn release(member: &ProbedMember, forks: &[String]) -> MemberRelease {
    let (id, reported) = member;
    let release = match reported {
        Ok(_) => Release::Current,
        Err(ProbeError::Unsupported) => Release::Older,
        Err(ProbeError::Silent) => Release::Unknown,
    };
    let is_missing = |key: &&String| reported.as_ref().is_ok_and(|reported| !reported.has(key));
    let missing_forks = forks.iter().filter(is_missing).cloned().collect();
    MemberRelease { id: node_number(*id), release, missing_forks }
}

/// The reason why a settings entry was not written to the log.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WriteError {
    #[error(
        "this chain has transactions with a gas price of 0, which London's base fee would refuse: add \
         `--free-gas` to keep gas free, or `--free-gas=false` to introduce the base fee"
    )]
    FreeGasUndecided,
    #[error("the chain or its settings have changed meanwhile")]
    Superseded,
    #[error("the leader has changed, and the outcome is unknown")]
    OutcomeUnknown,
    #[error(
        "node {number} does not answer, and may run a release without {missing}: start or remove it first"
    )]
    Unresponsive { number: u64, missing: String },
    #[error("{}", old_release_reason(*.number, .missing))]
    OldRelease { number: u64, missing: String },
    #[error("{}", unsupported::refusal(*.0))]
    UnsupportedRelease(NodeId),
    #[error("they need a newer release of this program")]
    UnknownSettings(#[source] serde_json::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// Returns the refusal of an entry that a member's release cannot apply.
fn old_release_reason(number: u64, missing: &str) -> String {
    format!("node {number} runs a release without {missing}: install a newer one there first")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_wire_format_is_stable() {
        let forks = [("amsterdamTime".to_owned(), Some(1_800_000_000))].into();
        let change = SettingsChange { gas_limit: Some(60_000_000), forks, ..Default::default() };
        wire::golden(Kind::Settings, "set_request", &change.encode());
        wire::golden(Kind::Settings, "set_response", &wire::to_json(&Reply::NotLeader));
    }
}
