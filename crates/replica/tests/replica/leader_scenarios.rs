//! Scenarios of the leader's state machine: `testdata/leader/*.txt`.
//!
//! A line `> TICK EVENT key=value ...` is an event, and the lines after it are the expected
//! commands. Lines with `#` are comments. `UPDATE_EXPECT=1` rewrites the commands; the diff is then
//! reviewed. The wall clock runs with the ticks from `unix_ms` on, which `start` and `clock` set.

use alloy_consensus::{Signed, Transaction as _, TxEnvelope, TxLegacy, transaction::Recovered};
use alloy_primitives::{Address, Signature, keccak256};
use blockraft_primitives::{BlockTiming, MonotonicMillis, NodeId, Transaction, TxAdmissionBatch};
use blockraft_replica::{
    BlockBuildId, ClockReading, LeaderCommand, LeaderStateMachine, ParentBlockRef, ProposalFailure,
    TxBatchProposalId,
};
use blockraft_txpool::{PoolError, TxBatchRefusal};
use std::{collections::BTreeMap, fmt::Write as _, fs, path::PathBuf, sync::Arc};

#[test]
#[expect(clippy::disallowed_methods, reason = "UPDATE_EXPECT rewrites the golden files")]
fn scripted_protocol_scenarios_produce_the_expected_output() {
    let dir = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../testdata/leader");
    let mut paths: Vec<_> =
        fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    assert!(!paths.is_empty(), "no scripts in {}", dir.display());
    for path in paths {
        let script = fs::read_to_string(&path).unwrap();
        let actual = run_scenario(&script);
        if std::env::var_os("UPDATE_EXPECT").is_some() {
            fs::write(&path, &actual).unwrap();
        } else {
            assert_eq!(actual, script, "{} differs", path.display());
        }
    }
}

fn run_scenario(script: &str) -> String {
    let mut out = String::new();
    let mut fixture: Option<LeaderScenarioFixture> = None;
    for line in script.lines() {
        let Some(event) = line.strip_prefix("> ") else {
            if line.is_empty() || line.starts_with('#') {
                writeln!(out, "{line}").unwrap();
            }
            continue;
        };
        writeln!(out, "{line}").unwrap();
        let line = ScenarioEventLine::parse(event);
        match (line.name.as_str(), &mut fixture) {
            ("start", fixture) => *fixture = Some(LeaderScenarioFixture::new(&line)),
            ("clock", Some(fixture)) => fixture.set_clock(&line),
            (_, Some(fixture)) => {
                for command in fixture.step(&line) {
                    writeln!(out, "{}", format_command(&command)).unwrap();
                }
            }
            (_, None) => panic!("a script begins with start"),
        }
    }
    out
}

struct ScenarioEventLine {
    tick: u64,
    name: String,
    values: BTreeMap<String, String>,
}

impl ScenarioEventLine {
    fn parse(text: &str) -> Self {
        let mut words = text.split_whitespace();
        let tick = words.next().and_then(|word| word.parse().ok()).expect("a tick");
        let name = words.next().expect("an event").to_owned();
        let pair = |word: &str| {
            let (key, value) = word.split_once('=').unwrap_or_else(|| panic!("key=value: {word}"));
            (key.to_owned(), value.to_owned())
        };
        Self { tick, name, values: words.map(pair).collect() }
    }

    fn text(&self, key: &str) -> &str {
        self.values.get(key).unwrap_or_else(|| panic!("{} needs {key}", self.name))
    }

    fn number(&self, key: &str) -> u64 {
        self.text(key).parse().unwrap()
    }

    fn number_or(&self, key: &str, default: u64) -> u64 {
        if self.values.contains_key(key) { self.number(key) } else { default }
    }

    fn id(&self, key: &str) -> (u64, u64) {
        let (term, seq) = self.text(key).split_once('.').expect("term.seq");
        (term.parse().unwrap(), seq.parse().unwrap())
    }

    fn node(&self, key: &str) -> Option<NodeId> {
        let text = self.text(key);
        (text != "none").then(|| text.parse().unwrap())
    }

    fn failure(&self) -> ProposalFailure {
        match self.text("failure") {
            "unknown" => ProposalFailure::OutcomeUnknown,
            "not_proposed" => ProposalFailure::NotProposed { leader: self.node("leader") },
            other => panic!("no failure {other}"),
        }
    }
}

