//! The task that polls the other members, records their responses in the [`PeerTable`], and
//! publishes the resulting faults and peer exclusions.
//!
//! All members are probed once a second; that is a *round*. The leader is also probed in between,
//! because readiness needs it.

use super::{
    founding_record::FoundingRecord,
    peer_table::PeerTable,
    probe::{HealthProbe, HealthProbeDetails, MemberHealthResponse, PeerClockAndLeaderFitness},
    sync_state::{LEADER_RESPONSE_TTL, LeaderProgressResponse, MemberSyncProgress},
};
use blockraft_api::{ChainFollowStatus, WriteStopCause};
use blockraft_membership::{ChainDivergenceDetector, PeerClockSample};
use blockraft_pipeline::{
    chain::ReplicatedChain,
    clock::BlockTimestampClock,
    observe::{ActiveReadinessFaults, ReadinessFault},
    peers::{PeerClient, PeerRequestError},
};
use blockraft_primitives::{ClusterAge, MemberChainKind, NodeId, node_number_from_raft_id};
use blockraft_raft::{LeadershipTransferError, RaftStatus};
use futures::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{Instant, MissedTickBehavior, sleep, sleep_until, timeout},
};

/// Interval between rounds of health probes, in each of which all members are probed.
const PROBE_ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between probes of the leader.
const LEADER_PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between probes of the leader while this member is not in sync.
const SYNCING_LEADER_PROBE_INTERVAL: Duration = Duration::from_millis(50);

/// Probes the other members periodically, and owns the `PeerTable` of their responses. The
/// other tasks of this crate reach the chain, Raft and the faults through it.
#[derive(Debug)]
pub struct PeerMonitor {
    pub(crate) chain: Arc<ReplicatedChain>,
    /// The kind of chain that this member runs.
    pub kind: MemberChainKind,
    /// The restore or recovery that has founded this member's cluster.
    pub founding: FoundingRecord,
    /// The fingerprint of this member's data directory.
    pub(crate) directory: Option<u64>,
    pub(crate) peers: PeerClient,
    /// Raft's status. When both are held, the peer table is locked before this is borrowed.
    pub(crate) raft: watch::Receiver<RaftStatus>,
    pub(crate) faults: ActiveReadinessFaults,
    /// The clock for block timestamps and forecasts. While another member leads, it has that
    /// member's time.
    pub clock: BlockTimestampClock,
    table: Mutex<PeerTable>,
    /// The start time of the last completed round of probes.
    pub(crate) last_round_started_at: watch::Sender<Instant>,
    /// Notified after every poll of the leader, also while there is none.
    pub(crate) leader_polls: watch::Sender<()>,
    /// The leader of the majority, if the last round found that a majority holds another chain than
    /// this member. It is sent after every round.
    pub(crate) outvoted_by: watch::Sender<Option<NodeId>>,
}

impl PeerMonitor {
    /// Creates the monitor, which begins to probe with [`Self::run`].
    pub fn new(
        chain: Arc<ReplicatedChain>,
        kind: MemberChainKind,
        founding: FoundingRecord,
        directory: Option<u64>,
        peers: PeerClient,
        faults: ActiveReadinessFaults,
    ) -> Self {
        let raft = peers.raft.status();
        let last_round_started_at = watch::Sender::new(Instant::now());
        let monitor = Self {
            chain,
            kind,
            founding,
            directory,
            peers,
            raft,
            faults,
            clock: BlockTimestampClock::start(),
            table: Mutex::default(),
            last_round_started_at,
            leader_polls: watch::Sender::default(),
            outvoted_by: watch::Sender::default(),
        };
        monitor.update_table(|_| {});
        monitor
    }

    /// Polls the other members until it is dropped.
    pub async fn run(self: Arc<Self>) {
        tokio::join!(
            self.poll_rounds(),
            self.track_leader(),
            self.probe_new_members(),
            self.track_age()
        );
    }

