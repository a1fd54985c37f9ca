//! Tells a member that gets closer to its leader from one that is only busy.

use blockraft_api::ClusterStatus;

/// The distances that remain to a member that is catching up. Zero stands for an unknown one too.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CatchUpDistances {
    transfer_percent: u64,
    transfer_seconds: u64,
    log_entries: u64,
    newer_blocks: u64,
    /// The blocks below the first stored one, which a member fetches after a state transfer.
    older_blocks: u64,
}

/// Counts the times at which a distance was shorter than ever before. That cannot happen forever,
/// so a wait may begin again each time.
#[derive(Debug, Default)]
pub(super) struct CatchUpProgress {
    shortest: [Option<u64>; 5],
    advance_count: u64,
}

impl CatchUpDistances {
    /// Returns `None` for a member that is not catching up. `stored_blocks` returns the numbers of
    /// its first and its last block, if they are known.
    pub(super) fn measure(
        status: &ClusterStatus,
        stored_blocks: impl FnOnce() -> (Option<u64>, Option<u64>),
    ) -> Option<Self> {
        if let Some(transfer) = status.transfers.iter().find(|it| it.id == status.node_id) {
            return Some(Self {
                transfer_percent: 100_u64.saturating_sub(transfer.percent.into()),
                transfer_seconds: transfer.seconds_left.unwrap_or(0),
                ..Self::default()
            });
        }

        let range = status.syncing.filter(|_| status.leader.is_some())?;
        let (first, last) = stored_blocks();
        Some(Self {
            log_entries: status.applied_lag(),
            newer_blocks: last.map_or(0, |last| range.highest_block.saturating_sub(last)),
            older_blocks: first.unwrap_or(0),
            ..Self::default()
        })
    }
}

impl CatchUpProgress {
    /// Notes a measurement, and returns the number of advances so far.
    pub(super) fn record(&mut self, distances: CatchUpDistances) -> u64 {
        let measured = [
            distances.transfer_percent,
            distances.transfer_seconds,
            distances.log_entries,
            distances.newer_blocks,
            distances.older_blocks,
        ];
        for (shortest, distance) in self.shortest.iter_mut().zip(measured) {
            if distance > 0 && shortest.is_none_or(|shortest| distance < shortest) {
                *shortest = Some(distance);
                self.advance_count += 1;
            }
        }
        self.advance_count
    }

    /// Forgets the distances, because a member that restarts falls behind again.
    pub(super) fn restart(&mut self) {
        self.shortest = Default::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blockraft_api::{StateTransferStatus, SyncBlockRange};

    /// The status of a member, with the numbers of its first and its last block.
    type Sample = (ClusterStatus, u64, u64);

    fn applying(first: u64, last: u64, highest_block: u64) -> Sample {
        let syncing = Some(SyncBlockRange { starting_block: 0, highest_block });
        let status =
            ClusterStatus { leader: Some(2), applied_index: last, syncing, ..Default::default() };
        (status, first, last)
    }

    fn transferring(percent: u8) -> Sample {
        let transfer = StateTransferStatus {
            id: 0,
            percent,
            seconds_left: None,
            needs_upgrade: false,
            waits_for_space: false,
        };
        (ClusterStatus { transfers: vec![transfer], ..Default::default() }, 0, 0)
    }

    #[test]
    fn only_a_new_shortest_distance_is_progress() {
        for (case, samples, expected) in [
            ("closer", [applying(0, 1, 90), applying(0, 50, 99), applying(0, 98, 99)], [1, 2, 3]),
            ("busy", [applying(0, 1, 90), applying(0, 11, 100), applying(0, 12, 120)], [1, 1, 1]),
            ("restarted", [transferring(40), transferring(0), transferring(40)], [1, 1, 1]),
            ("both", [applying(0, 0, 0), transferring(10), applying(0, 5, 900)], [0, 1, 2]),
            (
                "older",
                [applying(80, 90, 90), applying(40, 91, 91), applying(40, 92, 92)],
                [1, 2, 2],
            ),
        ] {
            let mut progress = CatchUpProgress::default();
            let counts = samples.map(|(status, first, last)| {
                let distances = CatchUpDistances::measure(&status, || (Some(first), Some(last)));
                progress.record(distances.unwrap())
            });
            assert_eq!(counts, expected, "{case}");
        }
    }
}
