//! The scheduled backups of a member.
//!
//! Every member reads the time of its cluster's newest backup from the bucket, and the leader saves
//! when that is an interval ago. So the schedule has no state that a new leader would lack. The
//! save is a child process, which keeps its memory and its failures apart from the node.
//!
//! The leader also records each change of the members in the bucket, so that the prefix stays the
//! cluster's even if all members are replaced between two saves.

use crate::{
    commands::{ensure_is_prefix, identify_cluster, open_prefix},
    layout,
    prefix::{BackupPrefix, ForeignPrefixError, SaveDestination},
    series::BackupSeries,
    writer::RunningCluster,
};
use anyhow::{Context, bail};
use blockraft_host::running_program::running_program_command;
use blockraft_node::{
    backup::LiveBackupSource, operator_api, placement::PlacementReport, unix_now_seconds,
};
use blockraft_options::{BackupScheduleArgs, BucketUrl};
use blockraft_storage::MarkerFile;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
    thread,
    time::Duration,
};
use tokio::runtime::Runtime;

/// The interval at which the metrics are updated, and the schedule is checked.
const TICK: Duration = Duration::from_secs(1);
/// The delay after a failure, and between two looks at the bucket while a backup is due.
const RETRY_SECONDS: u64 = 30;
/// The longest time for which a leader does not notice that it has lost its bucket or its prefix.
const LEADER_LOOK_SECONDS: u64 = 60;
/// The delay while the prefix belongs to another cluster.
const FOREIGN_PREFIX_RETRY_SECONDS: u64 = 10;
/// The number of earlier refusals after which that delay applies. A restore takes the prefix over
/// within seconds, and then waits for the first save.
const FOREIGN_PREFIX_QUICK_RETRY_COUNT: u32 = 60;

/// The content of [`MarkerFile::BackupStatus`], which `cluster status` reads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct BackupScheduleStatus {
    url: String,
    interval_seconds: u64,
    /// The time at which the save of the cluster's newest backup began, in Unix seconds by this
    /// machine's clock.
    newest_saved_at: Option<u64>,
    /// The failure of the last save or look at the bucket.
    error: Option<String>,
    /// Whether this member is saving a backup.
    #[serde(default)]
    is_saving: bool,
}

/// Starts the threads that save and watch the backups of the member on `datadir`, if `args` name a
/// bucket. They wait for the node, and run until the process ends.
pub fn start_schedule(datadir: &Path, args: BackupScheduleArgs) -> anyhow::Result<()> {
    let Some(url) = args.backup_url.clone() else {
        if args.backup_interval.is_some() || args.backup_keep.is_some() {
            tracing::warn!("no backups are scheduled: set --backup-url");
        }
        // The node itself reports a directory that cannot be written.
        let _ = MarkerFile::BackupStatus.remove(datadir);
        return Ok(());
    };
    ensure_is_prefix(&url)?;

    let earlier = MarkerFile::BackupStatus.read::<BackupScheduleStatus>(datadir);
    let earlier = earlier.filter(|earlier| earlier.url == url.to_string());
    let status = Arc::new(Mutex::new(BackupScheduleStatus {
        url: url.to_string(),
        interval_seconds: args.interval().as_secs(),
        newest_saved_at: earlier.and_then(|earlier| earlier.newest_saved_at),
        error: None,
        is_saving: false,
    }));
    let schedule = BackupSchedule {
        datadir: datadir.to_owned(),
        url,
        keep: args.keep_count().get(),
        status: status.clone(),
        runtime: tokio::runtime::Builder::new_current_thread().enable_all().build()?,
        series: None,
        failed_save: None,
    };

    thread::Builder::new().name("backup-schedule".to_owned()).spawn(move || schedule.run())?;
    thread::Builder::new()
        .name("backup-metrics".to_owned())
        .spawn(move || report_metrics(&status))?;
    Ok(())
}

/// Updates the metrics, also while a save or a request hangs.
fn report_metrics(status: &Mutex<BackupScheduleStatus>) {
    loop {
        let BackupScheduleStatus { interval_seconds, newest_saved_at, .. } = *status.lock();
        let age = newest_saved_at.map(|at| unix_now_seconds().saturating_sub(at) as f64);
        metrics::gauge!("blockraft_backup_age_seconds").set(age.unwrap_or(f64::INFINITY));
        metrics::gauge!("blockraft_backup_interval_seconds").set(interval_seconds as f64);
        metrics::counter!("blockraft_backup_failures_total").increment(0);
        thread::sleep(TICK);
    }
}

struct BackupSchedule {
    datadir: PathBuf,
    url: BucketUrl,
    keep: u32,
    /// The status, which the thread of the metrics reads.
    status: Arc<Mutex<BackupScheduleStatus>>,
    runtime: Runtime,
    /// The name of the cluster's series at the last look.
    series: Option<String>,
    failed_save: Option<FailedSave>,
}