    /// Returns the status of following an upstream chain, if the leader has reported one.
    pub fn follow_status(&self) -> Option<ChainFollowStatus> {
        self.lock_table().follow_status.clone()
    }

    /// Records the status of following an upstream chain. Called on the leader.
    pub fn set_follow_status(&self, status: ChainFollowStatus) {
        self.lock_table().follow_status = Some(status);
    }

    /// Transfers leadership to a voter that is fit to lead, or else to any. Returns the new leader.
    pub async fn transfer_leadership(&self) -> Result<NodeId, LeadershipTransferError> {
        let others = other_member_ids(&self.raft.borrow());
        let fit: BTreeSet<NodeId> =
            others.into_iter().filter(|id| self.lock_table().is_fit_to_lead(*id)).collect();
        self.peers.raft.transfer_leadership_preferring(None, |id| fit.contains(&id)).await
    }

    /// Returns the ages of this member's cluster.
    pub fn cluster_age(&self) -> ClusterAge {
        let led_for = self.lock_table().led_for(Instant::now());
        ClusterAge {
            since_restore_ms: self.founding.since_restore_ms(),
            led_for_ms: led_for.as_millis() as u64,
        }
    }

    /// Returns the fingerprints of the data directories that peers have reported.
    pub fn peer_directories(&self) -> BTreeMap<NodeId, u64> {
        let table = self.lock_table();
        table.rows.iter().filter_map(|(id, row)| Some((*id, row.directory?))).collect()
    }

    /// Returns the addresses that the cluster has had before it was moved or copied, for as long as
    /// a stored membership has them.
    pub fn former_addresses(&self) -> BTreeSet<String> {
        self.peers.transport.dial_policy().former
    }

