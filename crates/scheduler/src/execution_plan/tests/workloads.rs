//! Runs the planner on generated workloads, against a model of optimistic execution.

use super::*;
use std::collections::BTreeMap;

const CALL_COUNT: usize = 480;
const SENDER_COUNT: u64 = 96;
const GROUP_COUNT: u64 = 12;

/// The random choices for one call.
struct RandomCallInputs {
    height: u64,
    from: u64,
    /// The sender's group, which changes with every block.
    group: u64,
    /// Another member of that group.
    peer: u64,
    random: u64,
}

/// Generates a call with the slots that it reads and writes.
type CallGenerator = fn(RandomCallInputs) -> (Transaction, Vec<u64>);

fn address(id: u64) -> B256 {
    holder(id).into_word()
}

const TOKEN: CallGenerator =
    |d| (call(d.from, &[address(d.peer), number(1)]), vec![d.from, d.peer]);
const VOTING: CallGenerator = |d| {
    let selector = u8::from(d.random.is_multiple_of(12));
    (call_of(selector, d.from, &[address(d.peer)]), vec![d.from, d.peer])
};
const ROUTER: CallGenerator = |d| {
    let words = [number(d.random), address(500), address(501 + d.group), address(d.from)];
    (call(d.from, &words), vec![d.from, 1_000 + d.group])
};
const MARKETS: CallGenerator =
    |d| (call(d.from, &[number(d.group), number(d.random)]), vec![d.group]);
/// Ids and amounts both recur within a block and change with the next, but only the ids imply
/// conflicts.
const AUCTIONS: CallGenerator = |d| {
    let id = 100 * d.height + d.group;
    let amount = 100 * d.height + 50 + d.random % 4;
    (call(d.from, &[number(id), number(amount)]), vec![id])
};
const TEAMS: CallGenerator = |d| (call(d.from, &[]), vec![d.from % GROUP_COUNT]);
const LONG_WRITE_SETS: CallGenerator = |d| {
    let fresh = (1..30).map(|offset| d.random ^ offset);
    (call(d.from, &[number(d.group)]), fresh.chain([d.group]).collect())
};
const SOME_WITHOUT_EFFECT: CallGenerator = |d| match d.random % 8 {
    0 => (call(d.from, &[address(d.peer), number(0)]), Vec::new()),
    _ => TOKEN(d),
};
const SPARSE: CallGenerator =
    |d| TOKEN(RandomCallInputs { from: d.random % 480, peer: (d.random >> 32) % 480, ..d });
/// One sender calls for the accounts that it names.
const RELAYER: CallGenerator = |d| (call(0, &[address(d.random)]), vec![d.random]);
/// Many traders use a few pools of skewed popularity, and some of them use two.
const TRADERS: CallGenerator = |d| {
    let pool = [0, 0, 0, 0, 0, 0, 1, 1, 1, 2, 2, 3, 4, 5, 6, 7][(d.random % 16) as usize];
    let trader = 1_000 + (d.random >> 8) % 3_000;
    (call(trader, &[address(500), address(501 + pool), address(trader)]), vec![pool])
};
/// Seven of eight calls change one counter.
const MOSTLY_ONE_CHAIN: CallGenerator = |d| match d.random % 8 {
    0 => (call_of(1, 1_000 + (d.random >> 8), &[address(d.random)]), vec![d.random]),
    _ => COUNTER(d),
};
const COUNTER: CallGenerator = |d| (call(d.from, &[]), vec![0]);
const OPAQUE: CallGenerator = |d| (call(d.from, &[number(d.random)]), vec![d.group]);

fn random(seed: [u64; 3]) -> u64 {
    U256::from_be_bytes(keccak256(seed.map(u64::to_be_bytes).as_flattened()).0).as_limbs()[0]
}

fn generate(workload: CallGenerator, height: u64) -> (Vec<Transaction>, Vec<Vec<u64>>) {
    let mut senders = Vec::from_iter(0..SENDER_COUNT);
    senders.sort_by_cached_key(|sender| random([height, *sender, 0]));
    let draw = |index| {
        let [seat, step, random] = [1, 2, 3].map(|field| random([height, index, field]));
        let seat = seat % SENDER_COUNT;
        let step = 1 + step % (SENDER_COUNT / GROUP_COUNT - 1);
        let peer = senders[((seat + step * GROUP_COUNT) % SENDER_COUNT) as usize];
        RandomCallInputs {
            height,
            from: senders[seat as usize],
            group: seat % GROUP_COUNT,
            peer,
            random,
        }
    };
    (0..CALL_COUNT as u64).map(draw).map(workload).unzip()
}

