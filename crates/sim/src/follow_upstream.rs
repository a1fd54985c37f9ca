//! Simulates a cluster that follows an upstream which reorganises, lags and lies, and then takes it
//! over.
//!
//! Members apply one log through the `replica` crate at their own speed, and crash between the
//! steps of an entry. A plain list of entries replaces Raft, and gives weaker guarantees: a deposed
//! leader's entry may be appended at any later time, even after the take-over.

mod leader;
mod upstream;
mod upstream_reset;

pub use upstream_reset::run_upstream_reset_simulation;

use crate::{
    rng::SeededRng,
    simulated_chain::{FatalNodeError, SimulatedChain, SimulatedChainConfig},
    simulated_storage::SimulatedDisk,
    workload::{self, TransactionGenerator},
};
use alloy_primitives::{B256, Bytes};
use blockraft_primitives::{
    BlockSourceChange, LastFollowedBlock, LogEntry, MonotonicMillis, RaftLogPosition,
    SettingsEntryContent, SettingsLogEntry,
};
use blockraft_replica::{
    BlockProposer, ChainEvent, ChainView as _, ClockReading, FollowerChainView,
};
use leader::FollowingClusterLeader;
use std::{collections::BTreeMap, sync::Arc};
use upstream::SimulatedUpstreamChain;

const MEMBER_COUNT: usize = 3;
/// The simulated duration of one step of the chain-following simulator, in milliseconds.
const STEP_DURATION_MS: u64 = 250;
/// The number of simulation steps in which faults are injected.
const FAULT_STEP_COUNT: u64 = 150;
/// The number of steps within which the cluster must reach the upstream's head after the faults.
const SETTLE_STEP_COUNT: u64 = 100;

/// Event counts of one simulation of a cluster that follows an upstream chain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChainFollowSimulationStats {
    /// The height of the last block that was imported from the upstream.
    pub followed_block_count: u64,
    /// Number of reorgs that members have applied.
    pub reorg_count: u64,
    /// Number of invalid upstream blocks that leaders have found.
    pub invalid_block_count: u64,
    /// Number of deposed leaders' log entries that were appended late.
    pub deposed_leader_entry_count: u64,
}

/// Simulates, from one seed, a cluster that follows an upstream chain and then continues it with
/// its own blocks. The error describes the first violated invariant.
pub fn run_chain_follow_simulation(seed: u64) -> Result<ChainFollowSimulationStats, String> {
    let run = || -> Result<_, FatalNodeError> {
        let mut cluster = FollowingClusterSimulation::new(seed)?;
        cluster.follow_upstream()?;
        cluster.take_over()?;
        Ok(cluster.summary)
    };
    run().map_err(|error| error.to_string())
}

struct FollowingClusterSimulation {
    rng: SeededRng,
    now: MonotonicMillis,
    upstream: SimulatedUpstreamChain,
    members: Vec<SimulatedChain>,
    log: Vec<Bytes>,
    /// The head hash after each log index, as recorded by the first member that applied the entry.
    head_by_log_index: BTreeMap<u64, B256>,
    /// The leading member, once there is one.
    leader: Option<(usize, FollowingClusterLeader)>,
    term: u64,
    /// Entries of deposed leaders that are not in the log yet, and may be appended later.
    late_entries: Vec<LogEntry>,
    summary: ChainFollowSimulationStats,
}

impl FollowingClusterSimulation {
    fn new(seed: u64) -> Result<Self, FatalNodeError> {
        let mut rng = SeededRng::new(seed);
        let workload = TransactionGenerator::new(2);
        let genesis = Arc::new(workload::simulation_genesis(
            &workload.sender_addresses(),
            STEP_DURATION_MS,
            false,
            false,
        ));
        let config =
            SimulatedChainConfig { genesis: genesis.clone(), pool_capacity: 1000, mutant: None };
        let open = |_| SimulatedChain::open(config.clone(), SimulatedDisk::new(&genesis));
        let follow = SettingsLogEntry {
            after: 0,
            content: SettingsEntryContent::Source(BlockSourceChange::Follow),
        };
        Ok(Self {
            members: (0..MEMBER_COUNT).map(open).collect::<Result<_, _>>()?,
            upstream: SimulatedUpstreamChain::new(genesis.clone(), workload, 1 + rng.next_index(3)),
            rng,
            now: MonotonicMillis::default(),
            log: vec![LogEntry::Settings(follow.into()).encode()],
            head_by_log_index: BTreeMap::new(),
            leader: None,
            term: 0,
            late_entries: Vec::new(),
            summary: ChainFollowSimulationStats::default(),
        })
    }

