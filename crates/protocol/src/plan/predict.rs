//! Predicts what a transaction will cost and write, from earlier ones of its kind.
//!
//! The slots that a call writes depend on its sender and arguments. Observed writes are matched with Solidity's mappings of
//! these words (`balances[to]`, `allowance[from][spender]`) and with fixed slots. Each match becomes a [`WriteRule`], which
//! predicts a write of the next call of that kind.

use alloy_consensus::Transaction as _;
use alloy_primitives::{Address, B256, U256, keccak256};
use blockraft_primitives::{Transaction, limits::PREDICTED_KIND_COUNT_MAX};
use std::collections::BTreeMap;

/// Assumed time for 1000 gas before one was measured, nanoseconds.
const NS_PER_KILOGAS: u64 = 250;
/// Gas of a transfer to an account without code.
const TRANSFER_GAS: u64 = 21_000;
/// Most gas that an unknown call is predicted to use.
const UNKNOWN_GAS_MAX: u64 = 150_000;
/// Arguments of a call that are matched.
const ARGUMENT_COUNT_MAX: usize = 4;
/// Declaration slots of mappings that are tried.
const MAPPING_SLOT_COUNT: u64 = 12;
/// Rules of one kind.
const RULE_COUNT_MAX: usize = 12;
/// Calls of a kind whose writes are all matched; later only one in [`SAMPLE_INTERVAL`].
const EAGER_SAMPLE_COUNT: u64 = 16;
/// See [`EAGER_SAMPLE_COUNT`].
const SAMPLE_INTERVAL: u64 = 64;
/// Confidence of a new rule; the rule is dropped at 0.
const CONFIDENCE_NEW: u8 = 2;
/// Greatest confidence.
const CONFIDENCE_MAX: u8 = 6;
/// Approximate number of transactions of a measurement whose kinds are corrected.
const CALIBRATED_COUNT: usize = 256;
/// In the long run, a new measurement has the weight 1 / `SMOOTHING`.
const SMOOTHING: u64 = 8;
/// Greatest predicted cost of a transaction, nanoseconds.
const COST_NS_MAX: u64 = 20_000_000_000;

/// The locations that a transaction wrote, without pure credits: those never conflict.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteSet {
    /// The written locations, in any order.
    pub locations: Vec<WriteLocation>,
}

/// A location in the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WriteLocation {
    /// Balance, nonce or code.
    Account(Address),
    /// A storage slot.
    Slot(Address, U256),
}

/// The kind of a transaction. Transactions of one kind do the same with different arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CallKind {
    /// Value without a call.
    Transfer,
    /// A contract is made.
    Create,
    /// Callee and the first four bytes of the input, padded with zeros.
    Call(Address, [u8; 4]),
}

impl CallKind {
    /// The kind of a transaction.
    pub fn of(tx: &Transaction) -> Self {
        match tx.to() {
            None => Self::Create,
            Some(_) if tx.input().is_empty() => Self::Transfer,
            Some(to) => {
                let mut selector = [0; 4];
                let len = tx.input().len().min(4);
                selector[..len].copy_from_slice(&tx.input()[..len]);
                Self::Call(to, selector)
            }
        }
    }
}

/// An input of a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Word {
    Sender,
    Argument(u8),
}

/// A location that calls of one kind write, as a function of sender and arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum WriteRule {
    Account(Address),
    AccountOf(Word),
    Slot(Address, U256),
    /// `keccak256(key . slot)` of a contract.
    Entry(Address, u64, Word),
    /// An entry of an entry: `keccak256(inner . keccak256(outer . slot))`.
    Nested(Address, u64, Word, Word),
}

/// A running mean of measurements.
#[derive(Clone, Copy, Debug, Default)]
struct RunningMean {
    value: u64,
    /// Up to [`SMOOTHING`].
    count: u64,
}

impl RunningMean {
    /// Adds a measurement. The first one counts in full, the next ones for their part, and none can raise the mean by more than a
    /// limited factor: a machine that paused must not change the whole plan.
    fn add(&mut self, sample: u128) {
        self.count = (self.count + 1).min(SMOOTHING);
        let ceiling = match self.count {
            1 => COST_NS_MAX,
            _ => self.value.saturating_mul(4).min(COST_NS_MAX),
        };
        let sample = u64::try_from(sample).unwrap_or(u64::MAX).clamp(1, ceiling.max(1));
        self.value = (self.value * (self.count - 1) + sample).div_ceil(self.count);
    }
}

