//! The report of a chaos run.

use super::{
    address_report::{AddressReport, Exemption, ReadOrderReport},
    backup_checker::BackupReport,
    execution_audit::ExecutionAuditReport,
    fault_plan::FaultPlanStep,
    feature_selection::ChaosClusterFeatures,
    latest_block_reads::ReadConsistencyReport,
    member_comparison::MemberComparisonReport,
    nonce_check::NonceGapReport,
};
use blockraft_harness::{
    cluster_harness::{
        CLUSTER_SETTLE_TIMEOUT, ScenarioReport, background_load::BackgroundTxLoadReport,
    },
    text_table::TableLayout,
};
use blockraft_primitives::limits::CLOCK_OFFSET_MS_MAX;
use serde::Serialize;
use std::{collections::BTreeMap, fmt, time::Duration};

/// The text that marks a panic in a member's log file.
pub(crate) const PANIC_LOG_TEXT: &str = "panicked at";
/// The text that a member logs when it abandons its chain because a majority has a different one.
pub(crate) const CHAIN_ABANDONED_LOG_TEXT: &str = "this node's chain is not the cluster's";
/// The time after the last fault in which a majority of the voters must be ready.
const MAJORITY_READY_DELAY_MAX: Duration = Duration::from_secs(15);

/// The results of a whole chaos run.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ChaosReport {
    /// The seed that reproduces the fault plan.
    pub(crate) seed: u64,
    pub(crate) features: ChaosClusterFeatures,
    /// Kinds of faults that could not be injected, each with the reason.
    pub(crate) left_out: Vec<&'static str>,
    #[serde(flatten)]
    pub(crate) faults: InjectedFaultReport,
    #[serde(flatten)]
    pub(crate) load: BackgroundTxLoadReport,
    #[serde(flatten)]
    pub(crate) reads: ReadConsistencyReport,
    #[serde(flatten)]
    pub(crate) nonces: NonceGapReport,
    pub(crate) address: AddressReport,
    #[serde(flatten)]
    pub(crate) audit: ExecutionAuditReport,
    #[serde(flatten)]
    pub(crate) mistakes: DataLossReport,
    #[serde(flatten)]
    pub(crate) liveness: BlockLivenessReport,
    #[serde(flatten)]
    pub(crate) comparison: MemberComparisonReport,
    #[serde(flatten)]
    pub(crate) backups: BackupReport,
    #[serde(flatten)]
    pub(crate) end: FinalClusterReport,
}

/// The state of the cluster after the faults.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct FinalClusterReport {
    /// The time from the end of the last fault under load until a majority of the voters was ready,
    /// in milliseconds.
    pub(crate) majority_ready_ms: f64,
    /// Whether the archive replica serves block 1.
    pub(crate) archive_has_block_one: bool,
    /// Number of panics of members that run this release on an undamaged directory.
    pub(crate) panics: usize,
    /// Number of times that a member discarded its local chain, although it was undamaged and
    /// agreed with a majority.
    pub(crate) healthy_abandoned: usize,
    /// Number of blocks that a member with an undamaged directory found to differ from serial
    /// execution, or skipped without a listed reason.
    pub(crate) audit_findings: usize,
    /// Number of state transfers that members completed.
    pub(crate) transfers: usize,
}

/// The results of the faults that Raft's guarantees do not cover, such as bit flips and outdated
/// data directories.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct DataLossReport {
    pub(crate) reverts: u64,
    /// Number of chain reverts that the leader refused, because its state history was too short.
    pub(crate) refused_reverts: u64,
    pub(crate) older_directories: u64,
    pub(crate) earlier_releases: u64,
    pub(crate) flipped_bits: u64,
    /// Number of members that exited after a bit was flipped in their data.
    pub(crate) ended_by_flip: u64,
    /// Number of transactions acknowledged before a data directory was replaced by an outdated
    /// copy.
    pub(crate) acked_before_older: u64,
    /// Number of acknowledged transactions that the cluster lost because a data directory was
    /// replaced by an outdated copy.
    pub(crate) lost_to_older: u64,
    /// Number of lost transactions that no member saved in its evidence folder or, after a state
    /// transfer, in a retired generation.
    pub(crate) lost_without_evidence: u64,
    /// Number of tolerated panics: those of members with a flipped bit or an earlier release.
    pub(crate) excused_panics: usize,
    /// Number of tolerated findings of the execution audit: those of members with a flipped bit.
    pub(crate) excused_audit_findings: usize,
    /// Number of times that a member discarded its local chain with good reason: it had a flipped
    /// bit, an earlier release, or blocks that the majority had lost.
    pub(crate) rightly_abandoned: usize,
    /// Number of block hash comparisons between two or more ready members.
    pub(crate) ready_comparisons: u64,
    /// Number of comparisons in which ready members had two hashes at one height.
    pub(crate) ready_with_two_hashes: u64,
}

