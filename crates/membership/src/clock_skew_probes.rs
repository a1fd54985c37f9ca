//! Turns the responses to probes into a verdict on this member's clock. The caller sends the probes
//! and reads the clocks.
//!
//! The type parameter `T` is a point on the member's monotonic clock.

use crate::clock_skew::{ClockSkewVerdict, evaluate_clock_skew, is_clock_confirmed};
use blockraft_primitives::NodeId;
use std::{collections::BTreeMap, ops::Sub, time::Duration};

/// A peer's clock reading, from its response to a probe.
#[derive(Clone, Copy, Debug)]
pub struct PeerClockSample<T> {
    /// The peer's wall clock, in milliseconds since 1970.
    pub unix_ms: u64,
    /// Whether the peer reports that it is fit to be the Raft leader.
    pub is_fit_to_lead: bool,
    /// When the probe was sent.
    pub sent_at: T,
    /// When the response arrived.
    pub received_at: T,
}

impl<T: Copy + Sub<Output = Duration>> PeerClockSample<T> {
    /// Returns the milliseconds by which the peer's clock is at least ahead of a clock that showed
    /// `unix_ms` when the response arrived; negative if it is behind. The round trip alone gives
    /// none.
    pub fn proven_offset_ms(&self, unix_ms: u64) -> i64 {
        let round_trip_ms = (self.received_at - self.sent_at).as_millis() as u64;
        let closest_ms = unix_ms.clamp(self.unix_ms, self.unix_ms.saturating_add(round_trip_ms));
        closest_ms.cast_signed() - unix_ms.cast_signed()
    }
}

/// A reading of this member's wall clock that is to be compared with the other voters' clocks.
#[derive(Clone, Copy, Debug)]
pub struct LocalClockCheck<'a, T> {
    /// The wall clock at `now`, in milliseconds since 1970.
    pub unix_ms: u64,
    /// The current time on the monotonic clock.
    pub now: T,
    /// Only responses to probes that were sent at this time or later count.
    pub probes_sent_since: T,
    /// All voters, including this member if it is one.
    pub voters: &'a [NodeId],
}

/// The latest clock reading of each responding peer.
#[derive(Debug)]
pub struct PeerClockSamples<T> {
    samples: BTreeMap<NodeId, PeerClockSample<T>>,
}

impl<T> Default for PeerClockSamples<T> {
    fn default() -> Self {
        Self { samples: BTreeMap::new() }
    }
}

impl<T: Copy + Ord + Sub<Output = Duration>> PeerClockSamples<T> {
    /// Records a peer's clock reading, unless the peer has already responded to a later probe.
    pub fn record(&mut self, peer: NodeId, sample: PeerClockSample<T>) {
        if self.samples.get(&peer).is_none_or(|last| last.sent_at <= sample.sent_at) {
            self.samples.insert(peer, sample);
        }
    }

    /// Removes the sample of a peer that has not responded, or is no longer a member.
    pub fn remove_peer(&mut self, peer: NodeId) {
        self.samples.remove(&peer);
    }

    /// Returns whether a peer has reported that it may lead.
    pub fn is_peer_fit_to_lead(&self, peer: NodeId) -> bool {
        self.samples.get(&peer).is_some_and(|sample| sample.is_fit_to_lead)
    }

    /// Returns the milliseconds by which the other voters' clocks are ahead. A peer is taken to
    /// have read its clock halfway through the round trip.
    pub fn peer_offsets_ms(&self, check: &LocalClockCheck<'_, T>) -> Vec<i64> {
        let samples = check.voters.iter().filter_map(|voter| self.samples.get(voter));
        let offset = |sample: &PeerClockSample<T>| {
            let round_trip = sample.received_at - sample.sent_at;
            let age_ms = (check.now - sample.sent_at).saturating_sub(round_trip / 2).as_millis();
            sample.unix_ms.saturating_add(age_ms as u64).cast_signed() - check.unix_ms.cast_signed()
        };
        samples.filter(|sample| sample.sent_at >= check.probes_sent_since).map(offset).collect()
    }

    /// Returns whether a majority of the voters' clocks is close to this member's, so that a new
    /// leader need not wait for the remaining responses.
    pub fn is_confirmed_by_majority(&self, check: &LocalClockCheck<'_, T>) -> bool {
        is_clock_confirmed(&self.peer_offsets_ms(check), check.voters.len())
    }

    /// Evaluates the skew of this member's clock from the responses so far.
    pub fn evaluate_skew(&self, check: &LocalClockCheck<'_, T>) -> ClockSkewVerdict {
        evaluate_clock_skew(&self.peer_offsets_ms(check), check.voters.len())
    }
}

impl ClockSkewVerdict {
    /// Returns how far the clock is ahead, in milliseconds, if it keeps this member from leading.
    /// If too few voters have responded, the result of the earlier check stands.
    pub fn excess_skew_ms(self, earlier: Option<i64>) -> Option<i64> {
        match self {
            Self::WithinTolerance => None,
            Self::Skewed { ahead_ms } => Some(ahead_ms),
            Self::Unknown => earlier,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: fn(u64) -> Duration = Duration::from_millis;

    fn sample(sent_ms: u64, unix_ms: u64) -> PeerClockSample<Duration> {
        PeerClockSample {
            unix_ms,
            is_fit_to_lead: true,
            sent_at: AT(sent_ms),
            received_at: AT(sent_ms + 200),
        }
    }

    #[test]
    fn round_trip_is_not_mistaken_for_an_offset() {
        for (local_ms, offset_ms) in [(50_000, 0), (50_200, 0), (49_000, 1_000), (60_200, -10_000)]
        {
            assert_eq!(sample(0, 50_000).proven_offset_ms(local_ms), offset_ms, "{local_ms}");
        }
    }

    #[test]
    fn clock_check_uses_only_the_latest_fresh_sample_of_each_voter() {
        let mut probes = PeerClockSamples::default();
        for (id, sent_ms, unix_ms) in [(2, 0, 50_100), (3, 500, 57_600), (3, 400, 0), (4, 500, 0)] {
            probes.record(id, sample(sent_ms, unix_ms));
        }
        for (since_ms, expected) in [(0, &[0, 7000][..]), (1, &[7000]), (501, &[])] {
            let now = AT(1000);
            let probes_sent_since = AT(since_ms);
            let check =
                LocalClockCheck { unix_ms: 51_000, now, probes_sent_since, voters: &[1, 2, 3] };
            assert_eq!(probes.peer_offsets_ms(&check), expected);
        }
    }
}