/// Time per gas of all measured calls, weighted by their gas.
#[derive(Clone, Copy, Debug, Default)]
struct GasRate {
    ns: u128,
    gas: u128,
}

impl GasRate {
    /// Adds a measurement; older ones decay.
    fn add(&mut self, ns: u128, gas: u128) {
        let fade = |sum: u128| sum - sum.div_ceil(u128::from(SMOOTHING));
        *self = Self { ns: fade(self.ns) + ns, gas: fade(self.gas) + gas };
    }

    fn ns_for(&self, gas: u64) -> u64 {
        let ns = (self.ns * u128::from(gas)).checked_div(self.gas);
        let ns = ns.unwrap_or_else(|| u128::from(gas / 1000 * NS_PER_KILOGAS));
        u64::try_from(ns).unwrap_or(u64::MAX).clamp(1, COST_NS_MAX)
    }
}

#[derive(Clone, Debug, Default)]
/// The measurements of one kind of call.
struct CallProfile {
    /// Gas used by the latest call.
    gas: u64,
    cost_ns: RunningMean,
    /// Calls whose writes were observed.
    observed: u64,
    /// The learned write rules, each with its confidence.
    rules: Vec<(WriteRule, u8)>,
    /// When the kind was last used, to drop the oldest.
    used_at: u64,
}

/// Predicts costs and writes.
#[derive(Clone, Debug, Default)]
pub struct Predictor {
    profiles: BTreeMap<CallKind, CallProfile>,
    /// For kinds that only other members have run.
    rate: GasRate,
    clock: u64,
}

impl Predictor {
    /// Predicted cost on this node, nanoseconds.
    pub fn cost_ns(&self, tx: &Transaction) -> u64 {
        self.predict(tx, CallKind::of(tx)).0
    }

    /// Whether a transaction is predicted to move ether and run no code.
    pub fn is_plain_transfer(&self, tx: &Transaction) -> bool {
        let kind = CallKind::of(tx);
        kind == CallKind::Transfer && self.predict(tx, kind).1 <= TRANSFER_GAS
    }

    /// Predicted nanoseconds and gas.
    fn predict(&self, tx: &Transaction, kind: CallKind) -> (u64, u64) {
        match self.profiles.get(&kind) {
            Some(profile) if profile.cost_ns.count > 0 => (profile.cost_ns.value, profile.gas),
            Some(profile) => (self.rate.ns_for(profile.gas), profile.gas),
            None => {
                let gas = tx.gas_limit().min(UNKNOWN_GAS_MAX);
                (self.rate.ns_for(gas), gas)
            }
        }
    }

    /// Fingerprints of the locations that a transaction will probably write, its sender's account first.
    pub fn predicted_writes(&self, tx: &Transaction) -> Vec<u64> {
        let mut writes = vec![fingerprint(0, tx.signer(), &[])];
        if let CallKind::Call(callee, _) = CallKind::of(tx) {
            match self.profiles.get(&CallKind::of(tx)).filter(|profile| profile.observed > 0) {
                Some(profile) => writes.extend(profile.predicted_writes(tx)),
                None => writes.extend(assumed_writes(tx, callee)),
            }
        }
        writes
    }

    /// See [`super::Planner::learn`].
    pub fn learn(&mut self, tx: &Transaction, gas_used: u64, writes: Option<&WriteSet>) {
        self.clock += 1;
        let kind = CallKind::of(tx);
        if !self.profiles.contains_key(&kind) {
            self.make_room();
            self.profiles.insert(kind, CallProfile::default());
        }
        let Some(profile) = self.profiles.get_mut(&kind) else { return };
        profile.used_at = self.clock;
        profile.gas = gas_used;
        if let (Some(writes), CallKind::Call(..)) = (writes, kind) {
            profile.observed += 1;
            if profile.observed <= EAGER_SAMPLE_COUNT
                || profile.observed.is_multiple_of(SAMPLE_INTERVAL)
            {
                profile.observe(tx, writes);
            }
        }
    }

