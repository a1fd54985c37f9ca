//! Generates transfers between holders with a given conflict rate, which is the share of all pairs
//! of transfers that touch a common account.
//!
//! Holders form disjoint groups, and each transfer picks a group and two of its holders uniformly.
//! The size of the groups is searched so that the measured rate matches the requested one.

use alloy_primitives::keccak256;
use anyhow::ensure;
use serde::Serialize;
use std::fmt;

/// The actual conflict rate when 0 is requested, in percent. The inputs of the BlockRaFT paper have
/// the same rate: 3,476 holders in 103 groups.
const CONFLICT_PERCENT_MIN: f64 = 0.11;
/// Minimum size of a group of accounts (holders) that transfer only among themselves. Any two
/// transfers among three holders conflict.
const GROUP_SIZE_MIN: usize = 3;
/// Maximum number of bisection steps in the search for the account group size that gives the
/// requested conflict rate.
const BISECTION_STEP_COUNT_MAX: usize = 40;
/// Relative error of the conflict rate at which the search stops.
const CONFLICT_RATE_TOLERANCE: f64 = 0.01;

/// The parameters for generating transfers with a given conflict rate.
#[derive(Clone, Copy, Debug)]
pub struct TransferConflictParams {
    /// Number of transfers.
    pub transfer_count: usize,
    /// The requested percentage of conflicting transfer pairs, 0 to 100.
    pub conflict_percent: u8,
    /// Number of disjoint groups of accounts (holders) that transfer only among themselves.
    /// Defaults to the BlockRaFT paper's number for the conflict rate.
    pub group_count: Option<usize>,
    /// Maximum number of accounts (holders) that the transfers may use.
    pub holder_count_max: usize,
    /// The seed of the random choices.
    pub seed: u64,
}

/// A generated transfer, given as the indices of the paying and the receiving account (holder).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenHolderTransfer {
    /// The paying holder.
    pub from: usize,
    /// The receiving holder.
    pub to: usize,
}

/// The measured dependencies of a list of transfers.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct TxConflictStatistics {
    /// Percentage of all pairs of transfers that conflict, because they touch a common account.
    pub pairs_percent: f64,
    /// Number of accounts that send or receive a transfer.
    pub holders: usize,
    /// Number of connected components in the graph of accounts and their transfers.
    pub(crate) groups: usize,
    /// Number of transfers in the largest connected component of the graph of accounts and their
    /// transfers.
    pub largest_group: usize,
    /// Number of transfers in the longest chain of dependencies.
    pub longest_chain: usize,
}

impl TransferConflictParams {
    /// Generates the transfers. The result is deterministic for a given pattern.
    pub fn generate_transfers(&self) -> anyhow::Result<Vec<TokenHolderTransfer>> {
        let Self { transfer_count, conflict_percent, holder_count_max, seed, .. } = *self;
        let groups_max = holder_count_max / GROUP_SIZE_MIN;
        let groups = self
            .group_count
            .unwrap_or_else(|| default_group_count(conflict_percent).min(groups_max));
        ensure!((1..=groups_max).contains(&groups), "--groups must be from 1 to {groups_max}");
        ensure!(
            groups * usize::from(conflict_percent) <= 100,
            "{groups} disjoint groups allow at most {} % conflicting transactions: lower --groups or --conflict",
            100 / groups
        );
        let target = f64::from(conflict_percent).max(CONFLICT_PERCENT_MIN);
        let draws: Vec<_> =
            (0..transfer_count as u64).map(|index| uniform_draws(seed, index)).collect();
        let mut low = GROUP_SIZE_MIN as f64;
        let mut high = (holder_count_max / groups) as f64;
        let mut best = (f64::INFINITY, Vec::new());
        let mut size = low;
        for _ in 0..BISECTION_STEP_COUNT_MAX {
            let transfers: Vec<_> =
                draws.iter().map(|draw| transfer_from_draws(*draw, groups, size)).collect();
            let error = conflicting_pairs_percent(&transfers) / target - 1.0;
            if error.abs() < best.0 {
                best = (error.abs(), transfers);
            }
            if best.0 <= CONFLICT_RATE_TOLERANCE {
                break;
            }
            if error > 0.0 {
                low = size;
            } else {
                high = size;
            }
            size = low.midpoint(high);
        }
        Ok(best.1)
    }
}

impl TxConflictStatistics {
    /// Computes the conflict statistics of transfers that execute in the given order.
    pub fn from_transfers(transfers: &[TokenHolderTransfer]) -> Self {
        let count = holder_count(transfers);
        let mut parents: Vec<_> = (0..count).collect();
        let mut depths = vec![0; count];
        for &TokenHolderTransfer { from, to } in transfers {
            let depth = depths[from].max(depths[to]) + 1;
            depths[from] = depth;
            depths[to] = depth;
            let one = find_root(&mut parents, from);
            let other = find_root(&mut parents, to);
            parents[one] = other;
        }
        let mut sizes = vec![0; count];
        transfers.iter().for_each(|transfer| sizes[find_root(&mut parents, transfer.from)] += 1);
        Self {
            pairs_percent: conflicting_pairs_percent(transfers),
            holders: depths.iter().filter(|depth| **depth > 0).count(),
            groups: sizes.iter().filter(|size| **size > 0).count(),
            largest_group: sizes.into_iter().max().unwrap_or(0),
            longest_chain: depths.into_iter().max().unwrap_or(0),
        }
    }
}

impl fmt::Display for TxConflictStatistics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { pairs_percent, holders, groups, largest_group, longest_chain } = self;
        write!(
            f,
            "{pairs_percent:.2} % of pairs conflict; holders {holders}, groups {groups}, \
             largest group {largest_group} transactions, longest chain {longest_chain}"
        )
    }
}

