//! Block timestamps do not run ahead of the true time while most clocks are right. This matters
//! because they never decrease.

use super::{SimulationInvariant, SimulationObservation};
use blockraft_primitives::limits::CLOCK_OFFSET_MS_MAX;

/// How far a block's timestamp may be ahead: the tolerated offset of a leader's clock from the
/// others', plus the offset of those clocks from the true time.
const TIMESTAMP_AHEAD_MS_MAX: u64 = 2 * CLOCK_OFFSET_MS_MAX;

#[derive(Debug)]
pub(super) struct BlockTimestampInvariant;

impl SimulationInvariant for BlockTimestampInvariant {
    fn name(&self) -> &'static str {
        "time_holds"
    }

    fn check(&mut self, observation: &SimulationObservation<'_>) -> Result<(), String> {
        let SimulationObservation::BlockApplied { block, unix_ms, .. } = observation else {
            return Ok(());
        };
        let ahead_ms = (block.header.timestamp * 1000).saturating_sub(*unix_ms);
        if ahead_ms > TIMESTAMP_AHEAD_MS_MAX {
            return Err(format!("block {} is {ahead_ms} ms ahead", block.number()));
        }
        Ok(())
    }
}
