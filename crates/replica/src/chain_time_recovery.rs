//! Brings a chain that wrong clocks have put ahead back to the right time.
//!
//! With a block time of a second or more, each timestamp exceeds its parent's. One block a second
//! would therefore keep a lead forever, so the leader builds fewer until its clock has caught up.

use crate::{ChainView, ClockReading, TestOverrides};
use alloy_consensus::Header;
use blockraft_primitives::BlockTiming;

/// The lead of the head's timestamp over the clock that is ignored, in milliseconds.
const TOLERATED_LEAD_MS: i64 = 5_000;
/// The shortest block time during a recovery, in milliseconds.
const RECOVERY_BLOCK_TIME_MS: u64 = 2_000;
/// The shortest interval between empty blocks during a recovery, in milliseconds.
const RECOVERY_EMPTY_BLOCK_TIME_MS: u64 = 5_000;

/// Decides whether the chain's time is ahead because of wrong clocks.
#[derive(Debug, Default)]
pub(crate) struct ChainTimeRecovery {
    /// The wall clock minus the monotonic clock at the last check, in milliseconds.
    clock_base_ms: Option<i64>,
    /// Whether the clock has been set back since the chain's time was last right.
    was_clock_set_back: bool,
    is_active: bool,
}

impl ChainTimeRecovery {
    /// Returns whether the last call of [`Self::adjust_timing`] has found a lead to recover from.
    pub(crate) const fn is_active(&self) -> bool {
        self.is_active
    }

    /// Returns `timing`, with longer intervals while wrong clocks have put the chain ahead.
    pub(crate) fn adjust_timing(
        &mut self,
        chain: &impl ChainView,
        overrides: &TestOverrides,
        now: ClockReading,
        timing: BlockTiming,
    ) -> BlockTiming {
        let controls = overrides.controls();
        let head = overrides.head();
        let head_ms = i64::try_from(head.timestamp.saturating_mul(1000)).unwrap_or(i64::MAX);
        let lead_ms = head_ms.saturating_sub(controls.chain_time_ms(now.unix_ms));
        let is_ahead = lead_ms > TOLERATED_LEAD_MS;
        self.observe_clock(now, is_ahead);

        // Test methods can put the head ahead too, as by mining many blocks at once.
        let is_clock_to_blame = overrides.last_command_index() == 0 || self.was_clock_set_back;
        // Faster blocks share their timestamps, so their lead shrinks by itself.
        self.is_active = is_ahead
            && is_clock_to_blame
            && timing.block_time_ms >= 1000
            && controls.timestamp_interval.is_none()
            && !has_inherited_time(chain, head);
        if !self.is_active {
            return timing;
        }

        BlockTiming {
            block_time_ms: timing.block_time_ms.max(RECOVERY_BLOCK_TIME_MS),
            empty_block_time_ms: timing.empty_block_time_ms.max(RECOVERY_EMPTY_BLOCK_TIME_MS),
            ..timing
        }
    }

    fn observe_clock(&mut self, now: ClockReading, is_chain_ahead: bool) {
        let base_ms = now.unix_ms.cast_signed() - now.monotonic.0.cast_signed();
        let last_base_ms = self.clock_base_ms.replace(base_ms).unwrap_or(base_ms);
        let is_set_back = last_base_ms - base_ms > TOLERATED_LEAD_MS;
        self.was_clock_set_back = is_chain_ahead && (self.was_clock_set_back || is_set_back);
    }
}

/// Returns whether the head's time comes from the genesis or from another chain, and no clock of
/// this cluster has advanced it.
fn has_inherited_time(chain: &impl ChainView, head: &Header) -> bool {
    let kind = chain.settings().logged_kind();
    if kind.is_following() || continues_time_of(&chain.genesis().header, head) {
        return true;
    }

    // A header that is pruned is too old to explain a lead.
    let last_followed = kind.taken_over_at().and_then(|number| chain.header(number).ok()?);
    last_followed.is_some_and(|last| continues_time_of(&last, head))
}

/// Returns whether the blocks from `origin` to `head` have added at most a second each.
fn continues_time_of(origin: &Header, head: &Header) -> bool {
    head.timestamp.saturating_sub(origin.timestamp) <= head.number.saturating_sub(origin.number)
}