struct LeaderScenarioFixture {
    leader: LeaderStateMachine,
    /// The head that each started build would produce.
    started_blocks: BTreeMap<BlockBuildId, ParentBlockRef>,
    /// Wall clock at tick 0.
    unix_ms: u64,
}

impl LeaderScenarioFixture {
    fn new(line: &ScenarioEventLine) -> Self {
        let unix_ms = line.number_or("unix_ms", 1_000_000);
        let leader = LeaderStateMachine::new(line.number("block_time_ms"), parse_head(line));
        let is_reached = line.values.get("serving").is_none_or(|serving| serving == "yes");
        let leader = if is_reached { leader } else { leader.with_start_delay() };
        Self { leader, started_blocks: BTreeMap::new(), unix_ms }
    }

    fn set_clock(&mut self, line: &ScenarioEventLine) {
        self.unix_ms = line.number("unix_ms") - line.tick;
    }

    fn step(&mut self, line: &ScenarioEventLine) -> Vec<LeaderCommand> {
        let now = ClockReading {
            monotonic: MonotonicMillis(line.tick),
            unix_ms: self.unix_ms + line.tick,
        };
        self.report(line, now);
        let commands = self.leader.advance(now);
        for command in &commands {
            if let LeaderCommand::BuildBlock { build_id, parent, timestamp }
            | LeaderCommand::BuildInstantBlock { build_id, parent, timestamp, .. } = *command
            {
                self.started_blocks.insert(build_id, head(parent.number + 1, timestamp));
            }
        }
        commands
    }

    /// Calls the method of the leader that the line names.
    fn report(&mut self, line: &ScenarioEventLine, now: ClockReading) {
        let leader = &mut self.leader;
        let admit = || {
            let (term, seq) = line.id("id");
            TxBatchProposalId { term, seq }
        };
        let build = || {
            let (term, seq) = line.id("id");
            BlockBuildId { term, seq }
        };
        match line.name.as_str() {
            "elected" => leader.on_elected(line.number("term")),
            "caught_up" => leader.on_caught_up(line.number("term"), now),
            "barrier_failed" => {
                leader.on_read_barrier_failed(line.number("term"), line.node("leader"))
            }
            "deposed" => leader.on_deposed(line.node("leader")),
            name @ ("submitted" | "submitted_to_idle_pool") => {
                let ticket = line.number("ticket");
                let bytes = line.number_or("bytes", 0);
                let transaction = |i| transaction(ticket * 10_000 + i, bytes);
                let transactions = (0..line.number("count")).map(transaction).collect();
                match name {
                    "submitted" => leader.on_transactions_submitted(ticket, transactions),
                    _ => leader.on_submitted_to_idle_pool(ticket, transactions, now),
                }
            }
            "admit_applied" => leader.on_admission_applied(admit(), parse_verdicts(line)),
            "admit_failed" => leader.on_admission_failed(admit(), line.failure()),
            "pool_ready" => leader.on_executable_transactions(),
            "pool_crowded" => leader.on_pool_needs_eviction(now),
            "fitness" => leader.set_fit_to_lead(line.text("fit") == "yes"),
            "block_built" => {
                let empty = line.text("empty") == "yes";
                leader.on_block_built(build(), self.started_blocks[&build()], empty, now);
            }
            "build_failed" => leader.on_build_failed(build(), now),
            "block_applied" => leader.on_block_applied(parse_head(line)),
            "proposal_failed" => leader.on_block_proposal_failed(build(), line.failure(), now),
            "pace" => {
                let timing = BlockTiming {
                    block_time_ms: line.number("block_time_ms"),
                    empty_block_time_ms: line.number("empty_block_time_ms"),
                    mines_on_demand: false,
                };
                leader.set_block_timing(timing, now);
            }
            "owed" => leader.set_blocks_to_mine(line.number("blocks")),
            "serving" => leader.on_serving_clients(now),
            "timer" => leader.on_timer(),
            other => panic!("no event {other}"),
        }
    }
}

fn parse_head(line: &ScenarioEventLine) -> ParentBlockRef {
    head(line.number("number"), line.number("time"))
}

fn head(number: u64, timestamp: u64) -> ParentBlockRef {
    ParentBlockRef { number, hash: keccak256(number.to_be_bytes()), timestamp }
}