/// The payments that were sent after faults and loads.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BlockLivenessReport {
    pub(crate) checked_payments: usize,
    /// The longest time from a fault to the receipt of its payment, in milliseconds.
    pub(crate) longest_inclusion_ms: f64,
    /// One description for each payment that no block included in time.
    pub(crate) stalls: Vec<String>,
}

/// The faults of a run, and how fast the cluster recovered.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct InjectedFaultReport {
    /// Number of injected faults of each kind.
    faults: BTreeMap<&'static str, usize>,
    /// Number of faults that were in effect together with another.
    concurrent_faults: usize,
    /// The longest time from the end of a fault injection step to the next block, in milliseconds.
    recovered_ms: f64,
}

impl InjectedFaultReport {
    /// Records the faults of a step, and the time from its end to the next block.
    pub(crate) fn record_step(&mut self, step: &FaultPlanStep, time_to_next_block: Duration) {
        let mut kinds: Vec<_> = step.faults.iter().map(|fault| fault.kind_name()).collect();
        kinds.extend(step.address_fault.map(|fault| fault.kind_name()));
        for kind in &kinds {
            *self.faults.entry(kind).or_default() += 1;
            self.concurrent_faults += usize::from(kinds.len() > 1);
        }
        self.recovered_ms = self.recovered_ms.max(time_to_next_block.as_secs_f64() * 1e3);
    }
}