/// Returns the number of accounts (holders) that the transfers need: their highest index plus one.
pub(crate) fn holder_count(transfers: &[TokenHolderTransfer]) -> usize {
    transfers.iter().map(|transfer| transfer.from.max(transfer.to) + 1).max().unwrap_or(0)
}

/// Returns the number of disjoint account groups that the BlockRaFT paper's inputs have at a
/// conflict rate.
fn default_group_count(percent: u8) -> usize {
    match percent {
        0 => 103,
        1 => 10,
        2 | 3 => 8,
        4 => 5,
        5 => 2,
        _ => 1,
    }
}

/// Returns four uniform numbers in `[0, 1)`.
fn uniform_draws(seed: u64, index: u64) -> [f64; 4] {
    let hash = keccak256([seed.to_be_bytes(), index.to_be_bytes()].concat());
    let (words, _) = hash.0.as_chunks::<4>();
    std::array::from_fn(|at| f64::from(u32::from_be_bytes(words[at])) / (1_u64 << 32) as f64)
}

/// Turns four uniform random numbers into a transfer. A fractional group `size` is rounded up for
/// that fraction of the draws, so that conflict rates between those of two whole sizes can be met.
fn transfer_from_draws(draws: [f64; 4], groups: usize, size: f64) -> TokenHolderTransfer {
    let [group, rounding, from, to] = draws;
    let size = size as usize + usize::from(rounding < size.fract());
    let below = |draw: f64, end: usize| (draw * end as f64) as usize;
    let group = below(group, groups);
    let from = below(from, size);
    let to = (from + 1 + below(to, size - 1)) % size;
    TokenHolderTransfer { from: from * groups + group, to: to * groups + group }
}

fn conflicting_pairs_percent(transfers: &[TokenHolderTransfer]) -> f64 {
    let pairs = |count: usize| count * count.saturating_sub(1) / 2;
    let mut touches = vec![0; holder_count(transfers)];
    let mut edges = Vec::with_capacity(transfers.len());
    for &TokenHolderTransfer { from, to } in transfers {
        touches[from] += 1;
        touches[to] += 1;
        edges.push(from.min(to) * touches.len() + from.max(to));
    }
    edges.sort_unstable();
    // Two transfers between the same holders are counted at both of them.
    let counted_twice: usize = edges.chunk_by(|a, b| a == b).map(|same| pairs(same.len())).sum();
    let conflicting = touches.into_iter().map(pairs).sum::<usize>() - counted_twice;
    100.0 * conflicting as f64 / pairs(transfers.len()).max(1) as f64
}

/// Finds a holder's representative in a union-find forest, and shortens the path.
fn find_root(parents: &mut [usize], mut holder: usize) -> usize {
    while parents[holder] != holder {
        parents[holder] = parents[parents[holder]];
        holder = parents[holder];
    }
    holder
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pattern(transfer_count: usize, conflict_percent: u8) -> TransferConflictParams {
        TransferConflictParams {
            transfer_count,
            conflict_percent,
            group_count: None,
            holder_count_max: 10_000,
            seed: 7,
        }
    }

    /// Compares every transfer with every earlier one.
    fn naive_conflict_percent(transfers: &[TokenHolderTransfer]) -> f64 {
        let mut all = 0_u32;
        let mut conflicting = 0_u32;
        for (index, a) in transfers.iter().enumerate() {
            for b in &transfers[..index] {
                all += 1;
                let conflicts =
                    a.from == b.from || a.from == b.to || a.to == b.from || a.to == b.to;
                conflicting += u32::from(conflicts);
            }
        }
        100.0 * f64::from(conflicting) / f64::from(all)
    }

    #[test]
    fn generated_workload_is_within_ten_percent_of_the_requested_conflict_rate() {
        for percent in 1..=100 {
            let transfers = pattern(500, percent).generate_transfers().unwrap();
            let counted = naive_conflict_percent(&transfers);
            let level = f64::from(percent);
            assert!((counted - level).abs() <= level / 10.0, "{counted} at {level}");
            assert_eq!(TxConflictStatistics::from_transfers(&transfers).pairs_percent, counted);
            assert!(transfers.iter().all(|transfer| transfer.from != transfer.to));
        }
    }

    #[test]
    fn conflict_free_workload_spreads_transfers_over_thousands_of_token_holders() {
        let conflicts =
            TxConflictStatistics::from_transfers(&pattern(4_000, 0).generate_transfers().unwrap());
        assert!(conflicts.pairs_percent < 0.15 && conflicts.holders > 3_000, "{conflicts}");
    }

    #[test]
    fn workload_generator_rejects_a_conflict_rate_too_high_for_its_independent_tx_groups() {
        let grouped = |percent, groups| TransferConflictParams {
            group_count: Some(groups),
            ..pattern(1_000, percent)
        };
        assert_eq!(
            TxConflictStatistics::from_transfers(&grouped(5, 12).generate_transfers().unwrap())
                .groups,
            12
        );
        let error = grouped(40, 4).generate_transfers().unwrap_err().to_string();
        assert!(error.starts_with("4 disjoint groups allow at most 25 %"), "{error}");
        assert!(grouped(0, 0).generate_transfers().is_err());
    }

    #[test]
    fn workload_analysis_measures_sets_of_conflicting_transactions_and_dependency_chains() {
        let transfers =
            [(0, 1), (2, 3), (1, 2), (5, 6)].map(|(from, to)| TokenHolderTransfer { from, to });
        let expected = TxConflictStatistics {
            pairs_percent: 100.0 * 2.0 / 6.0,
            holders: 6,
            groups: 2,
            largest_group: 3,
            longest_chain: 2,
        };
        assert_eq!(TxConflictStatistics::from_transfers(&transfers), expected);
    }
}
