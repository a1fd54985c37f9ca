//! Reads the engine sections and `transitions` of geth's, Besu's and GoQuorum's genesis files, in
//! any letter case.

use super::{
    SignerEngine, SignerRules, Signers, Transition,
    transitions::{TRANSITIONS_KEY, is_timestamp},
};
use crate::genesis::values::{field, is_true, member, number, wide_number};
use alloy_genesis::ChainConfig;
use alloy_primitives::Address;
use serde_json::Value;

/// The BFT engines by genesis key. If a file has several, the earliest in this list produced the
/// first blocks.
const BFT_ENGINES: [(&str, SignerEngine); 4] = [
    ("istanbul", SignerEngine::Ibft1),
    ("ibft", SignerEngine::Ibft1),
    ("ibft2", SignerEngine::Ibft2),
    ("qbft", SignerEngine::Qbft),
];

/// The maximum block time that a cluster accepts: one day.
const BLOCK_TIME_MS_MAX: u64 = 86_400_000;
/// The BFT block time of Besu and GoQuorum if the genesis sets none.
const BFT_BLOCK_TIME_MS: u64 = 1000;

/// An engine section or transition of the genesis that changes the PoA rules from a block on.
struct Change<'a> {
    first_block: u64,
    is_timed: bool,
    /// The key of `config` that holds the change.
    key: &'static str,
    /// The engine that this change switches to, if any. It starts from its default rules.
    engine: Option<SignerEngine>,
    values: &'a Value,
}

impl Signers {
    /// Reads the PoA schedule of a chain config. Returns `None` if it names no PoA engine. A value
    /// that cannot be honoured is skipped and recorded, because a data directory of an earlier
    /// release may have one.
    pub(crate) fn read(config: &ChainConfig) -> Option<Self> {
        Self::read_with(config, &[])
    }

    /// Reads the PoA schedule of a chain config, together with transitions that were added later.
    pub(crate) fn read_with(config: &ChainConfig, added: &[Transition]) -> Option<Self> {
        let transitions = [&Transition::all(config), added].concat();
        let clique = config.clique.map(|clique| SignerRules {
            block_time_ms: clique.period.map(milliseconds),
            ..SignerRules::new(0, SignerEngine::Clique)
        });
        let mut changes = engine_changes(config);
        if clique.is_none() && changes.is_empty() {
            return None;
        }
        // GoQuorum does not require `isQuorum`, and no other client has the other two forms.
        let is_quorum = field(config, "isQuorum").is_some_and(is_true)
            || field(config, "istanbul").is_some()
            || transitions.iter().any(|transition| transition.engine.is_empty());
        let mut schedule = Self { stages: Vec::from_iter(clique), is_quorum, refused: Vec::new() };
        let last_engine_start = changes.last().map_or(0, |change| change.first_block);
        changes.extend(schedule.transitions(config, &transitions, last_engine_start));
        changes.sort_by_key(|change| change.first_block);
        for Change { first_block, is_timed: starts_at_timestamp, key, engine, values } in changes {
            let before = schedule.stages.last().map(|rules| SignerRules {
                first_block,
                is_timed: starts_at_timestamp,
                ..*rules
            });
            let mut rules =
                engine.map(|engine| SignerRules::new(first_block, engine)).or(before)?;
            rules.read_block_times(values);
            if let Err(reason) = rules.read_ledger_rules(values) {
                schedule.refused.push((key.to_owned(), reason));
            }
            schedule.stages.push(rules);
        }
        Some(schedule)
    }

    /// Returns the rule changes that transitions make. The last engine starts at block
    /// `last_engine_start`.
    fn transitions<'a>(
        &mut self,
        config: &ChainConfig,
        transitions: &'a [Transition],
        last_engine_start: u64,
    ) -> Vec<Change<'a>> {
        let key = TRANSITIONS_KEY;
        let mut changes = Vec::new();
        for transition @ Transition { engine, values } in transitions {
            let Some(block) = transition.block() else {
                self.refused.push((key.to_owned(), "has an entry without a `block`"));
                continue;
            };
            let first_block = match engine.as_str() {
                "" => block,
                "qbft" => block.max(last_engine_start),
                _ if last_engine_start > 0 && block >= last_engine_start => continue,
                _ => block,
            };
            let starts_at_timestamp = is_timestamp(config, engine, first_block);
            changes.push(Change {
                first_block,
                is_timed: starts_at_timestamp,
                key,
                engine: None,
                values,
            });
        }
        changes
    }
}

