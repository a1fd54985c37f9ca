//! The faults that a run injects in its first phase, chosen randomly from the seed.

use crate::{network::SimulatedNetwork, node::SimulatedNode, rng::SeededRng};
use blockraft_primitives::{NodeId, node_number_from_raft_id};

/// The offset of a wrong clock from the true time: one month.
const WRONG_CLOCK_OFFSET_MS: i64 = 30 * 86_400_000;
/// The largest offset from the true time at which a clock still counts as correct.
pub(crate) const CORRECT_CLOCK_OFFSET_MS_MAX: i64 = 20_000;

/// A fault of a process, a disk, a clock or the network that the simulator injects.
#[derive(Clone, Debug)]
pub(crate) enum SimulatedFault {
    /// The processes of these nodes die, and start again later.
    Crash { nodes: Vec<NodeId>, down_ms: u64 },
    /// The process dies, and restarts later with an empty disk.
    Wipe { node: NodeId, down_ms: u64 },
    /// These nodes are cut off from the others.
    Partition { nodes: Vec<NodeId> },
    /// All traffic from a node, or all traffic to it, is dropped.
    OneWay { node: NodeId, outbound: bool },
    /// The network drops `permille` of every 1,000 packets.
    Loss { permille: u64 },
    /// All network faults end.
    Heal,
    /// The process is suspended and resumes later, as with SIGSTOP or a long page fault.
    Pause { node: NodeId, ms: u64 },
    /// The wall clock is set `ms` ahead of the true time.
    ClockJump { node: NodeId, ms: i64 },
}

impl SimulatedFault {
    pub(crate) fn random(rng: &mut SeededRng, nodes: &[SimulatedNode]) -> Self {
        let leader = nodes.iter().find(|node| node.is_running && node.raft.is_leader());
        let random_node = rng.next_below(nodes.len() as u64);
        // Faults of the leader are the interesting ones.
        let node = leader
            .filter(|_| rng.chance_permille(600))
            .map_or(random_node, |leader| node_number_from_raft_id(leader.id));
        match rng.next_below(100) {
            0..=9 => Self::Wipe { node, down_ms: rng.next_in_range(20..=1500) },
            10..=24 => Self::Crash { nodes: vec![node], down_ms: rng.next_in_range(20..=1500) },
            25..=29 => {
                let nodes = (0..nodes.len() as u64).collect();
                Self::Crash { nodes, down_ms: rng.next_in_range(20..=400) }
            }
            30..=41 => {
                let mut isolated: Vec<NodeId> = (0..nodes.len() as u64).collect();
                rng.shuffle(&mut isolated);
                isolated.truncate(1 + rng.next_index(nodes.len() - 1));
                Self::Partition { nodes: isolated }
            }
            42..=59 => Self::OneWay { node, outbound: rng.chance_permille(300) },
            60..=66 => Self::Loss { permille: rng.next_in_range(20..=300) },
            67..=81 => Self::Heal,
            82..=92 => Self::Pause { node, ms: rng.next_in_range(20..=1200) },
            93..=95 => {
                let ms = if rng.chance_permille(700) {
                    WRONG_CLOCK_OFFSET_MS
                } else {
                    -WRONG_CLOCK_OFFSET_MS
                };
                Self::ClockJump { node, ms }
            }
            _ => {
                let range = 0..=2 * CORRECT_CLOCK_OFFSET_MS_MAX.unsigned_abs();
                Self::ClockJump {
                    node,
                    ms: rng.next_in_range(range).cast_signed() - CORRECT_CLOCK_OFFSET_MS_MAX,
                }
            }
        }
    }
}

/// Applies a network fault; ignores others.
pub(crate) fn apply_network_fault(
    network: &mut SimulatedNetwork,
    fault: &SimulatedFault,
    machine_count: u64,
) {
    let mut cut_both_directions = |a: NodeId, b: NodeId| {
        network.block_link(a, b);
        network.block_link(b, a);
    };
    match fault {
        SimulatedFault::Partition { nodes } => {
            let others = (0..machine_count).filter(|node| !nodes.contains(node));
            others
                .for_each(|other| nodes.iter().for_each(|node| cut_both_directions(*node, other)));
        }
        SimulatedFault::OneWay { node, outbound } => {
            for other in (0..machine_count).filter(|other| other != node) {
                let (from, to) = if *outbound { (*node, other) } else { (other, *node) };
                network.block_link(from, to);
            }
        }
        SimulatedFault::Loss { permille } => network.loss_permille = *permille,
        SimulatedFault::Heal => network.clear_faults(),
        SimulatedFault::Crash { .. }
        | SimulatedFault::Wipe { .. }
        | SimulatedFault::Pause { .. }
        | SimulatedFault::ClockJump { .. } => {}
    }
}