    /// See [`super::Planner::calibrate`].
    pub fn calibrate<'a>(
        &mut self,
        transactions: impl Iterator<Item = &'a Transaction> + Clone,
        actual_ns: u64,
    ) {
        let (mut all_ns, mut calls_ns, mut calls_gas) = (0, 0, 0);
        for tx in transactions.clone() {
            let kind = CallKind::of(tx);
            let (cost_ns, gas) = self.predict(tx, kind);
            all_ns += u128::from(cost_ns);
            if kind != CallKind::Transfer {
                calls_ns += u128::from(cost_ns);
                calls_gas += u128::from(gas);
            }
        }
        if all_ns == 0 {
            return;
        }
        let actual_ns = u128::from(actual_ns.min(COST_NS_MAX));
        let actual_calls_ns = actual_ns * calls_ns / all_ns;
        // A kind that is rare among many transactions has almost no part in the sum.
        let step = (transactions.clone().count() / CALIBRATED_COUNT).max(1);
        let sampled: BTreeMap<CallKind, (u64, u64)> = transactions
            .step_by(step)
            .map(|tx| (CallKind::of(tx), self.predict(tx, CallKind::of(tx))))
            .collect();
        for (kind, (predicted_ns, gas)) in sampled {
            // Only the sum was measured. Half of it is divided among the calls by their predictions, half by their gas:
            // predictions that were made under another load would otherwise never come into the right proportion.
            let by_prediction = u128::from(predicted_ns) * actual_ns / all_ns;
            let by_gas = match kind {
                CallKind::Transfer => None,
                _ => (u128::from(gas) * actual_calls_ns).checked_div(calls_gas),
            };
            if let Some(profile) = self.profiles.get_mut(&kind) {
                profile.cost_ns.add(by_prediction.midpoint(by_gas.unwrap_or(by_prediction)));
            }
        }
        if calls_gas > 0 {
            self.rate.add(actual_calls_ns, calls_gas);
        }
    }

    fn make_room(&mut self) {
        if self.profiles.len() < PREDICTED_KIND_COUNT_MAX {
            return;
        }
        // Drops half of them at once, so that it happens rarely.
        let mut used_at: Vec<u64> = self.profiles.values().map(|p| p.used_at).collect();
        used_at.sort_unstable();
        let median = used_at[used_at.len() / 2];
        self.profiles.retain(|_, profile| profile.used_at > median);
    }
}

impl CallProfile {
    fn predicted_writes(&self, tx: &Transaction) -> impl Iterator<Item = u64> {
        self.rules.iter().filter_map(|(rule, _)| rule.fingerprint(tx))
    }

    fn observe(&mut self, tx: &Transaction, writes: &WriteSet) {
        let mut found: Vec<WriteRule> = Vec::new();
        let sender = WriteLocation::Account(tx.signer());
        for write in writes.locations.iter().filter(|write| **write != sender) {
            let known = self.rules.iter().map(|(rule, _)| *rule);
            let rule = known
                .clone()
                .find(|rule| rule.location(tx) == Some(*write))
                .unwrap_or_else(|| explain(tx, write));
            found.push(rule);
        }
        for (rule, confidence) in &mut self.rules {
            let hit = found.contains(rule);
            *confidence = if hit { (*confidence + 1).min(CONFIDENCE_MAX) } else { *confidence - 1 };
        }
        self.rules.retain(|(_, confidence)| *confidence > 0);
        for rule in found {
            let known = self.rules.iter().any(|(known, _)| *known == rule);
            if !known && self.rules.len() < RULE_COUNT_MAX {
                self.rules.push((rule, CONFIDENCE_NEW));
            }
        }
    }
}

impl Word {
    fn of(self, tx: &Transaction) -> Option<B256> {
        match self {
            Self::Sender => Some(tx.signer().into_word()),
            Self::Argument(at) => {
                let from = 4 + 32 * usize::from(at);
                tx.input().get(from..from + 32).map(B256::from_slice)
            }
        }
    }

    /// Returns all rule inputs: the sender and each matched argument.
    fn all() -> impl Iterator<Item = Self> + Clone {
        let arguments = (0..ARGUMENT_COUNT_MAX as u8).map(Self::Argument);
        std::iter::once(Self::Sender).chain(arguments)
    }
}

