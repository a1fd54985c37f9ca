//! The random fault schedule: a cluster of random size and configuration suffers overlapping
//! faults, and must then recover.

use super::{
    HOSTS, RaftMutant, SimHostId,
    cluster::RaftSimCluster,
    disk::{self, RaftWorkerKind},
    executor::{self, SimTimer, now},
    history, network, rng, state_transfer,
};
use crate::{RaftConfig, runtime_abstraction::sleep};
use std::{rc::Rc, time::Duration};

/// The duration of the phase in which new faults are injected.
const FAULT_PHASE_DURATION: Duration = Duration::from_secs(10);

/// A function that injects a fault into a machine for a duration.
type FaultInjector = fn(&Rc<RaftSimCluster>, SimHostId, Duration);

pub(super) const FAULTS: [(&str, FaultInjector); 18] = [
    ("kill", RaftSimCluster::restart),
    ("power cut", RaftSimCluster::cut_power),
    ("power cut in a write", tear_write),
    ("power cut of all", |cluster, _, time| {
        cluster.hosts().into_iter().for_each(|host| cluster.cut_power(host, time))
    }),
    ("pause", pause),
    ("partition", partition_network),
    ("partition of one route", |cluster, host, time| {
        network::partition(host, rng::pick(&cluster.hosts()), time)
    }),
    ("partition of what arrives", |_, host, time| {
        HOSTS.for_each(|other| network::partition(other, host, time))
    }),
    ("congestion", |_, host, time| HOSTS.for_each(|other| network::congest(host, other, time))),
    ("firewall", block_with_firewall),
    ("no callers", |_, host, time| network::refuse_inbound_connections(host, 2 * time)),
    ("distance", |_, _, time| network::add_latency(rng::millis(0..=200), 2 * time)),
    ("slow disk", |_, host, time| disk::slow_down(host, 2 * time)),
    ("hanging disk", |_, host, time| {
        disk::hang(
            host,
            rng::pick(&[RaftWorkerKind::LogWriter, RaftWorkerKind::StateMachine]),
            2 * time,
        )
    }),
    ("hand-over", transfer_leadership),
    ("attempt to wipe", wipe),
    ("attempt to shorten a log", shorten_log),
    ("attempt to resize", resize_cluster),
];

pub(super) async fn run_fault_schedule(mutant: Option<RaftMutant>) {
    // Small limits, so that a few hundred entries reach them.
    let mut config = RaftConfig {
        snapshot_entry_interval: rng::pick(&[10, 40, 10_000]),
        log_entries_retained: rng::pick(&[0, 4, 20]),
        append_entry_count_max: rng::pick(&[2, 8, 256]),
        log_retention_lease_ms: 1500,
        ..RaftConfig::default()
    };
    state_transfer::set_verification_time(Duration::from_millis(rng::pick(&[0, 200, 3000])));
    network::set_latency(rng::pick(&[1, 4, 12]));
    let sizes: &[u64] = match mutant {
        // With a single initial member, this mutant would be detected through the bug of
        // `OldIdLeadsInReplay`.
        Some(RaftMutant::OldIdWithoutLog) => &[3],
        Some(RaftMutant::OldIdLeadsInReplay) => &[1],
        _ => &[1, 1, 3, 3, 3, 5],
    };
    // This mutant does harm only if the single initial member is wiped, and gets its first entries
    // again in small appends.
    let needs_replay = mutant == Some(RaftMutant::OldIdLeadsInReplay);
    if needs_replay {
        config.snapshot_entry_interval = 10_000;
        config.append_entry_count_max = 2;
    }
    let cluster = RaftSimCluster::bootstrap(rng::pick(sizes), config, mutant).await;
    if cluster.hosts().len() == 1 {
        sleep(rng::millis(0..=1000)).await;
        (2..=3).for_each(|host| add_member(&cluster, host));
    }
    disk::set_stall_permille(rng::pick(&[0, 5, 50]));
    // Each schedule has a few kinds of faults, so that rare combinations of them are frequent in
    // some.
    let mut kinds: Vec<_> = (0..rng::within(3..=10)).map(|_| rng::pick(&FAULTS)).collect();
    if needs_replay {
        kinds.push(("attempt to wipe the founder", |cluster, _, duration| {
            wipe(cluster, 1, duration)
        }));
    }
    let end = now() + FAULT_PHASE_DURATION;
    executor::spawn(interrupt_state_transfers(Rc::clone(&cluster), end));
    let mut faults_end = end;
    while now() < end {
        let (name, fault) = rng::pick(&kinds);
        let host = if rng::chance(400) { cluster.leader() } else { rng::pick(&cluster.hosts()) };
        let duration = rng::millis(0..=rng::pick(&[100, 1500, 4000]));
        history::record_event(name, format_args!("at n{host} for {duration:?}"));
        fault(&cluster, host, duration);
        faults_end = faults_end.max(now() + duration);
        sleep(rng::millis(0..=rng::pick(&[50, 700, 2000]))).await;
    }
    SimTimer::at(faults_end).await;
    disk::set_stall_permille(0);
    history::record_event("peace", "");
    cluster.wait_for_convergence().await;
}

