//! Whether this member is fit to lead: its clock is the cluster's, its disks have room, and its state is the chain's.
//!
//! Members tell each other every second, and once more before a new leader makes its first block: a block's time never
//! goes back. A leader that is not fit hands over to a member that is. Where there is none, nothing is written until there
//! is one again.
//!
//! The same message names the newest version of log entries that a member reads. No member writes a newer one than all read.

use crate::{
    chain::{Chain, persister::Persistence},
    clock::{BlockClock, WallClock},
    peers::{Kind, Malformed, PeerError, PeerRequest, Peers, wire},
};
use blockraft_primitives::{
    ENTRY_VERSION, FIRST_VERSION, NodeId,
    limits::{LEADER_DISK_BYTES_MIN, PEER_ANSWER_WAIT_MS},
    node_number,
};
use blockraft_protocol::{ClockVerdict, is_clock_confirmed, judge_clock};
use blockraft_raft::RaftStatus;
use bytes::Bytes;
use futures::{
    future::join_all,
    stream::{FuturesUnordered, StreamExt},
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::Duration,
};
use tokio::{sync::watch, time::MissedTickBehavior};

/// Time between two looks.
const INTERVAL: Duration = Duration::from_secs(1);

/// What a member says when it is asked, postcard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Condition {
    /// Its wall clock.
    unix_ms: u64,
    is_fit: bool,
    /// The newest version of log entries that it reads.
    entry_version: u8,
}

/// Asks a member for its [`Condition`].
struct Probe;

impl PeerRequest for Probe {
    const KIND: Kind = Kind::Fitness;
    type Response = Condition;

    fn timeout(&self) -> Duration {
        Duration::from_millis(PEER_ANSWER_WAIT_MS)
    }

    fn encode(&self) -> Bytes {
        Bytes::new()
    }

    fn decode_response(bytes: Bytes) -> Result<Condition, Malformed> {
        wire::from_postcard(&bytes)
    }
}

/// What a member's answer says of its clock.
enum PeerClock {
    /// Milliseconds that it is ahead of this member's.
    Ahead(i64),
    /// The member is of the first release, which does not know the question.
    Untold,
}

/// Why a member does not lead.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Impediment {
    /// Its clock is `ahead_ms` milliseconds ahead of the cluster's.
    Clock { ahead_ms: i64 },
    /// Its disk has only `free` bytes left.
    Disk { free: u64 },
    /// What is applied cannot be persisted.
    Full,
    /// What an operator has to mend first.
    Lasting(String),
}

impl fmt::Display for Impediment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Clock { ahead_ms } => {
                let side = if *ahead_ms > 0 { "ahead of" } else { "behind" };
                let seconds = ahead_ms.unsigned_abs() / 1000;
                write!(f, "its clock is {seconds} s {side} the other members'")
            }
            Self::Disk { free } => write!(f, "its disk has {} MiB left: make room", free >> 20),
            Self::Full => f.write_str("its disk is full: make room"),
            Self::Lasting(reason) => f.write_str(reason),
        }
    }
}

/// What this member knows of its own fitness and the others'.
#[derive(Debug)]
pub(crate) struct Fitness {
    chain: Arc<Chain>,
    persistence: Arc<Persistence>,
    raft: watch::Receiver<RaftStatus>,
    peers: Peers,
    clock: BlockClock,
    /// Why this member does not lead any more.
    ruled_out: Mutex<Option<String>>,
    /// Sent again every second for as long as there is one.
    impediment: watch::Sender<Option<Impediment>>,
    /// Other voters that are fit.
    fit: Mutex<BTreeSet<NodeId>>,
    /// The newest version of log entries that each other member reads, as it last said: silence changes nothing.
    entry_versions: Mutex<BTreeMap<NodeId, u8>>,
}

impl Fitness {
    pub(crate) fn new(chain: Arc<Chain>, persistence: Arc<Persistence>, peers: Peers) -> Self {
        Self {
            chain,
            persistence,
            raft: peers.raft.status(),
            peers,
            clock: BlockClock::start(),
            ruled_out: Mutex::default(),
            impediment: watch::Sender::new(None),
            fit: Mutex::default(),
            entry_versions: Mutex::default(),
        }
    }