    /// Follows the upstream, first with faults and then without, until the cluster has the
    /// upstream's head.
    fn follow_upstream(&mut self) -> Result<(), FatalNodeError> {
        for _ in 0..FAULT_STEP_COUNT {
            self.inject_upstream_faults()?;
            self.inject_cluster_faults()?;
            self.step()?;
        }
        // A shorter branch replaces a longer one only at the URL in use, so the upstream grows
        // beyond all its earlier heads.
        (0..16).try_for_each(|_| self.upstream.mine_block(&mut self.rng))?;
        for url in 0..self.upstream.urls.len() {
            self.upstream.urls[url].is_down = false;
            self.upstream.refresh_url(url, false, &mut self.rng);
        }
        (0..SETTLE_STEP_COUNT).try_for_each(|_| self.step())?;
        (0..MEMBER_COUNT).try_for_each(|member| self.apply_remaining_log(member))?;
        let local = &self.members[0].ledger;
        let upstream = &self.upstream.ledger;
        if local.head() != upstream.head() {
            let local = local.head().number;
            let upstream = upstream.head().number;
            return Err(
                format!("the cluster stays at block {local}, the upstream has {upstream}").into()
            );
        }
        self.summary.followed_block_count = local.head().number;
        Ok(())
    }

    /// Switches the cluster from following the upstream to building its own blocks, while a deposed
    /// leader's entry with the upstream's next block is still in flight.
    fn take_over(&mut self) -> Result<(), FatalNodeError> {
        let last = FollowerChainView::head(&self.members[0]);
        self.upstream.mine_block(&mut self.rng)?;
        self.upstream.refresh_url(0, false, &mut self.rng);
        let mut deposed = FollowingClusterLeader::new(
            &self.members[0],
            self.clock_reading(),
            self.term,
            self.upstream.urls.len(),
        );
        let mut follow =
            |_| deposed.step_follower(&self.members[0], &self.upstream, self.now, &mut self.rng);
        let upstream_entries: Vec<LogEntry> = (0..20).filter_map(&mut follow).collect();
        // The first entry names another block of the same height.
        for hash in [B256::ZERO, last.hash] {
            let change =
                BlockSourceChange::TakeOver(LastFollowedBlock { number: last.number, hash });
            let after = self.members[0].settings().stored_form().index;
            let entry = SettingsLogEntry { after, content: SettingsEntryContent::Source(change) };
            self.log.push(LogEntry::Settings(entry.into()).encode());
            self.apply_remaining_log(0)?;
            if self.members[0].settings().logged_kind().is_following() != hash.is_zero() {
                return Err(format!("a take-over at {hash} has the wrong effect").into());
            }
        }
        self.log.extend(upstream_entries.iter().chain(&self.late_entries).map(LogEntry::encode));
        (0..10).try_for_each(|_| self.step())?;
        for member in 0..MEMBER_COUNT {
            self.apply_remaining_log(member)?;
            let next = self.members[member].header(last.number + 1)?;
            if !next.is_some_and(|next| {
                next.parent_hash == last.hash && BlockProposer::is_cluster_block(&next)
            }) {
                return Err("no own block follows the last foreign one".into());
            }
        }
        Ok(())
    }

    fn inject_upstream_faults(&mut self) -> Result<(), FatalNodeError> {
        let Self { upstream, rng, .. } = self;
        if rng.chance_permille(400) {
            upstream.mine_block(rng)?;
        } else if rng.chance_permille(100) {
            upstream.reorganise(rng)?;
        }
        for url in 0..upstream.urls.len() {
            // Each further URL lags more.
            if rng.chance_permille(700 >> (2 * url)) {
                let lies = rng.chance_permille(100);
                upstream.refresh_url(url, lies, rng);
            }
            let is_down = &mut upstream.urls[url].is_down;
            *is_down ^= rng.chance_permille(if *is_down { 200 } else { 30 });
        }
        Ok(())
    }

