//! Timing for following an upstream chain: the interval between polls, the lag behind the upstream,
//! and the upstream's block time.

use blockraft_primitives::MonotonicMillis;

/// The shortest interval between two polls of the upstream's head, in milliseconds.
const HEAD_POLL_INTERVAL_MS_MIN: u64 = 50;
/// The longest interval between two polls of the upstream's head, in milliseconds.
const HEAD_POLL_INTERVAL_MS_MAX: u64 = 2000;
/// The time for which a follower may be behind before timestamps count as lag, in milliseconds.
/// After an idle hour, a new block is an hour newer than the head until it is imported.
const SYNC_LAG_GRACE_MS: u64 = 1000;
/// The minimum number of blocks from which a regular block time is inferred.
const BLOCK_TIME_SAMPLE_COUNT_MIN: usize = 4;

/// Chooses the interval for polling an upstream's head, from the observed block time.
#[derive(Clone, Copy, Debug, Default)]
pub struct HeadPollTimer {
    /// The last head's height, and the time at which it was first seen.
    last_head: Option<(u64, MonotonicMillis)>,
    block_time_ms: Option<u64>,
}

impl HeadPollTimer {
    /// Records the height of the upstream's head block.
    pub fn observe_head(&mut self, now: MonotonicMillis, number: u64) {
        match self.last_head {
            Some((last, _)) if number == last => return,
            Some((last, at)) if number > last => {
                let sample = ((now.0 - at.0) / (number - last)).min(4 * HEAD_POLL_INTERVAL_MS_MAX);
                // A burst after an idle period is followed at once, and a single pause changes
                // little.
                let estimate = |before: u64| sample.min((3 * before + sample) / 4);
                self.block_time_ms = Some(self.block_time_ms.map_or(sample, estimate));
            }
            _ => {}
        }
        self.last_head = Some((number, now));
    }

    /// Returns the time until the next poll of the upstream's head: a quarter of the block time.
    /// With a working subscription, a poll only checks for silence.
    pub fn interval_ms(&self, now: MonotonicMillis, is_subscribed: bool) -> u64 {
        let idle_ms = self.last_head.map_or(0, |(_, at)| now.0 - at.0);
        let block_time_ms = self.block_time_ms.unwrap_or(0).max(idle_ms / 4);
        if is_subscribed {
            (2 * block_time_ms).clamp(HEAD_POLL_INTERVAL_MS_MAX / 4, HEAD_POLL_INTERVAL_MS_MAX)
        } else {
            (block_time_ms / 4).clamp(HEAD_POLL_INTERVAL_MS_MIN, HEAD_POLL_INTERVAL_MS_MAX)
        }
    }
}

/// Measures the time by which the local head is behind the upstream's.
#[derive(Clone, Copy, Debug, Default)]
pub struct SyncLagTracker {
    /// The last time at which the local chain had every known block.
    last_in_sync_at: Option<MonotonicMillis>,
    /// The local height while it is behind, and the time since which it has not moved.
    stalled_since: Option<(u64, MonotonicMillis)>,
}

impl SyncLagTracker {
    /// Returns the lag in milliseconds: the difference between the heads' timestamps, or the time
    /// for which the local head has not moved towards a higher one. Each head is a height and a
    /// timestamp.
    pub fn lag_ms(
        &mut self,
        now: MonotonicMillis,
        local: (u64, u64),
        upstream: Option<(u64, u64)>,
    ) -> u64 {
        let Some((_, timestamp)) = upstream.filter(|(number, _)| *number > local.0) else {
            self.last_in_sync_at = upstream.map(|_| now).or(self.last_in_sync_at);
            self.stalled_since = None;
            return 0;
        };
        self.stalled_since = self.stalled_since.filter(|(number, _)| *number == local.0);
        let (_, since) = *self.stalled_since.get_or_insert((local.0, now));
        let is_recent =
            self.last_in_sync_at.is_some_and(|at| now < at.plus_millis(SYNC_LAG_GRACE_MS));
        let by_timestamps = timestamp.saturating_sub(local.1).saturating_mul(1000);
        (now.0 - since.0).max(if is_recent { 0 } else { by_timestamps })
    }
}

/// The delays between blocks that a chain's consensus configuration allows, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConfiguredBlockIntervals {
    /// The time between blocks without transactions; 0 if it is unknown, or there are no such
    /// blocks.
    pub empty_block_interval_ms: u64,
    /// The delay that one absent proposer adds.
    pub round_timeout_ms: u64,
}

/// Returns the time without a new block after which a chain counts as stopped, in milliseconds:
/// three block times, and more than one and a half times the longest recent or configured gap
/// between blocks. Returns `None` if a running chain may pause for any time. Each recent block is
/// its timestamp and whether it is empty, oldest first.
pub fn chain_stall_threshold_ms(
    configured: ConfiguredBlockIntervals,
    blocks: &[(u64, bool)],
) -> Option<u64> {
    let block_time_ms = Some(configured.empty_block_interval_ms)
        .filter(|ms| *ms > 0)
        .max(regular_block_interval_ms(blocks))?;
    let gaps = blocks.windows(2).map(|pair| pair[1].0.saturating_sub(pair[0].0));
    let recent_ms = gaps.max().unwrap_or(0).saturating_mul(1000);
    let gap_ms = recent_ms.max(block_time_ms.saturating_add(configured.round_timeout_ms));
    // Timestamps are whole seconds, so a gap may have been a second longer.
    Some(block_time_ms.saturating_mul(3).max(gap_ms.saturating_add(gap_ms / 2 + 1000)))
}

/// Returns the longest interval between consecutive blocks in milliseconds, if the chain makes
/// blocks regularly even without transactions. Each block is its timestamp and whether it is empty,
/// oldest first.
pub(super) fn regular_block_interval_ms(blocks: &[(u64, bool)]) -> Option<u64> {
    let gaps = || blocks.windows(2).map(|pair| pair[1].0.saturating_sub(pair[0].0));
    let shortest = gaps().min()?;
    let longest = gaps().max()?;
    let is_regular = blocks.len() >= BLOCK_TIME_SAMPLE_COUNT_MIN
        && blocks.iter().any(|(_, is_empty)| *is_empty)
        && gaps().fold(0, u64::saturating_add) >= 2
        // This allows for one missed slot, and for timestamps in whole seconds.
        && longest <= shortest.saturating_mul(2).saturating_add(1);
    is_regular.then(|| longest.saturating_mul(1000))
}
