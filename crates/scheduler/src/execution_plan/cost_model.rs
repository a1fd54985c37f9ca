//! Predicts a transaction's run time, and the risk that its outcome is stale, from earlier
//! transactions of its kind.

use super::{ExecutionTime, HEAVY_CALL_NS_MIN};
use alloy_consensus::Transaction as _;
use alloy_primitives::Address;
use blockraft_primitives::{Transaction, VALUE_TRANSFER_GAS, limits::TX_COST_PREDICTION_COUNT_MAX};
use std::collections::{BTreeMap, BTreeSet};

/// Assumed execution time for 1000 gas before any call was measured, in nanoseconds.
const DEFAULT_NS_PER_KILOGAS: u64 = 250;
/// Maximum gas that an unknown call is predicted to use.
const UNKNOWN_CALL_GAS_MAX: u64 = 150_000;
/// Approximate number of transactions that are sampled to estimate the run time of a locally
/// executed block.
const WORK_SAMPLE_TX_COUNT: usize = 64;
/// Minimum mean number of calls per kind (callee and selector) in a block with
/// [few kinds](has_few_call_kinds).
const CALLS_PER_KIND_MIN: usize = 8;
/// Each locally executed block lowers the estimated re-execution rate of its kinds of calls by 1 /
/// `STALE_RATE_DECAY_DIVISOR`.
const STALE_RATE_DECAY_DIVISOR: u64 = 24;
/// Approximate number of transactions that are sampled from a timed execution to update the
/// predicted run time per callee and selector.
const CALIBRATION_SAMPLE_TX_COUNT: usize = 256;
/// In the long run, a new run time measurement has the weight 1 / `SMOOTHING_DIVISOR` in the moving
/// average.
const SMOOTHING_DIVISOR: u64 = 8;
/// Minimum part of the elapsed time that counts as CPU time. A coarse CPU clock reports zero for a
/// short run.
const CPU_PERMILLE_MIN: u64 = 50;
/// Maximum predicted run time of a transaction, in nanoseconds.
const TX_COST_NS_MAX: u64 = 20_000_000_000;

/// The predicted execution time of a transaction.
#[derive(Clone, Copy, Debug)]
pub(super) struct PredictedTxCost {
    /// The transaction's predicted run time on this node, in nanoseconds.
    pub(super) run_ns: u64,
    /// The expected time to re-execute the transaction after a conflict if the block is executed
    /// across members, in nanoseconds.
    pub(super) stale_ns: u64,
    /// Whether the transaction runs code, for much longer than planning and validating it takes.
    pub(super) is_heavy: bool,
    gas: u64,
}

/// The class of a transaction for predicting its run time: a value transfer, a creation, or a
/// callee and selector. Transactions of one kind do the same with different arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum TxCostCategory {
    /// A value transfer without input.
    ValueTransfer,
    /// A contract creation.
    Create,
    /// A call, identified by its callee and the first four bytes of the input, padded with zeros.
    Call(Address, [u8; 4]),
}

impl TxCostCategory {
    /// Classifies a transaction as a value transfer, a creation, or a call of some callee and
    /// selector.
    fn of_transaction(tx: &Transaction) -> Self {
        match tx.to() {
            None => Self::Create,
            Some(_) if tx.input().is_empty() => Self::ValueTransfer,
            Some(to) => {
                let mut selector = [0; 4];
                let len = tx.input().len().min(4);
                selector[..len].copy_from_slice(&tx.input()[..len]);
                Self::Call(to, selector)
            }
        }
    }
}

/// Returns whether a block's calls repeat a small number of callees and selectors.
pub(super) fn has_few_call_kinds(transactions: &[Transaction]) -> bool {
    let calls = transactions
        .iter()
        .map(TxCostCategory::of_transaction)
        .filter(|kind| *kind != TxCostCategory::ValueTransfer);
    let kind_count_max = calls.clone().count() / CALLS_PER_KIND_MIN;
    let mut kinds = BTreeSet::new();
    calls.filter(|kind| kinds.insert(*kind)).nth(kind_count_max).is_none()
}

/// A running mean of measurements.
#[derive(Clone, Copy, Debug, Default)]
struct RunningMean {
    value: u64,
    /// Number of measurements so far, capped at [`SMOOTHING_DIVISOR`].
    count: u64,
}