    fn inject_cluster_faults(&mut self) -> Result<(), FatalNodeError> {
        let member = self.rng.next_index(MEMBER_COUNT);
        let chain = &mut self.members[member];
        chain.persist(self.rng.next_index(chain.pending_write_count() + 1));
        if self.rng.chance_permille(60) {
            *chain = SimulatedChain::open(chain.config.clone(), chain.disk.clone())?;
            self.leader.take_if(|(leader, _)| *leader == member);
        }
        // The leader is deposed while its entry is in flight.
        if self.rng.chance_permille(50)
            && let Some((member, mut leader)) = self.leader.take()
        {
            self.apply_remaining_log(member)?;
            let chain = &self.members[member];
            self.late_entries.extend(leader.step_follower(
                chain,
                &self.upstream,
                self.now,
                &mut self.rng,
            ));
        }
        if !self.late_entries.is_empty() && self.rng.chance_permille(300) {
            let entry = self.late_entries.swap_remove(self.rng.next_index(self.late_entries.len()));
            self.log.push(entry.encode());
            self.summary.deposed_leader_entry_count += 1;
        }
        Ok(())
    }

    fn clock_reading(&self) -> ClockReading {
        ClockReading { monotonic: self.now, unix_ms: 2_000_000_000_000 + self.now.0 }
    }

    fn step(&mut self) -> Result<(), FatalNodeError> {
        self.now = self.now.plus_millis(STEP_DURATION_MS);
        let random_member = self.rng.next_index(MEMBER_COUNT);
        let now = self.clock_reading();
        self.apply_remaining_log(random_member)?;
        let (member, mut leader) = self.leader.take().unwrap_or_else(|| {
            self.term += 1;
            (
                random_member,
                FollowingClusterLeader::new(
                    &self.members[random_member],
                    now,
                    self.term,
                    self.upstream.urls.len(),
                ),
            )
        });
        self.apply_remaining_log(member)?;
        let chain = &self.members[member];
        let mut entries = leader.run_producer(chain, now)?;
        if chain.settings().logged_kind().is_following() {
            entries.extend(leader.step_follower(chain, &self.upstream, self.now, &mut self.rng));
        }
        self.log.extend(entries.iter().map(LogEntry::encode));
        self.summary.invalid_block_count += std::mem::take(&mut leader.invalid_block_count);
        self.leader = Some((member, leader));
        Ok(())
    }

    /// Applies the rest of the log on a member, and checks the invariants after each entry.
    fn apply_remaining_log(&mut self, member: usize) -> Result<(), FatalNodeError> {
        let chain = &mut self.members[member];
        for index in chain.applied_index() + 1..=self.log.len() as u64 {
            let blocks_before = chain.ledger.blocks.clone();
            let finalized = chain.finalized_height();
            let final_hash = chain.hash_at(finalized);
            let position = RaftLogPosition { term: 1, leader: 1, index };
            let (_, events) = chain.apply_entry(position, &self.log[index as usize - 1])?;
            for event in events {
                match event {
                    ChainEvent::BlocksRemoved(_) => self.summary.reorg_count += 1,
                    ChainEvent::BlockAdded(block)
                        if chain.settings().logged_kind().is_following()
                            && !self.upstream.valid_block_hashes.contains(&block.hash()) =>
                    {
                        return Err(format!("entry {index} shows an invalid block").into());
                    }
                    _ => {}
                }
            }
            let head = FollowerChainView::head(chain);
            if *self.head_by_log_index.entry(index).or_insert(head.hash) != head.hash {
                return Err(format!("members differ after entry {index}").into());
            }
            if chain.hash_at(finalized) != final_hash {
                return Err(format!("entry {index} replaces finalized block {finalized}").into());
            }
            if blocks_before.iter().rev().skip(1).any(|block| block.hash() == head.hash) {
                return Err(format!("entry {index} moves the head back to an ancestor").into());
            }
        }
        Ok(())
    }
}
