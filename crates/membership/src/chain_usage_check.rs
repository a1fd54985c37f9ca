//! Decides whether a client has used a chain since it was bootstrapped or restored.

use blockraft_primitives::PoolAdmissionId;
use serde::{Deserialize, Serialize};

/// The number of blocks that one check for client activity reads. A chain with more unchecked
/// blocks counts as used.
const ACTIVITY_SCAN_BLOCK_COUNT_MAX: u64 = 20_000;

/// The counters of a chain by which client activity is detected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClientActivityCounters {
    /// The sequence number that the next transaction admitted to the pool will get.
    pub next_admission: PoolAdmissionId,
    /// The log index of the last test RPC command (such as `anvil_*`) on a development chain.
    pub command_index: u64,
    /// The height of the head.
    pub height: u64,
}

impl ClientActivityCounters {
    /// Returns the `current` counters if no client has used the chain since the counters in `self`
    /// were read.
    ///
    /// The transactions of an instant block take no admission ids, so the blocks are checked too.
    /// `is_empty` returns whether the block at a height is known to have no transactions.
    pub fn advance_if_no_clients(
        self,
        current: Self,
        is_empty: impl Fn(u64) -> bool,
    ) -> Option<Self> {
        let is_unused = Self { height: current.height, ..self } == current
            && current.height.checked_sub(self.height)? <= ACTIVITY_SCAN_BLOCK_COUNT_MAX
            && (self.height + 1..=current.height).all(is_empty);
        is_unused.then_some(current)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chain_counts_as_unused_until_a_transaction_dev_rpc_call_or_unwind_occurs() {
        let counters = ClientActivityCounters {
            next_admission: PoolAdmissionId(4),
            command_index: 2,
            height: 10,
        };
        for (claim, current, is_unused) in [
            ("unchanged", counters, true),
            ("empty blocks", ClientActivityCounters { height: 14, ..counters }, true),
            ("an instant block", ClientActivityCounters { height: 20, ..counters }, false),
            (
                "an admission",
                ClientActivityCounters { next_admission: PoolAdmissionId(5), ..counters },
                false,
            ),
            ("a test method", ClientActivityCounters { command_index: 30, ..counters }, false),
            ("an unwind", ClientActivityCounters { height: 9, ..counters }, false),
        ] {
            let advanced =
                counters.advance_if_no_clients(current, |height| ![10, 15].contains(&height));
            assert_eq!(advanced, is_unused.then_some(current), "{claim}");
        }
    }
}
