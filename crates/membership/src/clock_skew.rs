//! Compares a member's clock with those of the other voters. Block timestamps never decrease, so a
//! chain needs hours to recover from a leader whose clock is hours ahead.

use blockraft_primitives::limits::CLOCK_OFFSET_MS_MAX;

/// The result of comparing a member's wall clock with the other voters' clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockSkewVerdict {
    /// The clock is close to the cluster's.
    WithinTolerance,
    /// The clock is too far from the cluster's for this member to lead.
    Skewed {
        /// How far this member's clock is ahead of the cluster's, in milliseconds.
        ahead_ms: i64,
    },
    /// Too few voters have reported their clocks.
    Unknown,
}

/// Evaluates the skew of this member's clock. `peer_offsets` are the offsets of other voters'
/// clocks from it, in milliseconds. `voter_count` includes this member.
pub(crate) fn evaluate_clock_skew(peer_offsets: &[i64], voter_count: usize) -> ClockSkewVerdict {
    if 2 * (peer_offsets.len() + 1) <= voter_count {
        return ClockSkewVerdict::Unknown;
    }
    match excess_clock_offset_ms(peer_offsets) {
        Some(ahead_ms) => ClockSkewVerdict::Skewed { ahead_ms },
        None => ClockSkewVerdict::WithinTolerance,
    }
}

/// Returns how far this member's clock is ahead of the cluster's in milliseconds, if the offset is
/// too large for a leader. `peer_offsets` are the offsets of other voters' clocks from this one.
///
/// The cluster's clock is the median of the voters'. With an even number, the slower of the middle
/// two is used: a chain recovers at once from timestamps that have stalled, but only slowly from
/// timestamps that have run ahead.
fn excess_clock_offset_ms(peer_offsets: &[i64]) -> Option<i64> {
    let mut clocks = [peer_offsets, &[0]].concat();
    clocks.sort_unstable();
    let ahead = -clocks[(clocks.len() - 1) / 2];
    (ahead.unsigned_abs() > CLOCK_OFFSET_MS_MAX).then_some(ahead)
}

/// Returns whether a majority of the voters, including this member, is close to this member's
/// clock, so that the remaining responses cannot change the verdict.
pub(crate) fn is_clock_confirmed(peer_offsets: &[i64], voter_count: usize) -> bool {
    let near =
        peer_offsets.iter().filter(|ahead| ahead.unsigned_abs() <= CLOCK_OFFSET_MS_MAX).count();
    2 * (near + 1) > voter_count
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: i64 = 3_600_000;

    #[test]
    fn clock_far_from_the_median_is_flagged_as_skewed() {
        for (others, wrong) in [
            (&[][..], None),
            (&[900, -20], None),
            // One of the others is wrong.
            (&[10, 700 * HOUR_MS], None),
            (&[10, -HOUR_MS], None),
            // This one is.
            (&[-HOUR_MS, -HOUR_MS + 50], Some(HOUR_MS - 50)),
            (&[HOUR_MS, HOUR_MS], Some(-HOUR_MS)),
            // Of two clocks either may be right: the one that is ahead does harm as a leader.
            (&[-HOUR_MS], Some(HOUR_MS)),
            (&[HOUR_MS], None),
            // All differ: the one in the middle leads.
            (&[HOUR_MS, -HOUR_MS], None),
            (&[HOUR_MS, 2 * HOUR_MS], Some(-HOUR_MS)),
        ] {
            assert_eq!(excess_clock_offset_ms(others), wrong, "{others:?}");
        }
    }

    #[test]
    fn clock_check_always_leaves_one_member_eligible_to_lead() {
        let clocks = [0, HOUR_MS, 50 * HOUR_MS, -HOUR_MS, 3 * HOUR_MS];
        for count in 1..=clocks.len() {
            let able = clocks[..count].iter().enumerate().filter(|(own, clock)| {
                let others = clocks[..count].iter().enumerate().filter(|(other, _)| other != own);
                let others: Vec<i64> = others.map(|(_, other)| other - **clock).collect();
                excess_clock_offset_ms(&others).is_none()
            });
            assert_eq!(able.count(), 1, "of {count}");
        }
    }

    #[test]
    fn clock_check_is_inconclusive_without_a_majority() {
        for (others, voters, verdict) in [
            (&[][..], 1, ClockSkewVerdict::WithinTolerance),
            (&[], 3, ClockSkewVerdict::Unknown),
            (&[HOUR_MS], 4, ClockSkewVerdict::Unknown),
            (&[-HOUR_MS], 3, ClockSkewVerdict::Skewed { ahead_ms: HOUR_MS }),
        ] {
            assert_eq!(evaluate_clock_skew(others, voters), verdict, "{others:?} of {voters}");
        }
    }

    #[test]
    fn clock_check_passes_when_a_majority_agrees() {
        assert!(is_clock_confirmed(&[], 1));
        assert!(!is_clock_confirmed(&[], 2));
        assert!(is_clock_confirmed(&[-5], 3));
        assert!(!is_clock_confirmed(&[HOUR_MS], 3));
        assert!(!is_clock_confirmed(&[5], 4));
    }
}
