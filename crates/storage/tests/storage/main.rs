//! A data directory against a model of its chain: reads, crashes, full disks and snapshots.
#![expect(clippy::disallowed_methods, reason = "these tests delete files to damage a directory")]
#![allow(clippy::unwrap_used, reason = "a test fails by panicking, in its helpers too")]

mod backups;
mod blocks;
mod common;
mod crash;
mod edited_genesis;
mod full_disk;
mod generations;
mod lock;
mod log_end;
mod power_cuts;
mod retirement;
mod retry;
mod reuse;
mod segments;
mod snapshots;
mod state;
mod unwind;
mod unwind_crash;