    /// The clock that blocks are made by.
    pub(crate) fn clock(&self) -> BlockClock {
        self.clock.clone()
    }

    /// This member does not lead any more.
    pub(crate) fn forbid_leading(&self, reason: String) {
        *self.ruled_out.lock() = Some(reason);
    }

    /// Changes when fitness does, and every second while this member is not fit.
    pub(crate) fn changes(&self) -> FitnessChanges {
        FitnessChanges(self.impediment.subscribe())
    }

    /// The fit voter that has most of the log.
    pub(crate) fn successor(&self) -> Option<NodeId> {
        let fit = self.fit.lock();
        let status = self.raft.borrow();
        let others =
            status.members.iter().filter(|member| member.voter && fit.contains(&member.id));
        others.max_by_key(|member| member.matched_index).map(|member| member.id)
    }

    /// Whether a member may be of an earlier release, which would stop at an entry of the newest version.
    pub(crate) fn has_older_members(&self) -> bool {
        // Settings are written only once all members read them.
        let has_settings = self.chain.store.settings().record().genesis.is_some();
        let (versions, status) = (self.entry_versions.lock(), self.raft.borrow());
        let mut others = status.members.iter().filter(|member| member.id != status.id);
        others.any(|member| match versions.get(&member.id) {
            Some(version) => *version < ENTRY_VERSION,
            // Only the first release gave a member its machine's number as its id.
            None => !has_settings && node_number(member.id) == member.id,
        })
    }