/// The last of the saves that have failed in a row, while a backup is still due.
struct FailedSave {
    cause: String,
    count: u32,
    seconds_until_retry: u64,
}

/// The facts about the cluster whose change makes the schedule look at the bucket.
#[derive(PartialEq, Eq)]
struct ClusterView {
    is_leader: bool,
    /// The number and the Raft address of each member.
    members: Vec<(u64, String)>,
    placement: PlacementReport,
}

impl BackupSchedule {
    fn run(mut self) {
        let interval = self.status.lock().interval_seconds;
        let mut refusal_count = 0;
        loop {
            let Some(view) = self.view_cluster() else {
                thread::sleep(TICK);
                continue;
            };
            self.write_status();

            let result = self.save_if_due(view.is_leader, interval);
            let is_refused = result.as_ref().is_err_and(anyhow::Error::is::<ForeignPrefixError>);
            refusal_count = if is_refused { refusal_count + 1 } else { 0 };
            let pause = match &result {
                Ok(age) => pause_seconds(*age, interval, view.is_leader),
                Err(_) if !is_refused => RETRY_SECONDS.min(interval),
                Err(_) if refusal_count <= FOREIGN_PREFIX_QUICK_RETRY_COUNT => 1,
                Err(_) => FOREIGN_PREFIX_RETRY_SECONDS,
            };
            self.record_outcome(result.err());

            for _ in 0..pause {
                thread::sleep(TICK);
                if let Some(failed) = &mut self.failed_save {
                    failed.seconds_until_retry = failed.seconds_until_retry.saturating_sub(1);
                }
                if self.view_cluster().is_some_and(|later| later != view) {
                    break;
                }
            }
        }
    }

    /// Returns `None` while the node does not run. Only a leader watches the members.
    fn view_cluster(&self) -> Option<ClusterView> {
        let status = self.runtime.block_on(operator_api::query_node_status(&self.datadir)).ok()?;
        if status.leader != Some(status.node_id) {
            let placement = PlacementReport::default();
            return Some(ClusterView { is_leader: false, members: Vec::new(), placement });
        }
        let members = status.members.into_iter().map(|member| (member.id, member.raft_addr));
        let placement = self.runtime.block_on(operator_api::query_placement(&self.datadir)).ok()?;
        Some(ClusterView { is_leader: true, members: members.collect(), placement })
    }

    /// Returns the age of the cluster's newest backup afterwards, in seconds.
    fn save_if_due(&mut self, is_leader: bool, interval: u64) -> anyhow::Result<Option<u64>> {
        let age = self.look_at_bucket(is_leader)?;
        if !is_leader || seconds_until_due(age, interval) > 0 {
            self.failed_save = None;
            return Ok(age);
        }
        if self.failed_save.as_ref().is_some_and(|failed| failed.seconds_until_retry > 0) {
            return Ok(age);
        }

        self.status.lock().is_saving = true;
        self.write_status();
        let earlier_count = self.failed_save.take().map_or(0, |failed| failed.count);
        if let Err(error) = self.run_save() {
            self.failed_save = Some(FailedSave {
                cause: format!("{error:#}"),
                count: earlier_count + 1,
                seconds_until_retry: save_retry_seconds(earlier_count, interval),
            });
            return Err(error);
        }
        self.look_at_bucket(is_leader)
    }

    /// Records the time of the cluster's newest backup, and returns its age by the server's clock.
    fn look_at_bucket(&mut self, is_leader: bool) -> anyhow::Result<Option<u64>> {
        let prefix = open_prefix(&self.url)?;
        // A follower may lag, or have no chain yet. The leader reports what keeps it from saving.
        let cluster = match identify_cluster(&mut LiveBackupSource::connect(&self.datadir)?) {
            Err(_) if !is_leader => return Ok(None),
            cluster => cluster?,
        };
        let age = prefix.destination(&cluster).and_then(|SaveDestination { series, .. }| {
            // A take-over may have removed the cause of the failure.
            if self.series.replace(series.name.clone()).as_ref() != Some(&series.name) {
                self.failed_save = None;
            }
            newest_backup_age(&prefix, &series, &cluster, is_leader)
        });
        let age = match age {
            Err(error) if error.is::<ForeignPrefixError>() => {
                self.status.lock().newest_saved_at = None;
                return if is_leader { Err(error) } else { Ok(None) };
            }
            age => age?,
        };
        self.status.lock().newest_saved_at = age.map(|age| unix_now_seconds().saturating_sub(age));
        Ok(age)
    }