/// Returns whether each call reads the same counters in its share as in block order.
fn validate(slots: &[Vec<u64>], share_of: &[Option<usize>]) -> Vec<bool> {
    let mut committed = BTreeMap::new();
    let mut private = BTreeMap::new();
    let mut is_kept = vec![true; slots.len()];
    for (index, (slots, share)) in slots.iter().zip(share_of).enumerate() {
        for slot in slots {
            let expected = committed.entry(slot).or_insert(0);
            let read = private.entry((share.ok_or(index), slot)).or_insert(0);
            is_kept[index] &= read == expected;
            *read += 1;
            *expected += 1;
        }
    }
    is_kept
}

/// Checks the invariants of a plan, and returns the share of each transaction.
fn check_plan(
    plan: &DistributedExecutionPlan,
    block: &[Transaction],
    map: &PartitionOwnerMap,
) -> Vec<Option<usize>> {
    let mut share_of = vec![None; block.len()];
    for (number, AssignedTxSubset { node, tx_indices, .. }) in
        plan.tx_assignments.iter().enumerate()
    {
        assert!(tx_indices.is_sorted() && !tx_indices.is_empty());
        let transactions = tx_indices.iter().map(|index| &block[*index]);
        let accounts = transactions
            .flat_map(|tx| call_conflict_hints::referenced_accounts(tx).chain([tx.signer()]));
        let partitions = Vec::from_iter(accounts.map(AccountPartitionId::of_address));
        for index in tx_indices {
            assert_eq!(share_of[*index].replace(number), None);
            let anchor = plan.conflict_group_by_tx[*index].anchor_partition;
            assert!(anchor.is_none_or(|it| map.owner(it) == *node && partitions.contains(&it)));
        }
    }
    assert!(!share_of.contains(&None));
    share_of
}

/// A chain of blocks with one planner.
struct PlannedChain {
    planner: ExecutionPlanner,
    workers: Vec<AvailableExecutorNode>,
    distribution: ExecutionDistributionPolicy,
    threads: usize,
    height: u64,
}

impl PlannedChain {
    fn new(members: u64, distribution: ExecutionDistributionPolicy, threads: usize) -> Self {
        let workers = workers(members, 500_000);
        Self { planner: ExecutionPlanner::default(), workers, distribution, threads, height: 0 }
    }

    /// Runs blocks. Returns the stale calls, and those of the busiest member or thread plus the
    /// stale ones, both in percent.
    fn run(&mut self, workload: CallGenerator, blocks: usize) -> (usize, usize) {
        let counts = (0..blocks).map(|_| self.run_block(workload));
        let (stale, busiest) = counts.fold((0, 0), |a, b| (a.0 + b.0, a.1 + b.1));
        let percent = |count: usize| (100 * count).div_ceil(blocks * CALL_COUNT);
        (percent(stale), percent(busiest + stale))
    }

    fn run_block(&mut self, workload: CallGenerator) -> (usize, usize) {
        self.height += 1;
        let (block, slots) = generate(workload, self.height);
        let is_by_partition = self.distribution == ExecutionDistributionPolicy::Always;
        let mode =
            if is_by_partition { TxPlacementMode::ByPartition } else { TxPlacementMode::IfFaster };
        let planned = plan(&self.planner, &block, &self.workers, mode, self.threads);
        assert_eq!(planned, plan(&self.planner, &block, &self.workers, mode, self.threads));
        let gas_used = (0..CALL_COUNT).map(|index| (index, HEAVY_GAS)).collect();
        let mut feedback = BlockExecutionFeedback { gas_used, ..BlockExecutionFeedback::default() };
        for (index, (tx, slots)) in block.iter().zip(&slots).enumerate() {
            feedback.writes.push((index, tx.signer(), None));
            feedback.writes.extend(slots.iter().map(|it| (index, CONTRACT, Some(U256::from(*it)))));
        }
        let (is_kept, busiest) = if let Ok(plan) = planned {
            assert!(
                !is_by_partition
                    || plan.conflict_group_by_tx.iter().all(|it| it.anchor_partition.is_some())
            );
            let is_kept = validate(&slots, &check_plan(&plan, &block, &map_of(&self.workers)));
            feedback.speculation_results = is_kept.iter().copied().enumerate().collect();
            (is_kept, self.workers.iter().map(|worker| count_on(&plan, worker.node)).max())
        } else {
            let mut local = self.planner.plan_local(&block, self.distribution, self.threads);
            if !local.record_writes {
                feedback.writes.clear();
            }
            local.thread_by_tx.resize(CALL_COUNT, Some(0));
            let count =
                |thread| local.thread_by_tx.iter().filter(|it| **it == Some(thread)).count();
            (validate(&slots, &local.thread_by_tx), (0..self.threads).map(count).max())
        };
        self.planner.update_predictions(&block, &feedback);
        (is_kept.iter().filter(|is_kept| !**is_kept).count(), busiest.unwrap())
    }
}