/// Returns the rule changes that start each BFT engine. QBFT may follow an earlier engine.
fn engine_changes(config: &ChainConfig) -> Vec<Change<'_>> {
    let section = |(key, engine)| {
        Some(Change {
            first_block: 0,
            is_timed: false,
            key,
            engine: Some(engine),
            values: field(config, key)?,
        })
    };
    let first = BFT_ENGINES.into_iter().find_map(section).filter(|_| config.clique.is_none());
    if first.as_ref().is_some_and(|first| first.engine == Some(SignerEngine::Qbft)) {
        return Vec::from_iter(first);
    }
    // GoQuorum changes to QBFT without a section of that name, and keeps the values of the earlier
    // one.
    let values = field(config, "qbft").or_else(|| {
        first.as_ref().filter(|_| qbft_start(config).is_some()).map(|first| first.values)
    });
    let first_block = qbft_start(config).unwrap_or(0);
    let engine = Some(SignerEngine::Qbft);
    let qbft =
        values.map(|values| Change { first_block, is_timed: false, key: "qbft", engine, values });
    first.into_iter().chain(qbft).collect()
}

/// Returns the first block of QBFT, in Besu's notation or in either of GoQuorum's.
fn qbft_start(config: &ChainConfig) -> Option<u64> {
    let section_number = |section, key| number(member(field(config, section)?, key)?);
    let is_qbft = |transition: &&Value| {
        let algorithm = member(transition, "algorithm").and_then(Value::as_str);
        algorithm.is_some_and(|name| name.eq_ignore_ascii_case("qbft"))
    };
    section_number("qbft", "startBlock")
        .or_else(|| section_number("istanbul", "testQBFTBlock"))
        .or_else(|| {
            let transition = field(config, "transitions")?.as_array()?.iter().find(is_qbft)?;
            number(member(transition, "block")?)
        })
}

/// Returns the milliseconds between blocks and between empty blocks that a `clique` section names.
/// alloy's type keeps only geth's `period`, so this reads the section as the file has it.
pub(crate) fn clique_block_times(section: &Value) -> [Option<u64>; 2] {
    let mut rules = SignerRules::new(0, SignerEngine::Clique);
    rules.read_block_times(section);
    [rules.block_time_ms, rules.empty_block_time_ms]
}

fn milliseconds(seconds: u64) -> u64 {
    seconds.saturating_mul(1000).min(BLOCK_TIME_MS_MAX)
}

impl SignerRules {
    fn new(first_block: u64, engine: SignerEngine) -> Self {
        Self {
            first_block,
            engine,
            is_timed: false,
            round_timeout_ms: None,
            reward: 0,
            beneficiary: None,
            block_time_ms: (engine != SignerEngine::Clique).then_some(BFT_BLOCK_TIME_MS),
            empty_block_time_ms: None,
        }
    }

    fn read_block_times(&mut self, values: &Value) {
        let seconds = |keys: [&str; 2]| {
            keys.into_iter().find_map(|key| number(member(values, key)?)).map(milliseconds)
        };
        let exact = member(values, "xblockperiodmilliseconds").and_then(number);
        self.block_time_ms = exact
            .filter(|time| (1..=BLOCK_TIME_MS_MAX).contains(time))
            .or_else(|| seconds(["period", "blockperiodseconds"]))
            .or(self.block_time_ms);
        let timeout = member(values, "requesttimeoutseconds").and_then(number);
        self.round_timeout_ms = timeout.map(milliseconds).or(self.round_timeout_ms);
        let skips_empty = member(values, "createemptyblocks") == Some(&Value::Bool(false));
        self.empty_block_time_ms = seconds(["emptyblockperiodseconds", "xemptyblockperiodseconds"])
            .or_else(|| skips_empty.then_some(BLOCK_TIME_MS_MAX))
            .or(self.empty_block_time_ms);
    }

    /// Reads the values that affect balances or block validity. Returns the reason if one cannot be
    /// honoured.
    fn read_ledger_rules(&mut self, values: &Value) -> Result<(), &'static str> {
        if self.engine == SignerEngine::Clique {
            return Ok(());
        }
        if let Some(reward) = member(values, "blockreward") {
            let wei = wide_number(reward).and_then(|wei| u128::try_from(wei).ok());
            self.reward = wei.ok_or(
                "has a `blockreward` that is not an amount of wei: write it as a decimal or hexadecimal string, below 2^128",
            )?;
        }
        if let Some(beneficiary) = member(values, "miningbeneficiary") {
            const REASON: &str = "has a `miningbeneficiary` that is not an address";
            self.beneficiary = match beneficiary.as_str().ok_or(REASON)?.trim() {
                "" => None,
                text => Some(text.parse::<Address>().map_err(|_| REASON)?),
            };
        }
        let mode = member(values, "beneficiaryMode").and_then(Value::as_str);
        match mode.map(str::to_ascii_lowercase).as_deref() {
            None | Some("fixed") => {}
            Some("validator" | "validators") => self.beneficiary = None,
            Some(_) => return Err("has a `beneficiaryMode` other than `fixed` or `validator`"),
        }
        match member(values, "pertxgaslimit") {
            Some(_) => Err("has a `pertxgaslimit`, and only the fork's limit is supported"),
            None => Ok(()),
        }
    }
}
