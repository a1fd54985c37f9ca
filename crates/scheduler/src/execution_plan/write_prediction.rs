//! Predicts the locations that calls will write.
//!
//! Each [hint](BlockTxConflictHints) predicts the intersection of the write sets of its recent
//! calls. A holder thus predicts its balance, a token pair its pool, and a token that is traded in
//! many pools nothing.
//!
//! A number that has not been seen yet, such as the id of a new auction, groups its calls if
//! earlier values of its parameter predicted locations.

use super::{
    ObservedStateWrite,
    call_conflict_hints::{
        BlockTxConflictHints, ConflictPredictionFeature, callee, location_fingerprint,
    },
    conflict_groups::PredictedTxConflicts,
    flattened_vec::FlattenedPerTxLists,
};
use alloy_consensus::Transaction as _;
use alloy_primitives::map::{HashMap, HashSet};
use blockraft_primitives::{Transaction, limits::TX_WRITE_PREDICTION_BYTES_MAX};
use std::{cmp::Reverse, collections::BTreeMap};

/// Number of similar calls after which the intersection of their write sets is trusted as a
/// prediction.
const TRUSTED_CALL_COUNT: u32 = 3;
/// Number of calls after which the intersection of similar calls' write sets starts afresh, so that
/// a prediction can gain locations again.
const OBSERVATION_WINDOW_CALL_COUNT: u32 = 32;
/// Maximum number of accounts and slots that one call feature is predicted to write.
const PREDICTED_LOCATION_COUNT_MAX: usize = 8;
/// Maximum number of call features in each of the write predictor's two hash tables (young and
/// old). A hash table allocates less than 2.5 times the size of its entries.
const HINTS_PER_GENERATION_MAX: usize =
    TX_WRITE_PREDICTION_BYTES_MAX / 5 / size_of::<(u64, ObservedStateWriteStats)>();

/// Predicts the accounts and slots that calls will write, from the writes of recent calls with the
/// same features (hints). When the young generation is full, it replaces the old one.
#[derive(Clone, Debug, Default)]
pub(super) struct StateWritePredictor {
    young: HashMap<u64, ObservedStateWriteStats>,
    old: HashMap<u64, ObservedStateWriteStats>,
}

/// The observed writes of the calls that share one feature, or whether one call parameter predicts
/// writes.
#[derive(Clone, Copy, Debug, Default)]
struct ObservedStateWriteStats {
    prediction: StateWritePrediction,
    /// The accounts and slots that every call in the current observation window wrote.
    common_writes: Option<StateLocationSet>,
    /// Number of calls in the current window of write observations.
    call_count: u32,
}

#[derive(Clone, Copy, Debug, Default)]
enum StateWritePrediction {
    /// Too few calls have been observed to predict their writes.
    #[default]
    Unknown,
    /// The calls with this feature write no common account or slot.
    Independent,
    /// The calls with this feature write common accounts or slots. Those that a more frequent hint
    /// predicts are omitted.
    Writes(StateLocationSet),
    /// Calls with the same value of this parameter write common locations.
    KeyParameter,
}

/// A small set of fingerprints of accounts and storage slots.
#[derive(Clone, Copy, Debug, Default)]
struct StateLocationSet {
    values: [u32; PREDICTED_LOCATION_COUNT_MAX],
    len: u8,
}

