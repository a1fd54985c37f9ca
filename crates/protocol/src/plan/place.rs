//! Groups transactions that will likely conflict, and assigns the groups to workers.

use super::{OWNER_SLACK_PERCENT, Worker};
use alloy_primitives::map::HashMap;
use blockraft_primitives::NodeId;

/// Minimum work for sending a piece as a separate message, in nanoseconds.
pub(super) const PIECE_NS_MIN: u64 = 10_000_000;
/// Most pieces of one thread's work. The last piece delays the end by at most 1 / `PIECE_COUNT_MAX`.
const PIECE_COUNT_MAX: u64 = 8;

/// A transaction as placement sees it.
#[derive(Clone, Debug)]
pub(super) struct Item {
    pub(super) cost_ns: u64,
    /// Whether the transaction is a plain transfer, which runs no slower than its outcome is validated.
    pub(super) is_plain_transfer: bool,
    /// Fingerprints of the predicted writes, the sender's account first: it orders the sender's nonces.
    pub(super) writes: Vec<u64>,
    /// The member that owns the partition of its main account.
    pub(super) owner: NodeId,
}

/// The assignment of all items.
#[derive(Debug)]
pub(super) struct Placement {
    /// One thread's work each; for each worker the most expensive first.
    pub(super) pieces: Vec<Piece>,
    /// When the last of the other workers finishes.
    pub(super) finish_ns: u64,
    /// When this node finishes.
    pub(super) leader_ns: u64,
}

/// Items that one thread runs.
#[derive(Debug)]
pub(super) struct Piece {
    pub(super) worker: usize,
    pub(super) cost_ns: u64,
    /// Ascending.
    pub(super) members: Vec<usize>,
}

/// Assigns all items. The first worker is this node, which is busy with other things for `leader_base_ns`. Each worker runs
/// `threads` pieces at a time.
pub(super) fn place(
    items: &[Item],
    workers: &[Worker],
    threads: u64,
    leader_base_ns: u64,
) -> Placement {
    let total: u64 = items.iter().map(|item| item.cost_ns).sum();
    let fair = total / workers.len() as u64 / threads;
    let groups = group(items, fair / 2);
    let mut loads: Vec<Load> = workers.iter().map(|worker| Load::new(*worker, threads)).collect();
    loads[0].busy_ns += leader_base_ns;
    let slack = fair * OWNER_SLACK_PERCENT / 100;
    let mut placed: Vec<Vec<Group>> = workers.iter().map(|_| Vec::new()).collect();
    for group in groups {
        let ends: Vec<u64> = loads.iter().map(|load| load.end_with(group.cost_ns)).collect();
        let soonest = (0..workers.len()).min_by_key(|worker| (ends[*worker], *worker)).unwrap_or(0);
        let owner = workers.iter().position(|worker| worker.node == group.owner);
        let owner = owner.filter(|worker| ends[*worker] <= ends[soonest] + slack);
        let worker = owner.unwrap_or(soonest);
        loads[worker].busy_ns = ends[worker];
        loads[worker].used = true;
        placed[worker].push(group);
    }
    let finish_ns = loads[1..].iter().filter(|load| load.used).map(|load| load.busy_ns).max();
    let placed = placed.into_iter().enumerate();
    let pieces = placed.flat_map(|(worker, groups)| pieces(worker, groups, threads)).collect();
    let (finish_ns, leader_ns) = (finish_ns.unwrap_or(0), loads[0].busy_ns);
    Placement { pieces, finish_ns, leader_ns }
}

/// Splits a worker's work into pieces between groups. A worker that is faster than predicted can then take over pieces that
/// another one has not begun with.
fn pieces(worker: usize, groups: Vec<Group>, threads: u64) -> Vec<Piece> {
    let total: u64 = groups.iter().map(|group| group.cost_ns).sum();
    let count = (total / PIECE_NS_MIN).clamp(1, PIECE_COUNT_MAX * threads);
    let mut pieces: Vec<Piece> = Vec::new();
    let mut before_ns = 0;
    for group in groups {
        // A piece ends where its part of the worker's work does.
        let is_next = before_ns * count >= total * pieces.len() as u64;
        match pieces.last_mut().filter(|_| !is_next) {
            Some(piece) => {
                piece.cost_ns += group.cost_ns;
                piece.members.extend(group.members);
            }
            None => pieces.push(Piece { worker, cost_ns: group.cost_ns, members: group.members }),
        }
        before_ns += group.cost_ns;
    }
    pieces.iter_mut().for_each(|piece| piece.members.sort_unstable());
    pieces
}

