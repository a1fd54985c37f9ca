//! Simulates a cluster that follows an upstream which reorganises, lags and lies, and then takes it
//! over.
//!
//! Members apply one log through the `replica` crate at their own speed, and crash between the
//! steps of an entry. A plain list of entries replaces Raft, and gives weaker guarantees: a deposed
//! leader's entry may be appended at any later time, even after the take-over.

mod leader;
mod reset;
mod upstream;

pub use reset::run_upstream_reset;

use crate::{
    chain::{Chain, ChainConfig, Failure},
    rng::Rng,
    store::Disk,
    workload::{self, Workload},
};
use alloy_primitives::{B256, Bytes};
use blockraft_primitives::{
    ForeignBlock, LogEntry, LogPosition, SettingsContent, SettingsEntry, SourceChange, Tick,
};
use blockraft_replica::{ChainEvent, ChainView as _, ClockReading, LocalChain, Origin};
use leader::Leader;
use std::{collections::BTreeMap, sync::Arc};
use upstream::Upstream;

const MEMBER_COUNT: usize = 3;
/// The simulated time of one step, in milliseconds.
const STEP_MS: u64 = 250;
/// The number of simulation steps in which faults are injected.
const FAULT_STEP_COUNT: u64 = 150;
/// The number of steps within which the cluster must reach the upstream's head after the faults.
const SETTLE_STEP_COUNT: u64 = 100;

/// Event counts of one run of a cluster that follows an upstream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FollowSummary {
    /// The height of the last block that was imported from the upstream.
    pub blocks: u64,
    /// Reorganisations that members have applied.
    pub reorganisations: u64,
    /// Invalid blocks that leaders have found.
    pub refused: u64,
    /// Entries of deposed leaders that were appended late.
    pub late_entries: u64,
}

/// Simulates, from one seed, a cluster that follows an upstream and then takes it over. The error
/// describes the first violated invariant.
pub fn run_following(seed: u64) -> Result<FollowSummary, String> {
    let run = || -> Result<_, Failure> {
        let mut cluster = Cluster::new(seed)?;
        cluster.follow()?;
        cluster.take_over()?;
        Ok(cluster.summary)
    };
    run().map_err(|error| error.to_string())
}

struct Cluster {
    rng: Rng,
    now: Tick,
    upstream: Upstream,
    members: Vec<Chain>,
    log: Vec<Bytes>,
    /// The head hash after each log index, as recorded by the first member that applied the entry.
    heads: BTreeMap<u64, B256>,
    /// The leading member, once there is one.
    leader: Option<(usize, Leader)>,
    term: u64,
    /// Entries of deposed leaders that are not in the log yet, and may be appended later.
    late: Vec<LogEntry>,
    summary: FollowSummary,
}

impl Cluster {
    fn new(seed: u64) -> Result<Self, Failure> {
        let mut rng = Rng::new(seed);
        let workload = Workload::new(2);
        let genesis = Arc::new(workload::genesis(&workload.addresses(), STEP_MS, false, false));
        let config = ChainConfig { genesis: genesis.clone(), pool_capacity: 1000, mutant: None };
        let open = |_| Chain::open(config.clone(), Disk::new(&genesis));
        let follow =
            SettingsEntry { after: 0, content: SettingsContent::Source(SourceChange::Follow) };
        Ok(Self {
            members: (0..MEMBER_COUNT).map(open).collect::<Result<_, _>>()?,
            upstream: Upstream::new(genesis.clone(), workload, 1 + rng.index(3)),
            rng,
            now: Tick::default(),
            log: vec![LogEntry::Settings(follow.into()).encode()],
            heads: BTreeMap::new(),
            leader: None,
            term: 0,
            late: Vec::new(),
            summary: FollowSummary::default(),
        })
    }

    /// Follows the upstream, first with faults and then without, until the cluster has the
    /// upstream's head.
    fn follow(&mut self) -> Result<(), Failure> {
        for _ in 0..FAULT_STEP_COUNT {
            self.disturb_upstream()?;
            self.disturb_cluster()?;
            self.step()?;
        }
        // A shorter branch replaces a longer one only at the URL in use, so the upstream grows
        // beyond all its earlier heads.
        (0..16).try_for_each(|_| self.upstream.grow(&mut self.rng))?;
        for url in 0..self.upstream.urls.len() {
            self.upstream.urls[url].is_down = false;
            self.upstream.refresh(url, false, &mut self.rng);
        }
        (0..SETTLE_STEP_COUNT).try_for_each(|_| self.step())?;
        (0..MEMBER_COUNT).try_for_each(|member| self.catch_up(member))?;
        let local = &self.members[0].ledger;
        let upstream = &self.upstream.ledger;
        if local.head() != upstream.head() {
            let local = local.head().number;
            let upstream = upstream.head().number;
            return Err(
                format!("the cluster stays at block {local}, the upstream has {upstream}").into()
            );
        }
        self.summary.blocks = local.head().number;
        Ok(())
    }