impl RunningMean {
    /// Adds a measurement. The first one has full weight, later ones a proportional weight, and
    /// none can raise the mean by more than a limited factor: a machine that paused must not change
    /// the whole plan.
    fn add(&mut self, sample: u128) {
        self.count = (self.count + 1).min(SMOOTHING_DIVISOR);
        let ceiling = match self.count {
            1 => TX_COST_NS_MAX,
            _ => self.value.saturating_mul(4).min(TX_COST_NS_MAX),
        };
        let sample = u64::try_from(sample).unwrap_or(u64::MAX).clamp(1, ceiling.max(1));
        self.value = (self.value * (self.count - 1) + sample).div_ceil(self.count);
    }
}

/// Execution time per gas of all measured calls, weighted by their gas.
#[derive(Clone, Copy, Debug, Default)]
struct TimePerGas {
    ns: u128,
    gas: u128,
}

impl TimePerGas {
    /// Adds a measurement of execution time and gas; older ones decay.
    fn add(&mut self, ns: u128, gas: u128) {
        let fade = |sum: u128| sum - sum.div_ceil(u128::from(SMOOTHING_DIVISOR));
        *self = Self { ns: fade(self.ns) + ns, gas: fade(self.gas) + gas };
    }

    fn ns_for(&self, gas: u64) -> u64 {
        let ns = (self.ns * u128::from(gas)).checked_div(self.gas);
        let ns = ns.unwrap_or_else(|| u128::from(gas / 1000 * DEFAULT_NS_PER_KILOGAS));
        u64::try_from(ns).unwrap_or(u64::MAX).clamp(1, TX_COST_NS_MAX)
    }
}

/// The measured gas, run time and re-execution rate of the calls with one callee and selector.
#[derive(Clone, Debug, Default)]
struct CallCostProfile {
    /// Gas used by the latest call.
    gas: u64,
    cost_ns: RunningMean,
    /// The mean run time in nanoseconds, without the time in which the process was not running.
    cpu_ns: RunningMean,
    /// How often such calls recently had to be re-executed after a conflict in distributed blocks,
    /// in permille.
    stale_permille: u64,
    /// The logical time at which this call profile was last used, by which the oldest profiles are
    /// evicted.
    used_at: u64,
}

/// Predicts the run times of transactions from measurements of recent calls with the same callee
/// and selector.
#[derive(Clone, Debug, Default)]
pub(super) struct TxCostModel {
    profiles: BTreeMap<TxCostCategory, CallCostProfile>,
    /// The execution time per gas, which predicts the run time of calls that only other members
    /// have executed.
    time_per_gas: TimePerGas,
    /// The CPU time of this node's runs relative to their elapsed time, in permille.
    cpu_permille: RunningMean,
    clock: u64,
}

impl TxCostModel {
    /// Returns the predicted run time and re-execution time of a transaction.
    pub(super) fn predict(&self, tx: &Transaction) -> PredictedTxCost {
        let kind = TxCostCategory::of_transaction(tx);
        let profile = self.profiles.get(&kind);
        let gas =
            profile.map_or_else(|| tx.gas_limit().min(UNKNOWN_CALL_GAS_MAX), |known| known.gas);
        let measured = profile.filter(|known| known.cost_ns.count > 0);
        let run_ns =
            measured.map_or_else(|| self.time_per_gas.ns_for(gas), |known| known.cost_ns.value);
        let stale_ns = profile.map_or(0, |known| run_ns * known.stale_permille / 1000);
        // Throttling slows planning and validation as much as the call, so it does not make a call
        // heavy.
        let cpu_ns = measured.map_or(run_ns, |known| known.cpu_ns.value);
        let is_heavy = cpu_ns >= HEAVY_CALL_NS_MIN
            && (kind != TxCostCategory::ValueTransfer || gas > VALUE_TRANSFER_GAS);
        PredictedTxCost { run_ns, stale_ns, is_heavy, gas }
    }

    /// Returns the time in which one thread of this node gets `cpu_ns` of CPU time.
    pub(super) fn wall_ns(&self, cpu_ns: u64) -> u64 {
        (cpu_ns * 1000).checked_div(self.cpu_permille.value).unwrap_or(cpu_ns)
    }

    /// Estimates from a sample the total run time of a block's expensive contract calls, in
    /// nanoseconds.
    pub(super) fn heavy_work_ns(&self, transactions: &[Transaction]) -> u64 {
        let step = (transactions.len() / WORK_SAMPLE_TX_COUNT) | 1;
        let costs = transactions.iter().step_by(step).map(|tx| self.predict(tx));
        costs.filter(|cost| cost.is_heavy).map(|cost| cost.run_ns * step as u64).sum()
    }

    /// Records the gas that a transaction used. Returns whether it is of a new kind.
    pub(super) fn record_gas(&mut self, tx: &Transaction, gas_used: u64) -> bool {
        self.clock += 1;
        let kind = TxCostCategory::of_transaction(tx);
        let is_new = !self.profiles.contains_key(&kind);
        if is_new {
            self.evict_oldest_if_full();
        }
        let profile = self.profiles.entry(kind).or_default();
        profile.used_at = self.clock;
        profile.gas = gas_used;
        is_new
    }

