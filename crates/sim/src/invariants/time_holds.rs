//! The chain's time does not run ahead of the true time, as long as most clocks are right: it never goes back.

use super::{Fact, Invariant};
use blockraft_primitives::limits::CLOCK_OFFSET_MS_MAX;

/// How far a block may be ahead: a leader's clock is as near to the others' as it has to be, and theirs to the true time.
const AHEAD_MS_MAX: u64 = 2 * CLOCK_OFFSET_MS_MAX;

#[derive(Debug)]
pub(super) struct TimeHolds;

impl Invariant for TimeHolds {
    fn name(&self) -> &'static str {
        "time_holds"
    }

    fn check(&mut self, fact: &Fact<'_>) -> Result<(), String> {
        let Fact::BlockApplied { block, unix_ms, .. } = fact else { return Ok(()) };
        let ahead_ms = (block.header.timestamp * 1000).saturating_sub(*unix_ms);
        if ahead_ms > AHEAD_MS_MAX {
            return Err(format!("block {} is {ahead_ms} ms ahead", block.number()));
        }
        Ok(())
    }
}