    fn record_outcome(&self, error: Option<anyhow::Error>) {
        let text = error.as_ref().map(|error| format!("{error:#}"));
        let text = text.or_else(|| self.failed_save.as_ref().map(|failed| failed.cause.clone()));
        let earlier = std::mem::replace(&mut self.status.lock().error, text.clone());
        if let Some(error) = error {
            // The refusal of a prefix is repeated every few seconds.
            if earlier != text || !error.is::<ForeignPrefixError>() {
                tracing::warn!(error = text, url = %self.url, "the scheduled backup has failed");
            }
            metrics::counter!("blockraft_backup_failures_total").increment(1);
        }
        self.status.lock().is_saving = false;
        self.write_status();
    }

    fn run_save(&self) -> anyhow::Result<()> {
        let output = running_program_command()?
            .args(["snapshot", "save", &self.url.to_string(), "--output", "json"])
            .args(["--scheduled", "--keep", &self.keep.to_string(), "--datadir"])
            .arg(std::path::absolute(&self.datadir)?)
            .stdin(Stdio::null())
            .output()
            .context("cannot start `blockraft snapshot save`")?;
        if !output.status.success() {
            let text = String::from_utf8_lossy(&output.stderr);
            let last =
                text.lines().last().and_then(|line| serde_json::from_str::<Value>(line).ok());
            match last.as_ref().and_then(|line| line["error"].as_str()) {
                Some(error) => bail!("{error}"),
                None => bail!("`blockraft snapshot save` ended with {}", output.status),
            }
        }

        let result: Value = serde_json::from_slice(&output.stdout)?;
        for warning in result["warnings"].as_array().into_iter().flatten().filter_map(Value::as_str)
        {
            tracing::warn!("{warning}");
        }
        let url = result["file"].as_str();
        tracing::info!(url, block = %result["block"], bytes = %result["bytes"], "saved a backup");
        Ok(())
    }

    fn write_status(&self) {
        let status = self.status.lock().clone();
        let written = MarkerFile::BackupStatus.read::<BackupScheduleStatus>(&self.datadir);
        if written.as_ref() != Some(&status)
            && let Err(error) = MarkerFile::BackupStatus.write(&self.datadir, &status)
        {
            tracing::warn!(%error, "cannot record the status of the backups");
        }
    }
}

/// Returns the age of a cluster's newest backup. A leader also records its members as the writer.
fn newest_backup_age(
    prefix: &BackupPrefix,
    series: &BackupSeries,
    cluster: &RunningCluster,
    is_leader: bool,
) -> anyhow::Result<Option<u64>> {
    let listing = series.store.list(&series.record_folder())?;
    let Some((number, listed)) = layout::numbered_records(listing.objects).pop_last() else {
        return Ok(None);
    };

    let mut saved_at = None;
    if !series.is_record_archived(number, &listed)? {
        // A record that has gone was replaced by a newer one.
        saved_at = Some(listed.modified_at);
        if let Some(backup) = series.read(number, &listed)? {
            // A follower may lag, but a backup that the leader has not reached is of another log.
            if !prefix.has_reached(cluster, &backup)? && is_leader {
                return Ok(None);
            }
            saved_at = Some(backup.saved_at());
        }
    }
    if is_leader {
        prefix.confirm_writer(cluster)?;
    }
    Ok(saved_at.map(|saved_at| listing.listed_at.saturating_sub(saved_at)))
}

fn seconds_until_due(newest_age: Option<u64>, interval: u64) -> u64 {
    newest_age.map_or(0, |age| interval.saturating_sub(age))
}

/// Returns the time from a successful look at the bucket until the next one.
fn pause_seconds(newest_age: Option<u64>, interval: u64, is_leader: bool) -> u64 {
    match seconds_until_due(newest_age, interval) {
        0 => (interval / 10).clamp(1, RETRY_SECONDS),
        left if is_leader => left.min(LEADER_LOOK_SECONDS),
        left => left,
    }
}

/// Returns the time from a failed save until the next one. It doubles with each earlier failure in
/// a row, because a save may fail after it has uploaded the whole chain.
fn save_retry_seconds(earlier_failure_count: u32, interval: u64) -> u64 {
    (RETRY_SECONDS << earlier_failure_count.min(5)).min(interval)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_is_read_when_a_backup_is_due_and_by_the_leader_every_minute() {
        for (case, age, is_leader, expected) in [
            ("no backup", None, false, 30),
            ("a recent backup", Some(1000), false, 2600),
            ("a backup that is due", Some(3600), false, 30),
            ("a leader's recent backup", Some(1000), true, 60),
            ("a leader's backup that is nearly due", Some(3590), true, 10),
        ] {
            assert_eq!(pause_seconds(age, 3600, is_leader), expected, "{case}");
        }
    }

    #[test]
    fn failed_saves_are_repeated_less_and_less_often() {
        assert_eq!([0, 2, 99].map(|count| save_retry_seconds(count, 3600)), [30, 120, 960]);
        assert_eq!(save_retry_seconds(99, 3), 3);
    }
}
