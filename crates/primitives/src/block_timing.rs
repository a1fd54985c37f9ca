//! The intervals at which a leader builds blocks.

/// The settings that determine when the leader builds a block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlockTiming {
    /// The block time in milliseconds. With 0, a block is built as soon as there is a transaction.
    pub block_time_ms: u64,
    /// Milliseconds between blocks while there are no transactions; 0 uses the normal block time.
    pub empty_block_time_ms: u64,
    /// Whether blocks are built only when a client requests them.
    pub mines_on_demand: bool,
}

impl BlockTiming {
    /// Returns whether every transaction triggers a block.
    pub fn is_instant_mining(self) -> bool {
        self.block_time_ms == 0 && !self.mines_on_demand
    }

    /// Returns the milliseconds from a block until the next empty block; `None` if no empty blocks
    /// are built.
    pub fn empty_block_interval_ms(self) -> Option<u64> {
        let interval_ms = self.block_time_ms.max(self.empty_block_time_ms);
        (interval_ms > 0).then_some(interval_ms)
    }
}