impl WriteRule {
    /// The location that a transaction will write by this rule.
    fn location(self, tx: &Transaction) -> Option<WriteLocation> {
        Some(match self {
            Self::Account(address) => WriteLocation::Account(address),
            Self::AccountOf(word) => WriteLocation::Account(Address::from_word(word.of(tx)?)),
            Self::Slot(contract, slot) => WriteLocation::Slot(contract, slot),
            Self::Entry(contract, at, key) => {
                WriteLocation::Slot(contract, entry(key.of(tx)?, slot_word(at)).into())
            }
            Self::Nested(contract, at, outer, inner) => {
                let outer = entry(outer.of(tx)?, slot_word(at));
                WriteLocation::Slot(contract, entry(inner.of(tx)?, outer).into())
            }
        })
    }

    /// A fingerprint of that location without Solidity's hashing: two rules of one contract that lead to one slot are nearly
    /// always the same rule.
    fn fingerprint(self, tx: &Transaction) -> Option<u64> {
        Some(match self {
            Self::Account(address) => fingerprint(0, address, &[]),
            Self::AccountOf(word) => fingerprint(0, Address::from_word(word.of(tx)?), &[]),
            Self::Slot(contract, slot) => fingerprint(1, contract, &[slot.into()]),
            Self::Entry(contract, at, key) => {
                fingerprint(2, contract, &[slot_word(at), key.of(tx)?])
            }
            Self::Nested(contract, at, outer, inner) => {
                fingerprint(3, contract, &[slot_word(at), outer.of(tx)?, inner.of(tx)?])
            }
        })
    }
}

/// Finds the rule behind a write.
fn explain(tx: &Transaction, write: &WriteLocation) -> WriteRule {
    match *write {
        WriteLocation::Account(address) => Word::all()
            .find(|word| word.of(tx) == Some(address.into_word()))
            .map_or(WriteRule::Account(address), WriteRule::AccountOf),
        WriteLocation::Slot(contract, slot) => explain_slot(tx, contract, slot),
    }
}

fn explain_slot(tx: &Transaction, contract: Address, slot: U256) -> WriteRule {
    let fixed = WriteRule::Slot(contract, slot);
    if slot < U256::from(1 << 16) {
        return fixed;
    }
    let target = B256::from(slot);
    let words = Word::all().filter_map(|word| Some((word, word.of(tx)?)));
    let mut outers = Vec::new();
    for (word, value) in words.clone() {
        for at in 0..MAPPING_SLOT_COUNT {
            let hashed = entry(value, slot_word(at));
            if hashed == target {
                return WriteRule::Entry(contract, at, word);
            }
            outers.push((at, word, hashed));
        }
    }
    for (at, outer, hashed) in outers {
        for (inner, value) in words.clone() {
            if inner != outer && entry(value, hashed) == target {
                return WriteRule::Nested(contract, at, outer, inner);
            }
        }
    }
    fixed
}

/// The writes of a call whose kind was never observed: those of its access list; without one, all calls of the contract are
/// assumed to conflict.
fn assumed_writes(tx: &Transaction, callee: Address) -> Vec<u64> {
    let listed = tx.access_list().filter(|list| !list.is_empty());
    let Some(list) = listed else { return vec![fingerprint(4, callee, &[])] };
    let slots = list.iter().flat_map(|item| {
        item.storage_keys.iter().map(|slot| fingerprint(1, item.address, &[*slot]))
    });
    slots.collect()
}

/// The slot of `mapping[key]` in Solidity.
fn entry(key: B256, mapping: B256) -> B256 {
    let mut bytes = [0; 64];
    bytes[..32].copy_from_slice(key.as_slice());
    bytes[32..].copy_from_slice(mapping.as_slice());
    keccak256(bytes)
}

fn slot_word(at: u64) -> B256 {
    U256::from(at).into()
}