struct Load {
    worker: Worker,
    threads: u64,
    busy_ns: u64,
    used: bool,
}

impl Load {
    fn new(worker: Worker, threads: u64) -> Self {
        Self { worker, threads, busy_ns: 0, used: false }
    }

    fn end_with(&self, cost_ns: u64) -> u64 {
        let overhead = if self.used { 0 } else { self.worker.overhead_ns };
        let run_ns = cost_ns.saturating_mul(self.worker.slowness_permille) / 1000;
        self.busy_ns + overhead + run_ns / self.threads
    }
}

/// Returns the cost of the items that must be re-executed because they read an earlier write of another piece.
pub(super) fn stale_cost(items: &[Item], pieces: &[Piece]) -> u64 {
    let mut piece_of = vec![0; items.len()];
    for (at, piece) in pieces.iter().enumerate() {
        piece.members.iter().for_each(|member| piece_of[*member] = at);
    }
    let mut writer: HashMap<u64, usize> = HashMap::default();
    let mut cost = 0;
    for (item, piece) in items.iter().zip(piece_of) {
        let mut stale = false;
        for location in &item.writes {
            stale |= writer.insert(*location, piece).is_some_and(|before| before != piece);
        }
        if stale {
            cost += item.cost_ns;
        }
    }
    cost
}

/// Items that one worker runs.
#[derive(Debug)]
struct Group {
    cost_ns: u64,
    owner: NodeId,
    /// Ascending.
    members: Vec<usize>,
}

/// Groups the items, the most expensive group first. Items with the same sender stay together, and so do items that write a
/// location with more than `bound` of work: apart, they would only wait for each other. Other common locations join groups only
/// up to `bound`. Otherwise chains of single conflicts would join everything.
fn group(items: &[Item], bound: u64) -> Vec<Group> {
    let mut work_by_location: HashMap<u64, u64> = HashMap::default();
    for item in items {
        for location in &item.writes {
            *work_by_location.entry(*location).or_default() += item.cost_ns;
        }
    }
    let mut sets = Sets::new(items);
    let mut last: HashMap<u64, usize> = HashMap::default();
    for (index, item) in items.iter().enumerate() {
        for (at, location) in item.writes.iter().enumerate() {
            if let Some(before) = last.insert(*location, index) {
                let work = work_by_location.get(location).copied().unwrap_or_default();
                let stays_together = at == 0 || work > bound;
                sets.join(before, index, if stays_together { u64::MAX } else { bound });
            }
        }
    }
    let mut groups = sets.into_groups(items);
    groups.sort_by_key(|group| (std::cmp::Reverse(group.cost_ns), group.members[0]));
    groups
}

/// Disjoint sets of items with their costs (union-find).
struct Sets {
    parent: Vec<usize>,
    cost_ns: Vec<u64>,
}

impl Sets {
    fn new(items: &[Item]) -> Self {
        Self {
            parent: (0..items.len()).collect(),
            cost_ns: items.iter().map(|item| item.cost_ns).collect(),
        }
    }

    fn root(&mut self, mut at: usize) -> usize {
        while self.parent[at] != at {
            self.parent[at] = self.parent[self.parent[at]];
            at = self.parent[at];
        }
        at
    }

    /// Joins two sets unless together they cost more than `bound`. The lower index becomes the root.
    fn join(&mut self, a: usize, b: usize, bound: u64) {
        let (a, b) = (self.root(a), self.root(b));
        if a == b || self.cost_ns[a].saturating_add(self.cost_ns[b]) > bound {
            return;
        }
        let (low, high) = (a.min(b), a.max(b));
        self.parent[high] = low;
        self.cost_ns[low] += self.cost_ns[high];
    }