impl StateWritePredictor {
    /// Predicts the conflicts among a block's transactions, which have these costs.
    ///
    /// A sender's account is a key only if one of its transactions is expected to read it exactly.
    /// Otherwise its transactions commute with each other, and with payments to it.
    pub(super) fn predict_conflicts(
        &self,
        transactions: &[Transaction],
        costs_ns: Vec<u64>,
    ) -> PredictedTxConflicts {
        let hints = BlockTxConflictHints::new(transactions.iter());
        let sender_key = |tx: &Transaction| location_fingerprint(tx.signer(), None);
        let senders: HashSet<u32> = transactions.iter().map(sender_key).collect();
        let hint_keys = self.keys_by_hint(&hints, &costs_ns, &senders);
        let hint_keys: Vec<&[u32]> = hint_keys.iter().collect();
        let observing = transactions.iter().filter(|tx| observes_sender(tx));
        let exact: HashSet<u32> = observing.map(sender_key).collect();

        let mut keys = FlattenedPerTxLists::default();
        for (tx, tx_hints) in transactions.iter().zip(hints.by_transaction.iter()) {
            let paid =
                tx.to().filter(|_| !tx.value().is_zero()).map(|to| location_fingerprint(to, None));
            let accounts = paid.into_iter().chain([sender_key(tx)]);
            let hinted = tx_hints.iter().flat_map(|hint| hint_keys[*hint as usize]).copied();
            keys.push(accounts.filter(|account| exact.contains(account)).chain(hinted));
        }
        PredictedTxConflicts::new(&keys, costs_ns)
    }

    /// Returns, for each distinct call feature, the fingerprints of the state on which its calls
    /// are predicted to conflict.
    fn keys_by_hint(
        &self,
        hints: &BlockTxConflictHints,
        costs_ns: &[u64],
        senders: &HashSet<u32>,
    ) -> FlattenedPerTxLists {
        let total_ns: u64 = costs_ns.iter().sum();
        let mut work_ns = vec![0; hints.distinct.len()];
        for (tx_hints, cost_ns) in hints.by_transaction.iter().zip(costs_ns) {
            tx_hints.iter().for_each(|hint| work_ns[*hint as usize] += cost_ns);
        }
        let mut keys = FlattenedPerTxLists::default();
        for (hint, work_ns) in hints.distinct.iter().zip(work_ns) {
            let prediction = self.stats_of(hint.id).prediction;
            // An unverified assumption must not serialize most of the block.
            let is_minor = work_ns <= total_ns / 2;
            let has_key = match (prediction, hint.feature) {
                (StateWritePrediction::Unknown, ConflictPredictionFeature::Callee) => is_minor,
                (StateWritePrediction::Unknown, ConflictPredictionFeature::Address(it)) => {
                    is_minor || senders.contains(&it)
                }
                // In the first block of a kind, the tokens in batches would join most of them.
                (StateWritePrediction::Unknown, ConflictPredictionFeature::NestedAddress(kind))
                    if is_minor =>
                {
                    !matches!(self.stats_of(kind).prediction, StateWritePrediction::Unknown)
                }
                (StateWritePrediction::Unknown, ConflictPredictionFeature::Number(parameter))
                    if hint.call_count > 1 =>
                {
                    is_minor
                        && matches!(
                            self.stats_of(parameter).prediction,
                            StateWritePrediction::KeyParameter
                        )
                }
                // The key links these calls to the callee's other kinds, which may still be
                // unknown.
                (StateWritePrediction::Writes(_), feature) => feature.is_address(),
                _ => false,
            };
            let locations = match &prediction {
                StateWritePrediction::Writes(locations) => locations.as_slice(),
                StateWritePrediction::Unknown
                | StateWritePrediction::Independent
                | StateWritePrediction::KeyParameter => &[],
            };
            keys.push(locations.iter().copied().chain(has_key.then_some(hint.key)));
        }
        keys
    }

    /// Updates the write predictions with the actual writes of a block's successful transactions.
    pub(super) fn learn(&mut self, transactions: &[Transaction], writes: &[ObservedStateWrite]) {
        let (calls, write_sets) = write_sets(transactions, writes);
        let hints = BlockTxConflictHints::new(calls.into_iter());
        let mut records: Vec<_> =
            hints.distinct.iter().map(|hint| self.stats_of(hint.id)).collect();
        for (tx_hints, written) in hints.by_transaction.iter().zip(write_sets.iter()) {
            for hint in tx_hints {
                records[*hint as usize].observe(hints.distinct[*hint as usize].feature, written);
            }
        }
        records.iter_mut().for_each(ObservedStateWriteStats::finish_block);
        attribute_locations(&hints, &mut records);
        let parameters = classify_parameters(&hints, &records);
        for (id, record) in hints.distinct.iter().map(|hint| hint.id).zip(records).chain(parameters)
        {
            if self.young.len() >= HINTS_PER_GENERATION_MAX {
                std::mem::swap(&mut self.young, &mut self.old);
                self.young.clear();
            }
            self.young.insert(id, record);
        }
    }

