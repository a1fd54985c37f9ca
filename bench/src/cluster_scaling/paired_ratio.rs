//! Ratios of throughput between runs of the same group, which are neighbours in time.

use blockraft_harness::stats::{SampleSpread, median};
use serde::Serialize;
use std::fmt;

/// The largest difference between two machine speeds, in percent of the higher one, at which
/// measurements are still comparable.
pub(super) const SPEED_DRIFT_PERCENT_MAX: f64 = 10.0;

/// The figures of a run that pairing needs.
#[derive(Clone, Copy, Debug)]
pub(super) struct ThroughputSample {
    pub(super) group: u32,
    /// Included transactions per second.
    pub(super) rate: f64,
    /// The machine's speed around the run.
    pub(super) hashes_per_ms: f64,
}

/// The median and the range of the ratios of paired runs.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PairedRatio {
    pub(super) median: f64,
    min: f64,
    max: f64,
    pairs: usize,
    /// Whether the machine was faster for one side in so many pairs that the median is affected.
    /// Drift between pairs, or in a minority of them, does not affect it.
    pub(super) is_skewed_by_drift: bool,
}

impl PairedRatio {
    /// Divides the rate of each run by that of the reference in its group. Returns `None` if no run
    /// has a reference.
    pub(super) fn from_samples(
        runs: &[ThroughputSample],
        references: &[ThroughputSample],
    ) -> Option<Self> {
        let mut rate_ratios = Vec::new();
        let mut speed_ratios = Vec::new();
        for run in runs {
            if let Some(reference) = references.iter().find(|other| other.group == run.group) {
                rate_ratios.push(run.rate / reference.rate);
                speed_ratios.push(run.hashes_per_ms / reference.hashes_per_ms);
            }
        }
        if rate_ratios.is_empty() {
            return None;
        }

        let pairs = rate_ratios.len();
        let spread = SampleSpread::from_values(rate_ratios);
        let drift = speed_drift_percent(median(speed_ratios), 1.0);
        Some(Self {
            median: spread.value,
            min: spread.min,
            max: spread.max,
            pairs,
            is_skewed_by_drift: drift > SPEED_DRIFT_PERCENT_MAX,
        })
    }
}

impl fmt::Display for PairedRatio {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_skewed_by_drift {
            f.write_str("?")?;
        }
        write!(f, "{:.2}x", self.median)?;
        if self.min < self.max {
            write!(f, " ({:.2}-{:.2})", self.min, self.max)?;
        }
        Ok(())
    }
}

/// Returns the difference between two speeds, in percent of the higher one.
pub(super) fn speed_drift_percent(one: f64, other: f64) -> f64 {
    100.0 * (one - other).abs() / one.max(other).max(1e-9)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a run in each of the groups from 1 on, whose rate follows the machine's speed.
    fn samples(rate_at_full_speed: f64, speeds: &[f64]) -> Vec<ThroughputSample> {
        let sample = |(group, speed): (u32, &f64)| ThroughputSample {
            group,
            rate: rate_at_full_speed * speed,
            hashes_per_ms: 3_000.0 * speed,
        };
        (1..).zip(speeds).map(sample).collect()
    }

    #[test]
    fn only_drift_within_most_pairs_skews_the_ratio() {
        for (run_speeds, reference_speeds, expected) in [
            // The speed changes between the pairs.
            ([1.0, 0.5, 0.25], [1.0, 0.5, 0.25], "2.00x"),
            // It changes within one pair. The ratio of the median rates would be 1.
            ([1.0, 0.5, 0.5], [1.0, 1.0, 0.5], "2.00x (1.00-2.00)"),
            // It changes within two pairs, in opposite directions.
            ([0.5, 1.0, 1.0], [1.0, 0.5, 1.0], "2.00x (1.00-4.00)"),
            // It changes within two pairs, in the same direction.
            ([0.5, 0.5, 1.0], [1.0, 1.0, 1.0], "?1.00x (1.00-2.00)"),
            ([1.0, 1.0, 1.0], [0.5, 0.5, 1.0], "?4.00x (2.00-4.00)"),
            // It changes within every pair, but by less than the limit.
            ([0.95, 0.95, 0.95], [1.0, 1.0, 1.0], "1.90x"),
        ] {
            let runs = samples(200.0, &run_speeds);
            let ratio = PairedRatio::from_samples(&runs, &samples(100.0, &reference_speeds));
            assert_eq!(ratio.unwrap().to_string(), expected);
        }
    }

    #[test]
    fn runs_are_paired_by_group_and_not_by_position() {
        let runs = samples(300.0, &[1.0, 0.5, 0.25]);
        let references = samples(100.0, &[1.0, 0.5, 0.25]);
        let expected =
            PairedRatio { median: 3.0, min: 3.0, max: 3.0, pairs: 1, is_skewed_by_drift: false };
        assert_eq!(PairedRatio::from_samples(&runs[..2], &references[1..]), Some(expected));
        assert_eq!(PairedRatio::from_samples(&runs[..1], &references[1..]), None);
    }
}