    /// Asks all other members every second.
    pub(crate) async fn watch(self: Arc<Self>) {
        let mut seconds = tokio::time::interval(INTERVAL);
        seconds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            seconds.tick().await;
            let clock = self.compare_clocks(false).await;
            self.update(clock);
            self.ask_learners().await;
        }
    }

    /// Learns the versions of the members that do not vote, and forgets those of members that were removed.
    async fn ask_learners(&self) {
        let status = self.raft.borrow().clone();
        self.entry_versions.lock().retain(|id, _| status.members.iter().any(|m| m.id == *id));
        let learners = status.members.iter().filter(|m| !m.voter && m.id != status.id);
        join_all(learners.map(|learner| self.ask(learner.id, self.clock.read()))).await;
    }

    /// Whether this member is fit now: for a new leader, which waits for no more answers than it needs. `None` when too few
    /// voters have told their clocks.
    pub(crate) async fn check_now(&self) -> Option<bool> {
        let clock = self.compare_clocks(true).await;
        (clock != ClockVerdict::Unknown).then(|| self.update(clock))
    }

    fn update(&self, clock: ClockVerdict) -> bool {
        let wrong_clock = match clock {
            ClockVerdict::Right => None,
            ClockVerdict::Wrong { ahead_ms } => Some(Impediment::Clock { ahead_ms }),
            ClockVerdict::Unknown => {
                let known = self.impediment.borrow().clone();
                known.filter(|known| matches!(known, Impediment::Clock { .. }))
            }
        };
        let ruled_out = || self.ruled_out.lock().clone().map(Impediment::Lasting);
        let found = wrong_clock.or_else(ruled_out).or_else(|| self.find_lack_of_room());
        let is_fit = found.is_none();
        metrics::gauge!("blockraft_leader_fit").set(f64::from(u8::from(is_fit)));
        self.impediment.send_if_modified(|known| {
            let is_news = known.is_none() != is_fit;
            match &found {
                Some(impediment) if is_news => {
                    tracing::error!("THIS MEMBER DOES NOT LEAD: {impediment}");
                }
                None if is_news => tracing::info!("this member may lead again"),
                _ => {}
            }
            *known = found;
            is_news || !is_fit
        });
        is_fit
    }

    /// Responds to another member.
    pub(crate) fn respond(&self) -> Bytes {
        let is_fit = self.impediment.borrow().is_none();
        let unix_ms = BlockClock::wall_clock_ms();
        let condition = Condition { unix_ms, is_fit, entry_version: ENTRY_VERSION };
        wire::to_postcard(&condition)
    }

    /// Compares this member's clock with those of all voters that answer soon, or only until a majority confirms it. One that
    /// is right is the time of blocks from then on.
    async fn compare_clocks(&self, until_confirmed: bool) -> ClockVerdict {
        let reading = self.clock.read();
        let (own_id, voters) = {
            let status = self.raft.borrow();
            let voters = status.members.iter().filter(|member| member.voter);
            (status.id, voters.map(|member| member.id).collect::<Vec<_>>())
        };
        let others = voters.iter().filter(|id| **id != own_id);
        let mut answers: FuturesUnordered<_> = others.map(|id| self.ask(*id, reading)).collect();
        let (mut clocks, mut unable) = (Vec::new(), 0);
        while !(until_confirmed && is_clock_confirmed(&clocks, voters.len()))
            && let Some(answer) = answers.next().await
        {
            match answer {
                Some(PeerClock::Ahead(ahead_ms)) => clocks.push(ahead_ms),
                Some(PeerClock::Untold) => unable += 1,
                None => {}
            }
        }
        let farthest = clocks.iter().copied().max_by_key(|ahead_ms| ahead_ms.unsigned_abs());
        if let Some(ahead_ms) = farthest {
            metrics::gauge!("blockraft_clock_difference_seconds").set(ahead_ms as f64 / 1000.0);
        }
        let verdict = judge_clock(&clocks, unable, voters.len());
        if verdict == ClockVerdict::Right {
            self.clock.adopt(reading);
        }
        verdict
    }

    /// Asks a member, notes its fitness and version, and compares its clock with a reading of this member's. `None` if it is
    /// silent.
    async fn ask(&self, peer: NodeId, reading: WallClock) -> Option<PeerClock> {
        let sent_ms = self.clock.unix_ms(reading);
        let response = self.peers.ask(peer, &Probe).await;
        let middle_ms = sent_ms.midpoint(self.clock.unix_ms(reading));
        let (is_fit, version, clock) = match response {
            Ok(Condition { unix_ms, is_fit, entry_version }) => {
                let ahead_ms = unix_ms.cast_signed() - middle_ms.cast_signed();
                (is_fit, entry_version, PeerClock::Ahead(ahead_ms))
            }
            Err(PeerError::Refused(_)) => (true, FIRST_VERSION, PeerClock::Untold),
            Err(_) => {
                self.fit.lock().remove(&peer);
                return None;
            }
        };
        self.entry_versions.lock().insert(peer, version);
        match is_fit {
            true => self.fit.lock().insert(peer),
            false => self.fit.lock().remove(&peer),
        };
        Some(clock)
    }

    fn find_lack_of_room(&self) -> Option<Impediment> {
        if self.persistence.is_full() {
            return Some(Impediment::Full);
        }
        let was_fit = self.impediment.borrow().is_none();
        // So that it does not change all the time.
        let needed = if was_fit { LEADER_DISK_BYTES_MIN } else { 2 * LEADER_DISK_BYTES_MIN };
        match self.chain.store.disk_space() {
            Ok(space) => (space.free < needed).then_some(Impediment::Disk { free: space.free }),
            Err(error) => {
                tracing::warn!(%error, "the space of a disk is not known");
                None
            }
        }
    }
}

/// See [`Fitness::changes`].
#[derive(Debug)]
pub(crate) struct FitnessChanges(watch::Receiver<Option<Impediment>>);

impl FitnessChanges {
    /// Waits for a change. Whether the member is fit then.
    pub(crate) async fn next(&mut self) -> bool {
        if self.0.changed().await.is_err() {
            // The node stops.
            return std::future::pending().await;
        }
        self.0.borrow_and_update().is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_says_why_it_does_not_lead() {
        for (impediment, text) in [
            (
                Impediment::Clock { ahead_ms: 2_592_000_400 },
                "its clock is 2592000 s ahead of the other members'",
            ),
            (
                Impediment::Clock { ahead_ms: -3_600_000 },
                "its clock is 3600 s behind the other members'",
            ),
            (Impediment::Disk { free: 12 << 20 }, "its disk has 12 MiB left: make room"),
        ] {
            assert_eq!(impediment.to_string(), text);
        }
    }

    #[test]
    fn bytes_on_the_wire_are_frozen() {
        let condition = Condition { unix_ms: 1_800_000_000_000, is_fit: true, entry_version: 4 };
        wire::golden(Kind::Fitness, "response", &wire::to_postcard(&condition));
    }
}