/// A fingerprint of a location. A collision only puts two transactions together without need.
fn fingerprint(tag: u64, address: Address, words: &[B256]) -> u64 {
    let mut mixed = tag;
    let mut mix = |bytes: &[u8]| {
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            mixed = (mixed.rotate_left(5) ^ u64::from_le_bytes(word))
                .wrapping_mul(0x517c_c1b7_2722_0a95);
        }
    };
    mix(address.as_slice());
    for word in words {
        mix(word.as_slice());
    }
    mixed ^ (mixed >> 32)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{sender, unsigned_transaction};
    use alloy_consensus::TxEip1559;
    use alloy_eips::eip2930::{AccessList, AccessListItem};
    use alloy_primitives::{Bytes, TxKind, address};

    const TOKEN: Address = address!("5fbdb2315678afecb367f032d93f642f64180aa3");

    fn call(from: u64, selector: u8, arguments: &[B256]) -> Transaction {
        let mut input = vec![selector; 4];
        arguments.iter().for_each(|word| input.extend_from_slice(word.as_slice()));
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

    fn balance(of: Address) -> WriteLocation {
        WriteLocation::Slot(TOKEN, entry(of.into_word(), slot_word(3)).into())
    }

    fn transfer_to(from: u64, to: u64) -> (Transaction, WriteSet) {
        let tx = call(from, 0xa9, &[sender(to).into_word(), B256::with_last_byte(1)]);
        let account = WriteLocation::Account(sender(from));
        (tx, WriteSet { locations: vec![account, balance(sender(from)), balance(sender(to))] })
    }

    #[test]
    fn a_token_transfer_is_predicted_to_write_both_balances() {
        let mut predictor = Predictor::default();
        let (tx, writes) = transfer_to(1, 2);
        // Nothing was observed: all calls of the contract are assumed to conflict.
        let common = predictor.predicted_writes(&tx)[1];
        assert!(predictor.predicted_writes(&transfer_to(3, 4).0).contains(&common));
        predictor.learn(&tx, 50_000, Some(&writes));

        let writes = |from, to| predictor.predicted_writes(&transfer_to(from, to).0);
        let conflict = |a: Vec<u64>, b: Vec<u64>| a.iter().any(|write| b.contains(write));
        assert_eq!(writes(3, 4).len(), 3);
        assert!(!conflict(writes(3, 4), writes(5, 6)));
        assert!(conflict(writes(3, 4), writes(5, 4)), "one recipient");
        assert!(conflict(writes(3, 4), writes(4, 6)), "recipient and sender");
    }

    #[test]
    fn nested_mappings_and_fixed_slots_are_found() {
        let owner = sender(8).into_word();
        let allowance = entry(sender(1).into_word(), entry(owner, slot_word(4)));
        let tx = call(1, 0x23, &[owner, sender(9).into_word()]);
        let slot = |slot: B256| WriteLocation::Slot(TOKEN, slot.into());
        assert_eq!(
            explain(&tx, &slot(allowance)),
            WriteRule::Nested(TOKEN, 4, Word::Argument(0), Word::Sender)
        );
        assert_eq!(explain(&tx, &slot(slot_word(6))), WriteRule::Slot(TOKEN, U256::from(6)));
        let other = slot(B256::repeat_byte(0xee));
        assert_eq!(explain(&tx, &other), WriteRule::Slot(TOKEN, B256::repeat_byte(0xee).into()));
        for location in [slot(allowance), other, WriteLocation::Account(sender(9))] {
            assert_eq!(explain(&tx, &location).location(&tx), Some(location));
        }
    }

    #[test]
    fn a_rule_that_no_longer_holds_is_dropped() {
        let mut predictor = Predictor::default();
        let (tx, mut writes) = transfer_to(1, 2);
        writes.locations.push(WriteLocation::Slot(TOKEN, U256::MAX));
        predictor.learn(&tx, 50_000, Some(&writes));
        assert_eq!(predictor.predicted_writes(&tx).len(), 4);
        for _ in 0..2 {
            let (tx, writes) = transfer_to(3, 4);
            predictor.learn(&tx, 50_000, Some(&writes));
        }
        assert_eq!(predictor.predicted_writes(&tx).len(), 3);
    }

    #[test]
    fn the_access_list_of_an_unknown_call_is_its_prediction() {
        let listed = |slot: u8| {
            let storage_keys = vec![B256::with_last_byte(slot)];
            unsigned_transaction(
                1,
                TxEip1559 {
                    to: TxKind::Call(TOKEN),
                    input: Bytes::from(vec![1, 2, 3, 4]),
                    access_list: AccessList(vec![AccessListItem { address: TOKEN, storage_keys }]),
                    ..TxEip1559::default()
                },
            )
        };
        let predictor = Predictor::default();
        assert_eq!(predictor.predicted_writes(&listed(1)).len(), 2);
        assert_ne!(
            predictor.predicted_writes(&listed(1))[1],
            predictor.predicted_writes(&listed(2))[1]
        );
    }

    #[test]
    fn costs_follow_what_is_measured() {
        let mut predictor = Predictor::default();
        let (tx, _) = transfer_to(1, 2);
        assert_eq!(predictor.cost_ns(&tx), 90 * NS_PER_KILOGAS);
        predictor.learn(&tx, 50_000, None);
        assert_eq!(predictor.cost_ns(&tx), 50 * NS_PER_KILOGAS);
        // The first measurement fully replaces the estimate based on gas.
        predictor.calibrate([&tx, &tx].into_iter(), 2_000_000);
        assert_eq!(predictor.cost_ns(&tx), 1_000_000);
        for _ in 0..100 {
            predictor.calibrate([&tx, &tx].into_iter(), 14_000);
        }
        assert!((6_900..=7_300).contains(&predictor.cost_ns(&tx)), "{}", predictor.cost_ns(&tx));
        let before = predictor.cost_ns(&tx);
        predictor.calibrate([&tx].into_iter(), u64::MAX);
        assert!(predictor.cost_ns(&tx) < before * 2);
    }

    #[test]
    fn a_kind_that_never_ran_here_is_priced_by_its_gas() {
        let mut predictor = Predictor::default();
        let (known, _) = transfer_to(1, 2);
        let unknown = call(1, 0x17, &[]);
        predictor.learn(&known, 50_000, None);
        predictor.learn(&unknown, 80_000, None);
        let value = TxEip1559 { to: TxKind::Call(TOKEN), gas_limit: 21_000, ..Default::default() };
        let value = unsigned_transaction(3, value);
        predictor.learn(&value, 21_000, None);
        // Plain transfers account for almost none of the measured time and do not affect estimates for calls.
        predictor.calibrate([&value].into_iter(), 1_000);
        assert_eq!(predictor.cost_ns(&unknown), 80 * NS_PER_KILOGAS);
        predictor.calibrate([&known, &value].into_iter(), 4 * 50 * NS_PER_KILOGAS + 4_000);
        assert_eq!(predictor.cost_ns(&unknown), 4 * 80 * NS_PER_KILOGAS);
        assert_eq!(predictor.cost_ns(&known), 4 * 50 * NS_PER_KILOGAS);
        // Once it has been run here, that counts.
        predictor.calibrate([&unknown].into_iter(), 7_000);
        assert_eq!(predictor.cost_ns(&unknown), 7_000);
    }

    /// One kind was measured while the machine was busy: run together with others it comes back to where its gas is.
    #[test]
    fn equal_kinds_converge_to_equal_costs() {
        let mut predictor = Predictor::default();
        let calls: Vec<Transaction> = (1..4).map(|selector| call(1, selector, &[])).collect();
        calls.iter().for_each(|tx| predictor.learn(tx, 50_000, None));
        predictor.calibrate(calls[..1].iter(), 900_000);
        predictor.calibrate(calls[1..].iter(), 200_000);
        assert_eq!(predictor.cost_ns(&calls[0]), 900_000);
        (0..30).for_each(|_| predictor.calibrate(calls.iter(), 300_000));
        let costs: Vec<u64> = calls.iter().map(|tx| predictor.cost_ns(tx)).collect();
        assert!(costs.iter().all(|ns| (80_000..160_000).contains(ns)), "{costs:?}");
    }

    #[test]
    fn kinds_are_bounded() {
        let mut predictor = Predictor::default();
        for number in 0..PREDICTED_KIND_COUNT_MAX as u64 + 10 {
            let to = TxKind::Call(sender(number));
            let input = Bytes::from(vec![1, 2, 3, 4]);
            predictor.learn(
                &unsigned_transaction(1, TxEip1559 { to, input, ..Default::default() }),
                1,
                None,
            );
        }
        assert!(predictor.profiles.len() <= PREDICTED_KIND_COUNT_MAX);
    }
}