/// Parses a comma-separated list of the verdicts `ok`, `known` and `full`, each with `*N` to repeat
/// it.
fn parse_verdicts(line: &ScenarioEventLine) -> Vec<Result<(), PoolError>> {
    let verdicts = line.text("verdicts").split(',').flat_map(|word| {
        let (name, count) = word.split_once('*').unwrap_or((word, "1"));
        let verdict = match name {
            "ok" => Ok(()),
            "known" => Err(PoolError::AlreadyKnown),
            "full" => Err(PoolError::PoolFull),
            other => panic!("no verdict {other}"),
        };
        vec![verdict; count.parse().unwrap()]
    });
    verdicts.collect()
}

fn transaction(nonce: u64, bytes: u64) -> Transaction {
    let tx = TxLegacy { nonce, input: vec![0; bytes as usize].into(), ..TxLegacy::default() };
    let signed = Signed::new_unhashed(tx, Signature::test_signature());
    Arc::new(Recovered::new_unchecked(TxEnvelope::Legacy(signed), Address::ZERO))
}

fn format_command(command: &LeaderCommand) -> String {
    match command {
        LeaderCommand::AwaitBarrier { term } => format!("barrier term={term}"),
        LeaderCommand::ProposeAdmission { proposal_id, batch } => {
            format!(
                "propose_admit {}.{} {}",
                proposal_id.term,
                proposal_id.seq,
                format_batch(batch)
            )
        }
        LeaderCommand::BuildBlock { build_id, parent, timestamp } => {
            assert_eq!(parent.hash, keccak256(parent.number.to_be_bytes()));
            let BlockBuildId { term, seq } = build_id;
            format!("build_block {term}.{seq} parent={} time={timestamp}", parent.number)
        }
        LeaderCommand::ProposeBlock { build_id } => {
            format!("propose_block {}.{}", build_id.term, build_id.seq)
        }
        LeaderCommand::BuildInstantBlock { build_id, parent, transactions, .. } => {
            let batch = format_batch(&TxAdmissionBatch { transactions: transactions.clone() });
            format!(
                "build_instant_block {}.{} parent={} {batch}",
                build_id.term, build_id.seq, parent.number
            )
        }
        LeaderCommand::ProposeInstantBlock { proposal_id, batch, build_id } => {
            let ids = format!(
                "admit={}.{} build={}.{}",
                proposal_id.term, proposal_id.seq, build_id.term, build_id.seq
            );
            format!("propose_instant_block {ids} {}", format_batch(batch))
        }
        LeaderCommand::DiscardBlock { build_id } => {
            format!("discard_block {}.{}", build_id.term, build_id.seq)
        }
        LeaderCommand::Respond { submission_id, verdicts } => {
            let mut runs: Vec<(String, usize)> = Vec::new();
            for verdict in verdicts {
                let text = verdict.as_ref().map_or_else(ToString::to_string, |()| "ok".to_owned());
                match runs.last_mut() {
                    Some((last, count)) if *last == text => *count += 1,
                    _ => runs.push((text, 1)),
                }
            }
            let runs: Vec<_> = runs.iter().map(|(text, n)| format!("{text} * {n}")).collect();
            format!("reply {submission_id}: {}", runs.join(", ")).trim_end().to_owned()
        }
        LeaderCommand::Refuse { submission_ids, refusal } => {
            let submission_ids: Vec<_> = submission_ids.iter().map(ToString::to_string).collect();
            let leader = match refusal {
                TxBatchRefusal::NotLeader { leader: Some(leader) } => {
                    format!(" (node {leader} does)")
                }
                _ => String::new(),
            };
            format!("refuse {}: {refusal}{leader}", submission_ids.join(","))
        }
        LeaderCommand::SetTimer { at } => format!("wake {}", at.0),
        LeaderCommand::EvictTransactions { is_idle } => format!("make_room idle={is_idle}"),
        LeaderCommand::StepDown { term } => format!("step_down term={term}"),
    }
}

/// Formats each submission's consecutive transactions as `id:first-last`.
fn format_batch(batch: &TxAdmissionBatch) -> String {
    let mut runs: Vec<(u64, u64, u64)> = Vec::new();
    for tx in &batch.transactions {
        let ticket = tx.nonce() / 10_000;
        let i = tx.nonce() % 10_000;
        match runs.last_mut() {
            Some((last, _, end)) if *last == ticket && *end + 1 == i => *end = i,
            _ => runs.push((ticket, i, i)),
        }
    }
    let runs = runs.iter().map(|(ticket, first, last)| format!("{ticket}:{first}-{last}"));
    runs.collect::<Vec<_>>().join(" ")
}