    fn stats_of(&self, id: u64) -> ObservedStateWriteStats {
        self.young.get(&id).or_else(|| self.old.get(&id)).copied().unwrap_or_default()
    }
}

/// Returns whether a transaction probably observes its sender's account: it creates a contract,
/// runs the sender's delegated code, or has an authorization with the sender's next nonce.
fn observes_sender(tx: &Transaction) -> bool {
    let mut authorizations = tx.authorization_list().into_iter().flatten();
    tx.is_create()
        || tx.to() == Some(tx.signer()) && !tx.input().is_empty()
        || authorizations.any(|authorization| authorization.nonce == tx.nonce().wrapping_add(1))
}

/// Returns the contract calls among the transactions with recorded writes, and the accounts and
/// slots that each wrote besides its sender's account.
fn write_sets<'a>(
    transactions: &'a [Transaction],
    writes: &[ObservedStateWrite],
) -> (Vec<&'a Transaction>, FlattenedPerTxLists) {
    let mut calls = Vec::new();
    let mut sets = FlattenedPerTxLists::default();
    for tx_writes in writes.chunk_by(|a, b| a.0 == b.0) {
        let Some(tx) = transactions.get(tx_writes[0].0).filter(|tx| callee(tx).is_some()) else {
            continue;
        };
        let others =
            tx_writes.iter().filter(|(_, address, slot)| slot.is_some() || *address != tx.signer());
        sets.push(others.map(|(_, address, slot)| location_fingerprint(*address, *slot)));
        calls.push(tx);
    }
    // An intersection begins with the first few locations of a set, which must include the
    // contended ones.
    let has_long_set = sets.iter().any(|set| set.len() > PREDICTED_LOCATION_COUNT_MAX);
    (calls, if has_long_set { sort_by_frequency(&sets) } else { sets })
}

/// Sorts each write set so that the accounts and slots with the most writers come first.
fn sort_by_frequency(sets: &FlattenedPerTxLists) -> FlattenedPerTxLists {
    let mut counts: HashMap<u32, u32> = HashMap::default();
    sets.iter().flatten().for_each(|location| *counts.entry(*location).or_default() += 1);
    let mut sorted = FlattenedPerTxLists::default();
    let mut ranked = Vec::new();
    for set in sets.iter() {
        ranked.extend(set.iter().map(|location| (Reverse(counts[location]), *location)));
        ranked.sort_unstable();
        sorted.push(ranked.drain(..).map(|(_, location)| location));
    }
    sorted
}

/// Attributes each written account or slot to the most frequent of a call's features that predicts
/// it. Otherwise a trader would predict its last liquidity pool, and would join that pool's group
/// to the group of its next one.
fn attribute_locations(hints: &BlockTxConflictHints, records: &mut [ObservedStateWriteStats]) {
    let mut ranked = Vec::new();
    let mut taken = Vec::new();
    for tx_hints in hints.by_transaction.iter() {
        ranked.extend(tx_hints.iter().map(|hint| *hint as usize));
        ranked.sort_by_key(|hint| Reverse(hints.distinct[*hint].call_count));
        taken.clear();
        for hint in ranked.drain(..) {
            let StateWritePrediction::Writes(locations) = &mut records[hint].prediction else {
                continue;
            };
            locations.retain(|location| !taken.contains(location));
            if hints.distinct[hint].call_count >= TRUSTED_CALL_COUNT {
                taken.extend_from_slice(locations.as_slice());
            }
        }
    }
}