    fn into_groups(mut self, items: &[Item]) -> Vec<Group> {
        let mut at: Vec<Option<usize>> = vec![None; items.len()];
        let mut groups: Vec<Group> = Vec::new();
        for (index, item) in items.iter().enumerate() {
            let root = self.root(index);
            let group = *at[root].get_or_insert_with(|| {
                groups.push(Group { cost_ns: 0, owner: item.owner, members: Vec::new() });
                groups.len() - 1
            });
            groups[group].cost_ns += item.cost_ns;
            groups[group].members.push(index);
        }
        groups
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    fn item(cost_ns: u64, writes: &[u64]) -> Item {
        Item { cost_ns, is_plain_transfer: false, writes: writes.to_vec(), owner: 1 }
    }

    fn workers(count: u64) -> Vec<Worker> {
        (1..=count)
            .map(|node| Worker {
                node,
                slowness_permille: 1000,
                overhead_ns: (node - 1).min(1) * 10,
            })
            .collect()
    }

    /// The worker of each item.
    fn worker_of(placement: &Placement) -> Vec<usize> {
        let placed = placement.pieces.iter().flat_map(|p| p.members.iter().map(|m| (*m, p.worker)));
        placed.collect::<BTreeMap<_, _>>().into_values().collect()
    }

    #[test]
    fn items_that_write_one_busy_location_stay_together() {
        // Location 9000 carries a third of the work.
        let mut items: Vec<Item> = (0..60).map(|i| item(100, &[i])).collect();
        items.extend((0..30).map(|i| item(100, &[100 + i, 9_000])));
        let placed = place(&items, &workers(3), 1, 0);
        assert_eq!(stale_cost(&items, &placed.pieces), 0);
        let worker_of = worker_of(&placed);
        let hot: Vec<usize> = worker_of[60..].to_vec();
        assert!(hot.iter().all(|worker| *worker == hot[0]), "{hot:?}");
        let worker = |worker| worker_of.iter().filter(|l| **l == worker).count();
        assert_eq!(worker(0) + worker(1) + worker(2), 90);
        assert!((30..=38).contains(&worker(hot[0])), "{}", worker(hot[0]));
    }

    #[test]
    fn items_of_one_sender_stay_together() {
        let items: Vec<Item> = (0..40).map(|i| item(100, &[i % 2])).collect();
        let worker_of = worker_of(&place(&items, &workers(4), 1, 0));
        for i in 2..40 {
            assert_eq!(worker_of[i], worker_of[i % 2]);
        }
        assert_ne!(worker_of[0], worker_of[1]);
    }

    #[test]
    fn single_conflicts_do_not_join_everything() {
        // A chain: each conflicts with the next one only.
        let items: Vec<Item> = (0..900).map(|i| item(100, &[10_000 + i, i, i + 1])).collect();
        let placed = place(&items, &workers(3), 1, 0);
        let work = |worker| worker_of(&placed).iter().filter(|l| **l == worker).count();
        for worker in 0..3 {
            assert!((250..=350).contains(&work(worker)), "{} on worker {worker}", work(worker));
        }
        assert!(stale_cost(&items, &placed.pieces) <= 900 * 100 / 20);
    }

    #[test]
    fn a_slow_worker_and_a_busy_leader_get_less() {
        let items: Vec<Item> = (0..300).map(|i| item(100, &[i])).collect();
        let mut workers = workers(3);
        workers[2].slowness_permille = 20_000;
        let placed = place(&items, &workers, 1, 0);
        let work =
            |placed: &Placement, worker| worker_of(placed).iter().filter(|l| **l == worker).count();
        assert!(work(&placed, 2) < 15, "{}", work(&placed, 2));
        let placed = place(&items, &workers, 1, 30_000);
        assert!(work(&placed, 1) > 265, "{}", work(&placed, 1));
    }

    #[test]
    fn much_work_is_split_into_equal_pieces() {
        let rows = [(PIECE_NS_MIN / 50, 1), (PIECE_NS_MIN / 10, 3), (PIECE_NS_MIN, 8)];
        for (cost_ns, count) in rows {
            let mut items: Vec<Item> = (0..96).map(|i| item(cost_ns, &[i])).collect();
            // One group that cannot be split.
            items.extend((0..4).map(|_| item(cost_ns, &[96])));
            let placed = place(&items, &workers(3), 1, 0);
            let of_one: Vec<_> = placed.pieces.iter().filter(|piece| piece.worker == 1).collect();
            assert_eq!(of_one.len(), count, "{cost_ns}");
            assert!(of_one.iter().all(|piece| piece.members.is_sorted()));
            let (least, most) = of_one.iter().fold((u64::MAX, 0), |(least, most), piece| {
                (piece.cost_ns.min(least), piece.cost_ns.max(most))
            });
            assert!(most <= least + 4 * cost_ns, "{least} to {most}");
            assert_eq!(worker_of(&placed).len(), items.len());
            assert_eq!(stale_cost(&items, &placed.pieces), 0);
        }
    }

    #[test]
    fn equal_items_go_to_the_owner_of_their_main_account() {
        let mut items: Vec<Item> = (0..200).map(|i| item(100, &[i])).collect();
        for (index, item) in items.iter_mut().enumerate() {
            item.owner = 1 + (index as u64 % 2);
        }
        let placed = place(&items, &workers(2), 1, 0);
        let at_owner = items
            .iter()
            .zip(worker_of(&placed))
            .filter(|(item, worker)| item.owner == 1 + *worker as u64);
        assert!(at_owner.count() > 190);
    }
}