#[test]
fn independent_sets_of_conflicting_transactions_are_distributed_without_reexecution() {
    let workloads =
        [TOKEN, VOTING, ROUTER, MARKETS, AUCTIONS, TEAMS, LONG_WRITE_SETS, SOME_WITHOUT_EFFECT];
    let rows = [
        (3, ExecutionDistributionPolicy::Always, 2, 42),
        (7, ExecutionDistributionPolicy::Always, 1, 25),
        (3, ExecutionDistributionPolicy::Auto, 1, 42),
        (1, ExecutionDistributionPolicy::Off, 2, 55),
    ];
    for (number, workload) in workloads.into_iter().enumerate() {
        for row @ (members, distribution, threads, path_max) in rows {
            let mut chain = PlannedChain::new(members, distribution, threads);
            chain.run(workload, 3);
            let (stale, path) = chain.run(workload, 6);
            assert!(stale <= 1 && path <= path_max, "{number}, {row:?}: {stale} %, {path} %");
        }
    }
}

#[test]
fn scheduler_groups_calls_by_address_arguments_until_it_has_observed_their_conflicts() {
    for workload in [TOKEN, VOTING, ROUTER] {
        let (stale, path) =
            PlannedChain::new(3, ExecutionDistributionPolicy::Always, 1).run(workload, 1);
        assert!(stale == 0 && path <= 42, "{stale} %, {path} %");
    }
}

#[test]
fn dependent_transactions_are_split_across_workers_only_if_their_conflicts_are_sparse() {
    let (_, path) = PlannedChain::new(3, ExecutionDistributionPolicy::Always, 1).run(SPARSE, 4);
    assert!(path <= 70, "{path} %");
    let mut chain = PlannedChain::new(3, ExecutionDistributionPolicy::Always, 1);
    chain.run(COUNTER, 1);
    assert_eq!(chain.run(COUNTER, 4), (0, 100));
}

#[test]
fn scheduler_learns_from_locally_executed_blocks_that_calls_no_longer_conflict() {
    let mut chain = PlannedChain::new(3, ExecutionDistributionPolicy::Auto, 1);
    chain.run(COUNTER, 2);
    assert_eq!(chain.run(COUNTER, 2), (0, 100));
    chain.run(MARKETS, 2);
    assert!(matches!(chain.run(MARKETS, 2), (0, ..=42)));
}

#[test]
fn scheduler_suspends_remote_execution_while_its_conflict_predictions_fail() {
    let mut chain = PlannedChain::new(3, ExecutionDistributionPolicy::Auto, 1);
    let (_, path) = chain.run(OPAQUE, 64);
    assert!(path <= 105, "{path} %");
    chain.run(MARKETS, 24);
    assert!(matches!(chain.run(MARKETS, 2), (0, ..=42)));
}

#[test]
fn shared_senders_do_not_join_unrelated_work() {
    for (number, workload) in [RELAYER, TRADERS].into_iter().enumerate() {
        for distribution in [ExecutionDistributionPolicy::Always, ExecutionDistributionPolicy::Auto]
        {
            let mut chain = PlannedChain::new(3, distribution, 1);
            chain.run(workload, 3);
            let (stale, path) = chain.run(workload, 4);
            assert!(stale == 0 && path <= 45, "{number}, {distribution:?}: {stale} %, {path} %");
        }
    }
}

#[test]
fn block_that_is_mostly_one_chain_stays_on_the_leader() {
    let mut chain = PlannedChain::new(3, ExecutionDistributionPolicy::Auto, 1);
    chain.run(MOSTLY_ONE_CHAIN, 2);
    assert_eq!(chain.run(MOSTLY_ONE_CHAIN, 4), (0, 100));
}

#[test]
fn known_chain_of_conflicts_runs_on_one_thread() {
    for (workload, is_serial) in [(COUNTER, true), (MARKETS, false)] {
        let mut chain = PlannedChain::new(1, ExecutionDistributionPolicy::Off, 2);
        chain.run(workload, 2);
        let plan =
            chain.planner.plan_local(&generate(workload, 3).0, ExecutionDistributionPolicy::Off, 2);
        assert_eq!((plan.is_serial, plan.thread_by_tx.is_empty()), (is_serial, is_serial));
    }
}