/// Classifies each call parameter whose values recur in a block by whether it predicts writes. It
/// is a key if most of those values predict locations.
fn classify_parameters(
    hints: &BlockTxConflictHints,
    records: &[ObservedStateWriteStats],
) -> Vec<(u64, ObservedStateWriteStats)> {
    let mut votes: BTreeMap<u64, i64> = BTreeMap::new();
    for (hint, record) in hints.distinct.iter().zip(records) {
        if let ConflictPredictionFeature::Number(parameter) = hint.feature
            && hint.call_count >= TRUSTED_CALL_COUNT
        {
            let is_key =
                matches!(record.prediction, StateWritePrediction::Writes(set) if set.len > 0);
            *votes.entry(parameter).or_default() += if is_key { 1 } else { -1 };
        }
    }
    let classify = |(parameter, votes): (u64, i64)| {
        let prediction = if votes > 0 {
            StateWritePrediction::KeyParameter
        } else {
            StateWritePrediction::Independent
        };
        (parameter, ObservedStateWriteStats { prediction, ..ObservedStateWriteStats::default() })
    };
    votes.into_iter().map(classify).collect()
}

impl ObservedStateWriteStats {
    fn observe(&mut self, feature: ConflictPredictionFeature, written: &[u32]) {
        self.call_count += 1;
        match &mut self.common_writes {
            // A call without effect, such as a transfer of zero tokens, does not make a holder's
            // other calls independent.
            _ if written.is_empty() && feature.is_address() => {}
            Some(common) => common.retain(|location| written.contains(location)),
            None => self.common_writes = Some(StateLocationSet::new(written.iter())),
        }
    }

    fn finish_block(&mut self) {
        if self.call_count >= TRUSTED_CALL_COUNT {
            let common = self.common_writes.filter(|common| common.len > 0);
            self.prediction =
                common.map_or(StateWritePrediction::Independent, StateWritePrediction::Writes);
        }
        if self.call_count >= OBSERVATION_WINDOW_CALL_COUNT {
            self.common_writes = None;
            self.call_count = 0;
        }
    }
}

impl StateLocationSet {
    /// Creates a set of the first [`PREDICTED_LOCATION_COUNT_MAX`] fingerprints of accounts and
    /// slots.
    fn new<'a>(locations: impl Iterator<Item = &'a u32>) -> Self {
        let mut set = Self::default();
        for (value, location) in set.values.iter_mut().zip(locations) {
            *value = *location;
            set.len += 1;
        }
        set
    }

    fn as_slice(&self) -> &[u32] {
        &self.values[..usize::from(self.len)]
    }

    fn retain(&mut self, keep: impl Fn(&u32) -> bool) {
        *self = Self::new(self.as_slice().iter().filter(|location| keep(location)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::execution_plan::tests::{CONTRACT, call, number};

    #[test]
    fn cache_of_predicted_storage_writes_is_bounded_and_keeps_entries_in_use() {
        let mut model = StateWritePredictor::default();
        let regular = [call(1, &[])];
        for round in 0..3 * HINTS_PER_GENERATION_MAX as u64 / 12 {
            let words: Vec<_> = (0..12).map(|offset| number(12 * round + offset)).collect();
            model.learn(&[call(1, &words)], &[(0, CONTRACT, None)]);
        }
        let buckets = (model.young.capacity() + model.old.capacity()) * 8 / 7;
        assert!(
            buckets * (size_of::<(u64, ObservedStateWriteStats)>() + 1)
                <= TX_WRITE_PREDICTION_BYTES_MAX
        );
        assert_eq!(model.old.len(), HINTS_PER_GENERATION_MAX);
        let kind = BlockTxConflictHints::new(regular.iter()).distinct[0];
        assert!(matches!(model.stats_of(kind.id).prediction, StateWritePrediction::Writes(_)));
    }
}