    /// Takes the chain over while a deposed leader's entry with the upstream's next block is still
    /// in flight.
    fn take_over(&mut self) -> Result<(), Failure> {
        let last = LocalChain::head(&self.members[0]);
        self.upstream.grow(&mut self.rng)?;
        self.upstream.refresh(0, false, &mut self.rng);
        let mut deposed =
            Leader::new(&self.members[0], self.clock(), self.term, self.upstream.urls.len());
        let mut follow =
            |_| deposed.follow(&self.members[0], &self.upstream, self.now, &mut self.rng);
        let upstream_entries: Vec<LogEntry> = (0..20).filter_map(&mut follow).collect();
        // The first entry names another block of the same height.
        for hash in [B256::ZERO, last.hash] {
            let change = SourceChange::TakeOver(ForeignBlock { number: last.number, hash });
            let after = self.members[0].settings().record().index;
            let entry = SettingsEntry { after, content: SettingsContent::Source(change) };
            self.log.push(LogEntry::Settings(entry.into()).encode());
            self.catch_up(0)?;
            if self.members[0].settings().is_following() != hash.is_zero() {
                return Err(format!("a take-over at {hash} has the wrong effect").into());
            }
        }
        self.log.extend(upstream_entries.iter().chain(&self.late).map(LogEntry::encode));
        (0..10).try_for_each(|_| self.step())?;
        for member in 0..MEMBER_COUNT {
            self.catch_up(member)?;
            let next = self.members[member].header(last.number + 1)?;
            if !next.is_some_and(|next| next.parent_hash == last.hash && Origin::is_marked(&next)) {
                return Err("no own block follows the last foreign one".into());
            }
        }
        Ok(())
    }

    fn disturb_upstream(&mut self) -> Result<(), Failure> {
        let Self { upstream, rng, .. } = self;
        if rng.chance(400) {
            upstream.grow(rng)?;
        } else if rng.chance(100) {
            upstream.reorganise(rng)?;
        }
        for url in 0..upstream.urls.len() {
            // Each further URL lags more.
            if rng.chance(700 >> (2 * url)) {
                let lies = rng.chance(100);
                upstream.refresh(url, lies, rng);
            }
            let is_down = &mut upstream.urls[url].is_down;
            *is_down ^= rng.chance(if *is_down { 200 } else { 30 });
        }
        Ok(())
    }

    fn disturb_cluster(&mut self) -> Result<(), Failure> {
        let member = self.rng.index(MEMBER_COUNT);
        let chain = &mut self.members[member];
        chain.persist(self.rng.index(chain.backlog_len() + 1));
        if self.rng.chance(60) {
            *chain = Chain::open(chain.config.clone(), chain.disk.clone())?;
            self.leader.take_if(|(leader, _)| *leader == member);
        }
        // The leader is deposed while its entry is in flight.
        if self.rng.chance(50)
            && let Some((member, mut leader)) = self.leader.take()
        {
            self.catch_up(member)?;
            let chain = &self.members[member];
            self.late.extend(leader.follow(chain, &self.upstream, self.now, &mut self.rng));
        }
        if !self.late.is_empty() && self.rng.chance(300) {
            let entry = self.late.swap_remove(self.rng.index(self.late.len()));
            self.log.push(entry.encode());
            self.summary.late_entries += 1;
        }
        Ok(())
    }

    fn clock(&self) -> ClockReading {
        ClockReading { tick: self.now, unix_ms: 2_000_000_000_000 + self.now.0 }
    }

    fn step(&mut self) -> Result<(), Failure> {
        self.now = self.now.after(STEP_MS);
        let random_member = self.rng.index(MEMBER_COUNT);
        let now = self.clock();
        self.catch_up(random_member)?;
        let (member, mut leader) = self.leader.take().unwrap_or_else(|| {
            self.term += 1;
            (
                random_member,
                Leader::new(&self.members[random_member], now, self.term, self.upstream.urls.len()),
            )
        });
        self.catch_up(member)?;
        let chain = &self.members[member];
        let mut entries = leader.produce(chain, now)?;
        if chain.settings().is_following() {
            entries.extend(leader.follow(chain, &self.upstream, self.now, &mut self.rng));
        }
        self.log.extend(entries.iter().map(LogEntry::encode));
        self.summary.refused += std::mem::take(&mut leader.refused);
        self.leader = Some((member, leader));
        Ok(())
    }

    /// Applies the rest of the log on a member, and checks the invariants after each entry.
    fn catch_up(&mut self, member: usize) -> Result<(), Failure> {
        let chain = &mut self.members[member];
        for index in chain.index() + 1..=self.log.len() as u64 {
            let blocks_before = chain.ledger.blocks.clone();
            let finalized = chain.finalized();
            let final_hash = chain.hash_at(finalized);
            let position = LogPosition { term: 1, leader: 1, index };
            let (_, events) = chain.apply(position, &self.log[index as usize - 1])?;
            for event in events {
                match event {
                    ChainEvent::BlocksRemoved(_) => self.summary.reorganisations += 1,
                    ChainEvent::BlockAdded(block)
                        if chain.settings().is_following()
                            && !self.upstream.valid.contains(&block.hash()) =>
                    {
                        return Err(format!("entry {index} shows an invalid block").into());
                    }
                    _ => {}
                }
            }
            let head = LocalChain::head(chain);
            if *self.heads.entry(index).or_insert(head.hash) != head.hash {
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