    /// Locks the peer table.
    pub(crate) fn lock_table(&self) -> MutexGuard<'_, PeerTable> {
        self.table.lock()
    }

    /// Probes a peer, and records the features of its release.
    pub(crate) async fn probe(
        &self,
        peer: NodeId,
        probe: HealthProbe,
    ) -> Result<(PeerClockAndLeaderFitness, HealthProbeDetails), PeerRequestError> {
        let sent_at = Instant::now();
        let MemberHealthResponse { condition, details } = self.peers.request(peer, &probe).await?;
        self.update_table(|table| {
            let row = table.row_mut(peer);
            row.release = Some(details.capabilities.clone());
            row.has_upstream = details.has_upstream;
            row.impediments = details.impediments;
            row.directory = details.directory;
            row.probed_at = row.probed_at.max(Some(sent_at));
            row.reached_at = row.reached_at.max(Some(sent_at));
        });
        Ok((condition, details))
    }

    /// Probes a member, compares its chain with this member's, and records its clock and fitness. A
    /// new leader waits for a majority's clocks, and therefore also for the comparison with their
    /// chains.
    pub(crate) async fn poll_peer(&self, peer: NodeId) {
        let requested_at = Instant::now();
        let query = self.start_chain_query();
        let Ok((condition, details)) =
            self.probe(peer, HealthProbe::for_chain_point(&query.local_head_at_index)).await
        else {
            return self.update_table(|table| {
                table.comparison.remove_peer(peer);
                table.clocks.remove_peer(peer);
            });
        };
        let PeerClockAndLeaderFitness { unix_ms, is_fit: is_fit_to_lead, .. } = condition;
        let sample = PeerClockSample {
            unix_ms,
            is_fit_to_lead,
            sent_at: requested_at,
            received_at: Instant::now(),
        };
        self.update_table(|table| {
            let confirmed_at = details.leads.then_some(requested_at);
            self.compare_peer_chain(table, peer, query, details.chain_report(), confirmed_at);
            table.clocks.record(peer, sample);
        });
        if let Some(founding) = details.founding {
            self.founding.adopt(founding).await;
        }
    }

    async fn poll_rounds(&self) {
        let mut ticker = tokio::time::interval(PROBE_ROUND_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticker.tick().await;
            let started_at = Instant::now();
            let members = other_member_ids(&self.raft.borrow());
            join_all(members.into_iter().map(|member| self.poll_peer(member))).await;
            let inquiry = self.update_table(|table| {
                let raft = self.raft.borrow().clone();
                table.prune(&raft, Instant::now());
                table.comparison.end_probe_round(
                    &raft.membership_view(),
                    &raft.conflicting_voters,
                    self.local_chain_point(),
                )
            });
            self.last_round_started_at.send_replace(started_at);
            let verdict = match inquiry {
                Some(inquiry) => self.run_inquiry(inquiry).await,
                None => None,
            };
            self.outvoted_by.send_replace(verdict);
        }
    }

    /// Keeps [`Self::cluster_age`] current. A round of probes may wait for a silent member, so this
    /// has a timer of its own.
    async fn track_age(&self) {
        let mut raft = self.raft.clone();
        let has_leader = |raft: &RaftStatus| raft.leader.is_some() && !raft.is_isolated;
        loop {
            self.founding.correct_future_time().await;
            let found = async { raft.wait_for(has_leader).await.is_ok() };
            if timeout(PROBE_ROUND_INTERVAL, found).await == Ok(true) {
                self.lock_table().record_leader(Instant::now());
                sleep(PROBE_ROUND_INTERVAL).await;
            } else if raft.has_changed().is_err() {
                return;
            }
        }
    }

    /// Checks the release of each new member without waiting for the next round.
    async fn probe_new_members(&self) {
        let mut raft = self.raft.clone();
        let mut known = other_member_ids(&raft.borrow());
        while raft.wait_for(|status| other_member_ids(status) != known).await.is_ok() {
            let before = std::mem::replace(&mut known, other_member_ids(&raft.borrow()));
            let added = known.iter().filter(|member| !before.contains(member));
            let probes: Vec<_> = added.map(|id| self.probe(*id, HealthProbe::default())).collect();
            join_all(probes).await;
        }
    }

    /// Polls whichever member leads. A new leader is polled at once, because this member is not
    /// ready before its response.
    async fn track_leader(&self) {
        let mut raft = self.raft.clone();
        loop {
            let leader = raft.borrow().leader;
            self.lock_table()
                .sync
                .set_leader(leader, MemberSyncProgress::from_store(self.chain.store()));
            let replaced = async { raft.wait_for(|now| now.leader != leader).await.is_ok() };
            tokio::select! {
                () = self.poll_leader_forever(leader) => {}
                is_running = replaced => if !is_running { return },
            }
        }
    }

    async fn poll_leader_forever(&self, leader: Option<NodeId>) {
        loop {
            let requested_at = Instant::now();
            if let Some(leader) = leader {
                self.poll_leader(leader, requested_at).await;
            }
            self.leader_polls.send_replace(());
            let is_in_sync = self.lock_table().sync.is_in_sync(Instant::now());
            let interval =
                if is_in_sync { LEADER_PROBE_INTERVAL } else { SYNCING_LEADER_PROBE_INTERVAL };
            sleep_until(requested_at + interval).await;
        }
    }

    /// Records the leader's position, provided that a majority confirms its leadership.
    async fn poll_leader(&self, leader: NodeId, requested_at: Instant) -> Option<()> {
        if leader == self.peers.local_id() {
            let stored = self.chain.current_chain_point();
            let committed =
                timeout(LEADER_RESPONSE_TTL, self.peers.raft.read_barrier()).await.ok()?.ok()?;
            let last_index = self.raft.borrow().last_log_index.unwrap_or(0).max(committed);
            self.chain.head_journal.lock().record_if_at_log_end(stored, last_index);
            let position = MemberSyncProgress::from_store(self.chain.store());
            self.lock_table().sync.record_response(
                LeaderProgressResponse { leader, requested_at, position },
                position,
            );
            return Some(());
        }
        let query = self.start_chain_query();
        let probe = HealthProbe {
            is_for_readiness: true,
            ..HealthProbe::for_chain_point(&query.local_head_at_index)
        };
        let (condition, details) = self.probe(leader, probe).await.ok()?;
        // This precedes the comparison, which can make this member ready.
        self.adopt_leader_clock(condition, &details, requested_at);
        details.leads.then(|| {
            self.update_table(|table| {
                self.compare_peer_chain(
                    table,
                    leader,
                    query,
                    details.chain_report(),
                    Some(requested_at),
                );
                table.follow_status = details.follow;
            })
        })
    }

    /// Sets this member's clock for forecasts by the leader's response to a probe.
    fn adopt_leader_clock(
        &self,
        condition: PeerClockAndLeaderFitness,
        details: &HealthProbeDetails,
        sent_at: Instant,
    ) {
        if details.impediments.leading == Some(WriteStopCause::ClockSkew) || !details.leads {
            return;
        }

        let sample = PeerClockSample {
            unix_ms: details.block_clock_ms,
            is_fit_to_lead: condition.is_fit,
            sent_at,
            received_at: Instant::now(),
        };
        let reading = self.clock.read_wall_clock();
        let offset_ms = sample.proven_offset_ms(self.clock.unix_ms(reading));
        self.clock.adopt_reading(reading.shifted_by(offset_ms));
    }

    /// Modifies the peer table, and publishes the resulting set of excluded peers and faults before
    /// the lock is released.
    pub(crate) fn update_table<T>(&self, change: impl FnOnce(&mut PeerTable) -> T) -> T {
        let mut table = self.lock_table();
        let result = change(&mut table);
        self.publish_exclusions(&mut table);
        self.peers.raft.set_peer_state_comparisons(table.comparison.peer_state_comparisons());
        let faults = chain_comparison_faults(&table.comparison, &self.raft.borrow());
        for (fault, message) in faults {
            if self.faults.set(fault, message.clone())
                && fault == ReadinessFault::LeaderChainDiffers
            {
                tracing::error!("TWO CHAINS: {}", message.unwrap_or_default());
            }
        }
        result
    }

    /// Excludes the members whose release lacks the cluster's version.
    fn publish_exclusions(&self, table: &mut PeerTable) {
        table.set_cluster_version(self.chain.store().settings().cluster_version());
        let excluded = table.compute_exclusions();
        if excluded == table.excluded {
            return;
        }
        for (_, reason) in excluded.iter().filter(|(id, _)| !table.excluded.contains_key(id)) {
            tracing::error!("{reason}");
        }
        self.peers.transport.set_excluded_members(excluded.keys().copied().collect());
        table.excluded = excluded;
    }
}