    /// Updates the re-execution rates of known callees and selectors with the transactions of a
    /// distributed block, and whether each speculative result passed validation.
    pub(super) fn record_outcomes<'a>(
        &mut self,
        outcomes: impl Iterator<Item = (&'a Transaction, bool)>,
    ) {
        let mut counts: BTreeMap<TxCostCategory, (u64, u64)> = BTreeMap::new();
        for (tx, is_valid) in outcomes {
            let (all, stale) = counts.entry(TxCostCategory::of_transaction(tx)).or_default();
            *all += 1;
            *stale += u64::from(!is_valid);
        }
        for (kind, (all, stale)) in counts {
            if let Some(profile) = self.profiles.get_mut(&kind) {
                profile.stale_permille = profile.stale_permille.midpoint(1000 * stale / all);
            }
        }
    }

    /// Lowers the estimated re-execution rates of the calls in a locally executed block, so that
    /// distribution is eventually tried again.
    pub(super) fn decay_stale_rates<'a>(
        &mut self,
        transactions: impl Iterator<Item = &'a Transaction>,
    ) {
        for kind in transactions.map(TxCostCategory::of_transaction).collect::<BTreeSet<_>>() {
            if let Some(profile) = self.profiles.get_mut(&kind) {
                profile.stale_permille -= profile.stale_permille.div_ceil(STALE_RATE_DECAY_DIVISOR);
            }
        }
    }

    /// Records that one thread of this node took `time` for these transactions.
    pub(super) fn calibrate<'a>(
        &mut self,
        transactions: impl Iterator<Item = &'a Transaction> + Clone,
        time: ExecutionTime,
    ) {
        let mut all_ns = 0;
        let mut calls_ns = 0;
        let mut calls_gas = 0;
        for tx in transactions.clone() {
            let kind = TxCostCategory::of_transaction(tx);
            let PredictedTxCost { run_ns: cost_ns, gas, .. } = self.predict(tx);
            all_ns += u128::from(cost_ns);
            if kind != TxCostCategory::ValueTransfer {
                calls_ns += u128::from(cost_ns);
                calls_gas += u128::from(gas);
            }
        }
        if all_ns == 0 {
            return;
        }
        let actual_ns = u128::from(time.wall_ns.min(TX_COST_NS_MAX));
        let cpu_permille = u128::from(time.cpu_permille.clamp(CPU_PERMILLE_MIN, 1000));
        self.cpu_permille.add(cpu_permille);
        let actual_calls_ns = actual_ns * calls_ns / all_ns;
        // A kind that is rare among many transactions has almost no part in the sum.
        let step = (transactions.clone().count() / CALIBRATION_SAMPLE_TX_COUNT).max(1);
        let sampled: BTreeMap<TxCostCategory, PredictedTxCost> = transactions
            .step_by(step)
            .map(|tx| (TxCostCategory::of_transaction(tx), self.predict(tx)))
            .collect();
        for (kind, PredictedTxCost { run_ns: predicted_ns, gas, .. }) in sampled {
            // Only the sum was measured. Half of it is divided among the calls by their
            // predictions, half by their gas: predictions that were made under another load would
            // otherwise never come into the right proportion.
            let by_prediction = u128::from(predicted_ns) * actual_ns / all_ns;
            let by_gas = match kind {
                TxCostCategory::ValueTransfer => None,
                _ => (u128::from(gas) * actual_calls_ns).checked_div(calls_gas),
            };
            if let Some(profile) = self.profiles.get_mut(&kind) {
                let cost_ns = by_prediction.midpoint(by_gas.unwrap_or(by_prediction));
                profile.cost_ns.add(cost_ns);
                profile.cpu_ns.add(cost_ns * cpu_permille / 1000);
            }
        }
        if calls_gas > 0 {
            self.time_per_gas.add(actual_calls_ns, calls_gas);
        }
    }

    fn evict_oldest_if_full(&mut self) {
        if self.profiles.len() < TX_COST_PREDICTION_COUNT_MAX {
            return;
        }
        // Drops half of them at once, so that it happens rarely.
        let mut used_at: Vec<u64> = self.profiles.values().map(|p| p.used_at).collect();
        used_at.sort_unstable();
        let median = used_at[used_at.len() / 2];
        self.profiles.retain(|_, profile| profile.used_at > median);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::execution_plan::tests::unthrottled;
    use alloy_consensus::TxEip1559;
    use alloy_primitives::{Bytes, TxKind, address};
    use blockraft_test_support::{test_sender_address, unsigned_transaction};

    const TOKEN: Address = address!("5fbdb2315678afecb367f032d93f642f64180aa3");

    fn call(from: u64, selector: u8) -> Transaction {
        let input = vec![selector; 4];
        unsigned_transaction(
            from,
            TxEip1559 {
                gas_limit: 90_000,
                to: TxKind::Call(TOKEN),
                input: Bytes::from(input),
                ..TxEip1559::default()
            },
        )
    }

    #[test]
    fn cost_estimates_track_measured_execution_times() {
        let mut model = TxCostModel::default();
        let tx = call(1, 0xa9);
        assert_eq!(model.predict(&tx).run_ns, 90 * DEFAULT_NS_PER_KILOGAS);
        model.record_gas(&tx, 50_000);
        assert_eq!(model.predict(&tx).run_ns, 50 * DEFAULT_NS_PER_KILOGAS);
        // The first measurement fully replaces the estimate based on gas.
        model.calibrate([&tx, &tx].into_iter(), unthrottled(2_000_000));
        assert_eq!(model.predict(&tx).run_ns, 1_000_000);
        for _ in 0..100 {
            model.calibrate([&tx, &tx].into_iter(), unthrottled(14_000));
        }
        assert!(
            (6_900..=7_300).contains(&model.predict(&tx).run_ns),
            "{}",
            model.predict(&tx).run_ns
        );
        let before = model.predict(&tx).run_ns;
        model.calibrate([&tx].into_iter(), unthrottled(u64::MAX));
        assert!(model.predict(&tx).run_ns < before * 2);
    }

    #[test]
    fn cost_of_an_unseen_call_type_is_estimated_from_gas() {
        let mut model = TxCostModel::default();
        let known = call(1, 0xa9);
        let unknown = call(1, 0x17);
        model.record_gas(&known, 50_000);
        model.record_gas(&unknown, 80_000);
        let value = TxEip1559 { to: TxKind::Call(TOKEN), gas_limit: 21_000, ..Default::default() };
        let value = unsigned_transaction(3, value);
        model.record_gas(&value, 21_000);
        // Plain transfers account for almost none of the measured time and do not affect estimates
        // for calls.
        model.calibrate([&value].into_iter(), unthrottled(1_000));
        assert_eq!(model.predict(&unknown).run_ns, 80 * DEFAULT_NS_PER_KILOGAS);
        model.calibrate(
            [&known, &value].into_iter(),
            unthrottled(4 * 50 * DEFAULT_NS_PER_KILOGAS + 4_000),
        );
        assert_eq!(model.predict(&unknown).run_ns, 4 * 80 * DEFAULT_NS_PER_KILOGAS);
        assert_eq!(model.predict(&known).run_ns, 4 * 50 * DEFAULT_NS_PER_KILOGAS);
        // A local measurement replaces the estimate from gas.
        model.calibrate([&unknown].into_iter(), unthrottled(7_000));
        assert_eq!(model.predict(&unknown).run_ns, 7_000);
    }

    /// One kind was measured while the machine was busy. When it runs together with others, its
    /// estimate converges to what its gas implies.
    #[test]
    fn equally_expensive_call_types_converge_to_equal_cost_estimates() {
        let mut model = TxCostModel::default();
        let calls: Vec<Transaction> = (1..4).map(|selector| call(1, selector)).collect();
        for tx in &calls {
            model.record_gas(tx, 50_000);
        }
        model.calibrate(calls[..1].iter(), unthrottled(900_000));
        model.calibrate(calls[1..].iter(), unthrottled(200_000));
        assert_eq!(model.predict(&calls[0]).run_ns, 900_000);
        (0..30).for_each(|_| model.calibrate(calls.iter(), unthrottled(300_000)));
        let costs: Vec<u64> = calls.iter().map(|tx| model.predict(tx).run_ns).collect();
        assert!(costs.iter().all(|ns| (80_000..160_000).contains(ns)), "{costs:?}");
    }

    #[test]
    fn table_of_execution_time_estimates_is_bounded() {
        let mut model = TxCostModel::default();
        for number in 0..TX_COST_PREDICTION_COUNT_MAX as u64 + 10 {
            let to = TxKind::Call(test_sender_address(number));
            let input = Bytes::from(vec![1, 2, 3, 4]);
            model.record_gas(
                &unsigned_transaction(1, TxEip1559 { to, input, ..Default::default() }),
                1,
            );
        }
        assert!(model.profiles.len() <= TX_COST_PREDICTION_COUNT_MAX);
    }
}
