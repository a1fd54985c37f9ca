//! The busy time of each stage of the import pipeline.

use std::time::Duration;

/// The time that each stage of an import was busy. Stages run at the same time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ImportStageTimes {
    /// Time spent reading and decoding blocks, and comparing bodies with headers.
    pub decode: Duration,
    /// Time spent recovering senders.
    pub recover_senders: Duration,
    /// Time spent executing blocks.
    pub execute: Duration,
    /// Time spent computing state roots.
    pub state_root: Duration,
    /// Time spent writing to disk.
    pub write: Duration,
}
