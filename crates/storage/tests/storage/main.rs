//! A data directory against a model of its chain: reads, crashes, full disks and snapshots.
#![expect(clippy::disallowed_methods, reason = "these tests delete files to damage a directory")]
#![allow(clippy::unwrap_used, reason = "a test fails by panicking, in its helpers too")]

mod backups;
mod blocks;
mod common;
mod crash;
mod datadir_lock;
mod development_parts;
mod edited_genesis;
mod first_state;
mod full_disk;
mod generations;
mod journal_format;
mod local_data_reuse;
mod log_durability;
mod partial_restores;
mod persist_retry;
mod power_cuts;
mod remote_backups;
mod retirement;
mod segments;
mod state;
mod state_retention;
mod state_transfer;
mod unwind;
mod unwind_crash;
