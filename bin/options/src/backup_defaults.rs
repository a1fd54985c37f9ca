//! The defaults of scheduled backups.

use crate::BackupScheduleArgs;
use std::{num::NonZeroU32, time::Duration};

const INTERVAL_DEFAULT: Duration = Duration::from_hours(1);
const KEEP_COUNT_DEFAULT: NonZeroU32 = NonZeroU32::new(24).expect("it is not zero");

impl BackupScheduleArgs {
    /// Returns the time between scheduled backups.
    pub fn interval(&self) -> Duration {
        self.backup_interval.unwrap_or(INTERVAL_DEFAULT)
    }

    /// Returns the number of scheduled backups to keep.
    pub fn keep_count(&self) -> NonZeroU32 {
        self.backup_keep.unwrap_or(KEEP_COUNT_DEFAULT)
    }
}
