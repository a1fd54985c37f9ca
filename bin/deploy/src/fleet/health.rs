//! The problems of a cluster whose machines have their files: clients are not served, or backups do
//! not succeed.

use super::{backup_health::BackupHealth, machines::Fleet, wording::lines_by_machine};
use crate::deadline::Deadline;
use blockraft_terminal::terminal_output::{self, escape_for_terminal};
use std::{thread, time::Duration};

/// The summary of any problems.
pub(super) const VERDICT: &str = "clients or backups fail";

/// How long a failure may outlast the change that ends it. Within ten seconds, a forwarder loads a
/// renewed certificate, and a member repeats a refused save.
const RECOVERY_WAIT: Duration = Duration::from_secs(15);
/// How long the leader may take to begin a backup that is due.
const SAVE_BEGIN_WAIT: Duration = Duration::from_secs(60);
/// How long a command waits for a backup that is being saved.
const SAVE_WAIT: Duration = Duration::from_mins(15);
const OBSERVATION_INTERVAL: Duration = Duration::from_millis(500);
const NOTE_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the problems as of the last observation.
pub(super) fn problems(fleet: &Fleet) -> Vec<String> {
    let mut problems =
        lines_by_machine(fleet, |report| report.client_problem.iter().cloned().collect());
    if problems.is_empty()
        && let Err(error) = fleet.folder.check_https_certificate()
    {
        problems.push(format!("{error:#}"));
    }
    problems.extend(BackupHealth::of(fleet).problem());
    problems
}

/// Returns the problems that remain after a limited wait. With `has_changed`, a backup that is due
/// must also be saved, because a member forgets its failures when it restarts.
pub(super) fn await_problems(fleet: &mut Fleet, has_changed: bool) -> Vec<String> {
    let first_saved_at = BackupHealth::of(fleet).newest_saved_at;
    let recovery = Deadline::after(if has_changed { RECOVERY_WAIT } else { Duration::ZERO });
    let save_end = Deadline::after(SAVE_WAIT);
    let mut save_begin = Deadline::after(SAVE_BEGIN_WAIT);
    let mut next_note = Deadline::after(NOTE_INTERVAL);
    loop {
        let problems = problems(fleet);
        let backups = BackupHealth::of(fleet);
        let is_missing = backups.problem().is_some();
        let is_unproven =
            has_changed && backups.is_due && backups.newest_saved_at == first_saved_at;
        if is_missing && backups.is_saving {
            save_begin = Deadline::after(SAVE_BEGIN_WAIT);
        }

        let awaits_backup = (is_missing || is_unproven)
            && backups.error.is_none()
            && !save_begin.has_passed()
            && !save_end.has_passed();
        if !awaits_backup && (problems.is_empty() || recovery.has_passed()) {
            return problems;
        }

        if next_note.has_passed() {
            let cause = match problems.first() {
                Some(problem) if !awaits_backup => escape_for_terminal(problem),
                _ if backups.is_saving => "the leader is saving a backup".to_owned(),
                _ => "the leader has a backup to save".to_owned(),
            };
            terminal_output::print_progress(&format!("waiting: {cause}"));
            next_note = Deadline::after(NOTE_INTERVAL);
        }
        thread::sleep(OBSERVATION_INTERVAL);
        fleet.observe();
    }
}
