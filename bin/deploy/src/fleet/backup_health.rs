//! Decides whether a cluster's scheduled backups succeed.

use super::machines::{Fleet, FleetMachine};
use crate::{
    bundle::{NODE_FILE, configured_backup_url},
    protocol::BackupStatus,
};
use blockraft_node::unix_now_seconds;
use blockraft_terminal::progress_bar::format_duration;

/// A backup is overdue when it is an interval late, as for the alert, but at least this late. A
/// change of the leader delays even the shortest interval.
const OVERDUE_SECONDS_MIN: u64 = 20;

/// The state of the scheduled backups, from the reports of all members.
#[derive(Debug, Default)]
pub(super) struct BackupHealth {
    is_scheduled: bool,
    /// Whether no member runs, so that nothing is known about the backups.
    are_members_down: bool,
    /// The Unix time of the newest backup.
    pub(super) newest_saved_at: Option<u64>,
    pub(super) age_seconds: Option<u64>,
    /// The failure that keeps the next backup from being saved.
    pub(super) error: Option<String>,
    pub(super) is_saving: bool,
    pub(super) is_due: bool,
    is_overdue: bool,
}

impl BackupHealth {
    pub(super) fn of(fleet: &Fleet) -> Self {
        let leader = fleet.membership().map(|(_, membership)| membership.leader);
        let members = fleet.machines.iter().filter(|it| it.role.described_id().is_some());
        let is_described = members.clone().any(|it| wanted_url(it).is_some());

        let mut reports = members.clone().filter_map(|machine| machine.report.as_ref());
        let are_members_down = !reports.any(|report| report.state.is_running);

        let mut of_leader = None;
        let mut statuses = Vec::new();
        for machine in members {
            let Some(status) = current_status(machine) else { continue };
            statuses.push(status);
            if machine.known.id == leader {
                of_leader = Some(status);
            }
        }
        let health = Self::judge(is_described, of_leader, &statuses, unix_now_seconds());
        Self { are_members_down, ..health }
    }

    /// Returns why the backups do not protect the chain, if they are scheduled.
    pub(super) fn problem(&self) -> Option<String> {
        let has_problem = self.error.is_some() || self.is_overdue || self.age_seconds.is_none();
        (self.is_scheduled && has_problem).then(|| self.summary())
    }

    /// Returns a line about the backups.
    pub(super) fn summary(&self) -> String {
        let mut text = match self.age_seconds {
            Some(age) => format!("the newest backup is {} old", format_duration(age as f64)),
            None if self.is_scheduled && self.are_members_down => {
                return "no running member reports on the backups".to_owned();
            }
            None if self.is_scheduled => "there is no backup yet".to_owned(),
            None => "there is no backup: schedule them under [backup] in cluster.toml".to_owned(),
        };
        if self.is_overdue {
            text += ", and the next is overdue";
        }
        if let Some(error) = &self.error {
            text += &format!("; the last attempt has failed: {error}");
        } else if self.is_saving {
            text += "; one is being saved";
        } else if self.is_overdue || (self.is_scheduled && self.age_seconds.is_none()) {
            text += ": see journalctl -u blockraft on the leader's machine";
        }
        text
    }

    fn judge(
        is_described: bool,
        of_leader: Option<&BackupStatus>,
        statuses: &[&BackupStatus],
        now: u64,
    ) -> Self {
        let is_scheduled = is_described || !statuses.is_empty();
        let newest_saved_at = statuses.iter().filter_map(|status| status.newest_saved_at).max();
        let age_seconds = newest_saved_at.map(|saved_at| now.saturating_sub(saved_at));
        let interval = of_leader.or_else(|| statuses.first().copied());
        let timing = age_seconds.zip(interval.and_then(|status| status.interval_seconds));
        let is_due = is_scheduled
            && (age_seconds.is_none() || timing.is_some_and(|(age, interval)| age >= interval));

        // Another member's failure may be from the time when it led, before the newest backup.
        let others = statuses.iter().copied().filter(|_| is_due || of_leader.is_none());
        Self {
            is_scheduled,
            are_members_down: false,
            newest_saved_at,
            age_seconds,
            error: of_leader.into_iter().chain(others).find_map(|status| status.error.clone()),
            is_saving: statuses.iter().any(|status| status.is_saving),
            is_due,
            is_overdue: timing.is_some_and(|(age, interval)| {
                age.saturating_sub(interval) > interval.max(OVERDUE_SECONDS_MIN)
            }),
        }
    }
}

fn wanted_url(machine: &FleetMachine) -> Option<String> {
    configured_backup_url(machine.bundle.text(NODE_FILE))
}

/// Returns the status of a running member, unless it is about another prefix than the described.
fn current_status(machine: &FleetMachine) -> Option<&BackupStatus> {
    let report = machine.report.as_ref().filter(|report| report.state.is_running)?;
    let status = report.backup.as_ref()?;
    let urls = status.url.as_ref().zip(wanted_url(machine));
    urls.is_none_or(|(reported, wanted)| *reported == wanted).then_some(status)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 100_000;

    fn status(age: Option<u64>, interval: u64, error: Option<&str>) -> BackupStatus {
        BackupStatus {
            url: None,
            interval_seconds: Some(interval),
            newest_saved_at: age.map(|age| NOW - age),
            error: error.map(str::to_owned),
            is_saving: false,
        }
    }

    #[test]
    fn failed_overdue_and_missing_backups_are_problems() {
        for (age, interval, of_leader, of_follower, expected) in [
            (Some(60), 3600, None, None, None),
            (Some(7200), 3600, None, None, None),
            (Some(7201), 3600, None, None, Some("overdue")),
            (Some(15), 2, None, None, None),
            (Some(30), 2, None, None, Some("overdue")),
            (None, 3600, None, None, Some("no backup yet")),
            (Some(60), 3600, Some("denied"), None, Some("has failed: denied")),
            (Some(60), 3600, None, Some("earlier"), None),
            (Some(3600), 3600, None, Some("earlier"), Some("has failed: earlier")),
        ] {
            let leader = status(age, interval, of_leader);
            let follower = status(age, interval, of_follower);
            let health = BackupHealth::judge(true, Some(&leader), &[&follower, &leader], NOW);
            let problem = health.problem();
            assert_eq!(problem.is_some(), expected.is_some(), "{health:?}");
            assert!(
                problem.unwrap_or_default().contains(expected.unwrap_or_default()),
                "{health:?}"
            );
        }
    }

    #[test]
    fn silence_is_a_problem_only_if_backups_are_described() {
        assert_eq!(BackupHealth::judge(false, None, &[], NOW).problem(), None);
        assert!(BackupHealth::judge(true, None, &[], NOW).problem().is_some());
    }
}