/// Returns the ids of the other members.
fn other_member_ids(raft: &RaftStatus) -> Vec<NodeId> {
    raft.members.iter().map(|member| member.id).filter(|id| *id != raft.id).collect()
}

/// Returns the faults that depend on the comparison of chains, each with its message if it is
/// active.
fn chain_comparison_faults(
    comparison: &ChainDivergenceDetector,
    raft: &RaftStatus,
) -> [(ReadinessFault, Option<String>); 3] {
    let quarantine = "this node's Raft log conflicts with a leader's, so it neither acknowledges \
                      entries nor votes until a majority confirms one of the logs: start the \
                      members that are down";
    let differs = |found: Option<(NodeId, u64)>, consequence: &str| {
        let (node, number) = found.map(|(id, number)| (node_number_from_raft_id(id), number))?;
        Some(format!(
            "this node's chain differs from node {node}'s at or before block {number}, and {consequence}"
        ))
    };
    let unconfirmed =
        "no majority has confirmed this node's chain: start the members that are down";
    [
        (ReadinessFault::Quarantined, raft.is_quarantined.then(|| quarantine.to_owned())),
        (
            ReadinessFault::ContestedChain,
            differs(
                comparison.diverged_voter_without_majority(&raft.membership_view()),
                unconfirmed,
            ),
        ),
        (
            ReadinessFault::LeaderChainDiffers,
            differs(comparison.diverged_leader(&raft.membership_view()), "that node is the leader"),
        ),
    ]
}
