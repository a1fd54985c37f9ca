//! Backups on other machines: saves them to an S3 bucket, by command or on a schedule, and reads
//! them from a bucket or a web server.
//!
//! **Public API:** [`save_to_bucket`], [`take_over_prefix`], [`check_prefix`], [`list_backups`],
//! [`delete_backup`], [`RemoteBackup`] and [`start_schedule`]. All calls block, and none may run on
//! a thread of an asynchronous runtime.
//!
//! **Invariants**
//! - A prefix has one writer, which changes only by a take-over. Its newest backup is the writer's
//!   newest, whatever the clocks say.
//! - Each backup of a series continues the log of the one before it.
//! - No object's content is ever changed. A save adds its files, verifies them, and creates its
//!   record last, only if no other save has created a record with that number.
//! - A save deletes objects only in its own series, and none that a kept or later backup needs.
//! - No message holds a credential or a signed URL.
//!
//! **Terms:** the *writer* is the cluster that may save to a prefix. A *series* is the numbered
//! backups of one writer. A *record* is the object that lists the files of one backup. An *attempt*
//! is one run of a save. `layout.rs` has the keys.

mod commands;
mod history;
mod http_client;
mod layout;
mod listing;
mod object_files;
mod object_store;
mod prefix;
mod proxy;
mod remote_backup;
mod retention;
mod s3_client;
mod s3_refusal;
mod save;
mod schedule;
mod series;
#[cfg(test)]
mod tests;
mod trust;
mod writer;

pub use commands::{PrefixTakeOver, check_prefix, delete_backup, save_to_bucket, take_over_prefix};
pub use listing::{ListedBackup, ListedWriter, PrefixListing, list_backups};
pub use remote_backup::{RemoteBackup, displayed_location, is_url};
pub use retention::BackupRetention;
pub use save::SavedBucketBackup;
pub use schedule::start_schedule;
pub use series::BackupOrigin;