impl ChaosReport {
    /// Returns one row per guarantee: its description, the observed result, and whether it holds.
    fn guarantee_rows(&self) -> [(&'static str, String, bool); 18] {
        let BackgroundTxLoadReport {
            sent,
            acked,
            known,
            rejected,
            lost,
            failed,
            duplicated,
            height,
            ..
        } = self.load;
        let ReadConsistencyReport { reads, reads_went_back, heights_with_two_hashes, time_ahead_s } =
            self.reads;
        let NonceGapReport { nonces, nonce_gaps } = self.nonces;
        let DataLossReport { ready_comparisons, ready_with_two_hashes, .. } = self.mistakes;
        let DataLossReport { lost_to_older, lost_without_evidence, .. } = self.mistakes;
        let BackupReport { backups_saved, backups_restored, backups_refused } = self.backups;
        let FinalClusterReport { majority_ready_ms, archive_has_block_one, panics, .. } = self.end;
        let ExecutionAuditReport { audited_blocks, skipped_blocks } = &self.audit;
        let BlockLivenessReport { checked_payments, longest_inclusion_ms, stalls } = &self.liveness;
        let equal_results: u64 = self.comparison.equal_results.values().sum();
        let taken = acked + known;
        let errors = rejected + failed;
        let recovered_ms = self.faults.recovered_ms;
        [
            (
                "acknowledged transactions are in the chain",
                format!("{lost} of {taken} lost"),
                lost == 0 && taken > 0,
            ),
            ("none runs twice", format!("{duplicated} twice"), duplicated == 0),
            ("none is refused or fails", format!("{errors} of {sent}"), errors == 0),
            (
                "nonces have no gaps",
                format!("{nonce_gaps} in {nonces}"),
                nonce_gaps == 0 && nonces > 0,
            ),
            (
                "one hash a height, on all members and at all times",
                format!("{heights_with_two_hashes} of {height} heights with two"),
                heights_with_two_hashes == 0,
            ),
            (
                "ready members agree, also after a directory came back older",
                format!(
                    "{ready_with_two_hashes} of {ready_comparisons} comparisons with two hashes"
                ),
                ready_with_two_hashes == 0,
            ),
            (
                "linearizable reads never go back",
                format!("{reads_went_back} of {reads}"),
                reads_went_back == 0 && reads > 0,
            ),
            (
                "chain time does not follow a wrong clock",
                format!("at most {time_ahead_s} s ahead"),
                time_ahead_s <= CLOCK_OFFSET_MS_MAX / 1000,
            ),
            (
                "the cluster makes blocks again",
                format!("at most {recovered_ms:.0} ms after a fault"),
                recovered_ms <= CLUSTER_SETTLE_TIMEOUT.as_secs_f64() * 1e3,
            ),
            (
                "a ready chain includes a payment within 30 s of a fault or a load",
                format!(
                    "{} of {checked_payments} stalled; the others took up to {longest_inclusion_ms:.0} ms",
                    stalls.len()
                ),
                stalls.is_empty() && *checked_payments > 0,
            ),
            (
                "a majority is ready within 15 s of the last fault",
                format!("{majority_ready_ms:.0} ms"),
                majority_ready_ms <= MAJORITY_READY_DELAY_MAX.as_secs_f64() * 1e3,
            ),
            (
                "members and a restored backup agree on blocks, receipts, logs and past state",
                format!("{} differences, {equal_results} equal", self.comparison.differences),
                self.comparison.is_consistent(),
            ),
            (
                "the archive replica has block 1",
                if archive_has_block_one { "it has" } else { "it has not" }.to_owned(),
                archive_has_block_one,
            ),
            (
                "a backup that reports success restores",
                format!("{backups_restored} of {backups_saved}; {backups_refused} refused"),
                backups_restored == backups_saved && backups_saved > 0,
            ),
            (
                "transactions that an older directory loses are saved",
                format!("{lost_without_evidence} of {lost_to_older} are not"),
                lost_without_evidence == 0,
            ),
            (
                "no healthy member abandons its chain",
                format!(
                    "{} healthy, {} others",
                    self.end.healthy_abandoned, self.mistakes.rightly_abandoned
                ),
                self.end.healthy_abandoned == 0,
            ),
            (
                "blocks equal serial execution",
                format!(
                    "{} findings; the last processes audited {audited_blocks} and skipped {}",
                    self.end.audit_findings,
                    skipped_blocks.values().sum::<u64>()
                ),
                self.end.audit_findings == 0 && !skipped_blocks.contains_key("backlog"),
            ),
            ("no member panics", format!("{panics} panics"), panics == 0),
        ]
    }

    /// Returns everything that the checks excuse, with the number of times that they did.
    fn exemption_rows(&self) -> Vec<(String, u64)> {
        let mistakes = &self.mistakes;
        let of_members = [
            ("results beyond a member's --blocks or --history", self.comparison.pruned_results),
            ("states that a member lacked after a transfer", self.comparison.untransferred_states),
            (
                "blocks that the audit skipped for a listed reason",
                self.audit.skipped_blocks.values().sum(),
            ),
            ("backups that a member refused during faults", self.backups.backups_refused),
            ("transfers that a rollback undid", mistakes.lost_to_older),
            ("panics after a flipped bit or a downgrade", mistakes.excused_panics as u64),
            (
                "audit findings after a flipped bit or a downgrade",
                mistakes.excused_audit_findings as u64,
            ),
            (
                "chains abandoned after a flipped bit, a downgrade or a rollback",
                mistakes.rightly_abandoned as u64,
            ),
        ];

        let mut rows = Vec::from(of_members.map(|(text, count)| (text.to_owned(), count)));
        for (exemption, text) in Exemption::DESCRIPTIONS {
            let count = self.address.exemptions.get(&exemption).copied().unwrap_or(0);
            rows.push((format!("address: {text}"), count as u64));
        }
        rows
    }
}

/// Returns the rows of the guarantees of the cluster address, like [`ChaosReport::guarantee_rows`].
fn address_rows(report: &AddressReport) -> [(&'static str, String, bool); 8] {
    let AddressReport { acknowledged, refused, unknown, lost, merged, paid_twice, .. } = *report;
    let AddressReport { paid_after_refusal, overdue_requests, .. } = *report;
    let AddressReport { events, missed_events, wrong_events, .. } = *report;
    let ReadOrderReport { checked, stale, divided_requests, .. } = report.read_order;
    [
        (
            "address: reads never go back",
            format!("{stale} of {checked}; {divided_requests} requests were divided"),
            stale == 0 && checked > 0,
        ),
        (
            "address: no read fails while all members are ready",
            format!("{} of {}", report.failed_healthy_reads, report.healthy_reads),
            report.failed_healthy_reads == 0,
        ),
        (
            "address: each acknowledged call has its own transaction",
            format!("{lost} of {acknowledged} lost, {merged} merged"),
            lost + merged == 0 && acknowledged > 0,
        ),
        (
            "address: no call pays twice",
            format!("{paid_twice} twice; {unknown} had an unknown outcome"),
            paid_twice == 0,
        ),
        (
            "address: nothing is paid after an error without effect",
            format!("{paid_after_refusal} of {refused}"),
            paid_after_refusal == 0,
        ),
        (
            "address: each event arrives once and in order",
            format!("{missed_events} missed and {wrong_events} wrong in {events}"),
            missed_events + wrong_events == 0 && events > 0,
        ),
        (
            "address: no filter or subscription ends without a cause",
            format!("{} of {}", report.lost_streams, report.streams),
            report.lost_streams == 0,
        ),
        (
            "address: no wait exceeds its limit",
            format!(
                "{overdue_requests} overdue; reads took up to {} ms, writes {} ms; clients left {}",
                report.longest_read_ms, report.longest_write_ms, report.abandoned_requests
            ),
            overdue_requests == 0,
        ),
    ]
}

impl ScenarioReport for ChaosReport {
    fn is_passed(&self) -> bool {
        let mut rows = self.guarantee_rows().into_iter().chain(address_rows(&self.address));
        rows.all(|(_, _, holds)| holds)
    }
}

impl fmt::Display for ChaosReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let table = TableLayout::Markdown(&["promise", "found", "holds"]);
        writeln!(f, "{}", table.format_header())?;
        for (promise, found, holds) in
            self.guarantee_rows().into_iter().chain(address_rows(&self.address))
        {
            writeln!(
                f,
                "{}",
                table.format_row(&[promise, &found, if holds { "yes" } else { "NO" }])
            )?;
        }

        let table = TableLayout::Markdown(&["exempt", "count"]);
        writeln!(f, "\n{}", table.format_header())?;
        for (exemption, count) in self.exemption_rows() {
            writeln!(f, "{}", table.format_row(&[exemption.as_str(), &count.to_string()]))?;
        }

        let InjectedFaultReport { faults, concurrent_faults, .. } = &self.faults;
        let total: usize = faults.values().sum();
        let kinds: Vec<String> = faults.iter().map(|(kind, n)| format!("{n} {kind}")).collect();
        write!(f, "\n{total} faults, {concurrent_faults} of them together with others: ")?;
        write!(f, "{}; --seed {} repeats them", kinds.join(", "), self.seed)?;
        write!(f, "\n{}; {} state transfers", self.features, self.end.transfers)?;
        let mistakes = &self.mistakes;
        write!(
            f,
            "\nafter the load: {} reverts, {} more refused; {} older directories, which lost {} of {} acknowledged transactions; {} earlier releases; \
             {} flipped bits, {} of which ended the member",
            mistakes.reverts,
            mistakes.refused_reverts,
            mistakes.older_directories,
            mistakes.lost_to_older,
            mistakes.acked_before_older,
            mistakes.earlier_releases,
            mistakes.flipped_bits,
            mistakes.ended_by_flip,
        )?;
        for stall in &self.liveness.stalls {
            write!(f, "\nstalled: {stall}")?;
        }
        self.comparison.examples.iter().try_for_each(|text| write!(f, "\ndiffers: {text}"))?;
        let mut examples =
            self.address.examples.texts.iter().chain(&self.address.read_order.examples.texts);
        examples.try_for_each(|text| write!(f, "\naddress: {text}"))?;
        self.left_out.iter().try_for_each(|text| write!(f, "\nLEFT OUT: {text}"))?;
        self.load.refusals.iter().try_for_each(|refusal| write!(f, "\nrefused: {refusal}"))
    }
}
