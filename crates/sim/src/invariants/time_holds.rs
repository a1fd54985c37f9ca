//! Block timestamps do not run ahead of the true time while most clocks are right. This matters
//! because they never decrease.

use super::{Fact, Invariant};
use blockraft_primitives::limits::CLOCK_OFFSET_MS_MAX;

/// How far a block's timestamp may be ahead: the tolerated offset of a leader's clock from the
/// others', plus the offset of those clocks from the true time.
const AHEAD_MS_MAX: u64 = 2 * CLOCK_OFFSET_MS_MAX;

#[derive(Debug)]
pub(super) struct TimeHolds;

impl Invariant for TimeHolds {
    fn name(&self) -> &'static str {
        "time_holds"
    }

    fn check(&mut self, observation: &Fact<'_>) -> Result<(), String> {
        let Fact::BlockApplied { block, unix_ms, .. } = observation else { return Ok(()) };
        let ahead_ms = (block.header.timestamp * 1000).saturating_sub(*unix_ms);
        if ahead_ms > AHEAD_MS_MAX {
            return Err(format!("block {} is {ahead_ms} ms ahead", block.number()));
        }
        Ok(())
    }
}