fn pause(_: &Rc<RaftSimCluster>, host: SimHostId, duration: Duration) {
    executor::pause(host, duration);
}

fn tear_write(cluster: &Rc<RaftSimCluster>, host: SimHostId, duration: Duration) {
    cluster.machine(host).log.fail_power_after(rng::within(0..=3));
    let cluster = Rc::clone(cluster);
    executor::spawn(async move {
        sleep(duration / 2).await;
        cluster.cut_power(host, duration / 2);
    });
}

fn partition_network(_: &Rc<RaftSimCluster>, host: SimHostId, duration: Duration) {
    let (inside, outside): (Vec<_>, Vec<_>) =
        HOSTS.partition(|other| *other == host || rng::chance(200));
    for one in inside {
        for other in &outside {
            network::partition(one, *other, duration);
            network::partition(*other, one, duration);
        }
    }
}

/// Makes a running machine appear down to most others.
fn block_with_firewall(_: &Rc<RaftSimCluster>, host: SimHostId, duration: Duration) {
    HOSTS.filter(|_| rng::chance(750)).for_each(|other| network::reject(host, other, duration));
}

fn transfer_leadership(cluster: &Rc<RaftSimCluster>, to: SimHostId, _: Duration) {
    let leader = cluster.leader();
    let to = cluster.machine(to).id.filter(|_| to != leader);
    let Some(raft) = cluster.raft(leader) else { return };
    executor::spawn_on(leader, async move {
        if raft.transfer_leadership(to).await.is_ok() {
            history::record_event("handed over", "");
        }
    });
}

/// Wipes a machine's disk, unless the other members would not form a majority.
fn wipe(cluster: &Rc<RaftSimCluster>, host: SimHostId, duration: Duration) {
    if cluster.has_desired_voters() && cluster.hosts().len() >= 3 {
        history::record_event("disk wiped", host);
        cluster.wipe(host, duration / 4);
    }
}

/// Truncates a log below its database's position, unless the other members would not form a
/// majority.
fn shorten_log(cluster: &Rc<RaftSimCluster>, host: SimHostId, duration: Duration) {
    if cluster.has_desired_voters() && cluster.hosts().len() >= 3 {
        cluster.shorten_log(host, duration / 4);
    }
}

/// Adds a machine to the roster, or takes `host` off it. A removed member keeps running.
fn resize_cluster(cluster: &Rc<RaftSimCluster>, host: SimHostId, _: Duration) {
    if !cluster.has_desired_voters() {
        return;
    }
    let hosts = cluster.hosts();
    let other = rng::within(HOSTS);
    if !hosts.contains(&other) {
        add_member(cluster, other);
    } else if hosts.len() > 1 {
        history::record_event("member removed", host);
        cluster.desired_voters.borrow_mut().remove(&host);
    }
}

fn add_member(cluster: &Rc<RaftSimCluster>, host: SimHostId) {
    history::record_event("member added", host);
    cluster.desired_voters.borrow_mut().insert(host);
    cluster.restart(host, Duration::ZERO);
}

/// Interrupts state transfers with a fault of the receiver, the donor, the leader or a connection.
async fn interrupt_state_transfers(cluster: Rc<RaftSimCluster>, end: Duration) {
    while now() < end {
        let pair = |host| Some((host, cluster.machine(host).state_machine.donor()?));
        if let Some((host, donor)) = HOSTS.into_iter().find_map(pair).filter(|_| rng::chance(200)) {
            history::record_event("transfer cut off", host);
            let duration = rng::millis(0..=200);
            match rng::index(4) {
                0 => cluster.cut_power(host, duration),
                1 => cluster.restart(donor, duration),
                2 => cluster.restart(cluster.leader(), duration),
                _ => network::reject(host, cluster.leader(), duration),
            }
            sleep(Duration::from_secs(1)).await;
        }
        sleep(rng::millis(0..=30)).await;
    }
}
