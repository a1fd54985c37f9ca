//! The findings at the cluster address, and the list of everything that its checks excuse.

use serde::Serialize;
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// The number of violations that a list of examples describes.
const EXAMPLE_COUNT_MAX: usize = 20;
/// The time within which violations of one kind get a single description.
const BURST_DURATION: Duration = Duration::from_secs(5);

/// A deviation from a promise of the cluster address, with a cause that the manual names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Exemption {
    FailedDuringFault,
    FailedUnderOverload,
    StaleAfterRestart,
    StaleAfterUndo,
    PrunedReceipt,
    PrunedDuringFailover,
    UndonePayment,
    UndoneEvent,
    RepeatedAfterRestart,
    EndedByRestart,
    LostAfterRestart,
    EndedByRollback,
    EndedWithoutUnwind,
    EndedByRetention,
    EndedWithoutMember,
}

impl Exemption {
    /// Every exemption, with its text in the report.
    pub(crate) const DESCRIPTIONS: [(Self, &str); 15] = [
        (Self::FailedDuringFault, "reads that failed during faults"),
        (
            Self::FailedUnderOverload,
            "reads that failed without a fault, while no member stayed ready",
        ),
        (Self::StaleAfterRestart, "reads behind a response of an earlier run of the forwarder"),
        (Self::StaleAfterUndo, "reads behind a response that a revert or a rollback undid"),
        (Self::PrunedReceipt, "pruned receipts that no ready member of the forwarder retained"),
        (Self::PrunedDuringFailover, "pruned receipts while a fault changed the primary"),
        (Self::UndonePayment, "acknowledged calls that a revert or a rollback undid"),
        (Self::UndoneEvent, "events of blocks that a revert or a rollback undid"),
        (Self::RepeatedAfterRestart, "events that a filter repeated after the forwarder's restart"),
        (Self::EndedByRestart, "subscriptions that ended with their forwarder"),
        (
            Self::LostAfterRestart,
            "filters of an earlier forwarder, at a member without their record",
        ),
        (Self::EndedByRollback, "streams that a rollback of disks ended"),
        (Self::EndedWithoutUnwind, "subscriptions at a member that lacked the blocks of a revert"),
        (Self::EndedByRetention, "streams whose missed events were no longer kept"),
        (Self::EndedWithoutMember, "subscriptions that found no member for 10 s"),
    ];
}

/// The results of the clients of the cluster address.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct AddressReport {
    pub(crate) acknowledged: usize,
    pub(crate) refused: usize,
    pub(crate) unknown: usize,
    /// Number of acknowledged calls whose hash is not in the chain.
    pub(crate) lost: usize,
    /// Number of acknowledged calls that share their transaction with another.
    pub(crate) merged: usize,
    /// Number of transactions beyond one for each call.
    pub(crate) paid_twice: usize,
    /// Number of transactions of calls that got an error without effect.
    pub(crate) paid_after_refusal: usize,
    pub(crate) events: usize,
    pub(crate) missed_events: usize,
    /// Number of events that were repeated with an exemption.
    pub(crate) allowed_repeats: usize,
    /// Number of other events that were repeated, or that are not in the chain.
    pub(crate) wrong_events: usize,
    /// Number of filters and subscriptions.
    pub(crate) streams: usize,
    /// Number of filters and subscriptions that ended without a cause.
    pub(crate) lost_streams: usize,
    pub(crate) longest_read_ms: u64,
    pub(crate) longest_write_ms: u64,
    /// Number of requests that waited for longer than their limit.
    pub(crate) overdue_requests: usize,
    /// Number of requests whose client left before the response.
    pub(crate) abandoned_requests: usize,
    /// Number of reads while the cluster was healthy.
    pub(crate) healthy_reads: usize,
    pub(crate) failed_healthy_reads: usize,
    pub(crate) read_order: ReadOrderReport,
    /// The deviations that the other fields do not count as violations.
    pub(crate) exemptions: BTreeMap<Exemption, usize>,
    pub(crate) examples: ViolationExamples,
}

/// The result of the check that reads at the cluster address never go back.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ReadOrderReport {
    /// Number of reads without an exemption.
    pub(crate) checked: usize,
    /// Number of checked reads that went back.
    pub(crate) stale: usize,
    /// Number of reads with an exemption.
    pub(crate) exempt: usize,
    /// Number of exempt reads that went back. Only such reads get an exemption.
    pub(crate) exempt_stale: usize,
    /// Number of requests that went to another member than the forwarder's primary.
    pub(crate) divided_requests: u64,
    pub(crate) examples: ViolationExamples,
}

/// Descriptions of the first distinct violations.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub(crate) struct ViolationExamples {
    pub(crate) texts: Vec<String>,
    /// The kind and the time of each described violation.
    #[serde(skip)]
    described: Vec<(String, Instant)>,
}

impl ViolationExamples {
    /// Adds a description, unless the list is full or has one of the same kind and burst.
    pub(crate) fn add(&mut self, kind: &str, at: Instant, text: String) {
        let is_described = self
            .described
            .iter()
            .any(|(other, since)| other == kind && (*since..*since + BURST_DURATION).contains(&at));
        if self.texts.len() < EXAMPLE_COUNT_MAX && !is_described {
            self.described.push((kind.to_owned(), at));
            self.texts.push(text);
        }
    }
}

impl AddressReport {
    pub(crate) fn excuse(&mut self, exemption: Exemption, count: usize) {
        if count > 0 {
            *self.exemptions.entry(exemption).or_default() += count;
        }
    }
}
