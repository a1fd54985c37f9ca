//! The plan that a command shows before it acts: its steps, the values that they change, and the
//! question before data is deleted.

use super::{
    machines::Fleet,
    wording::{describe_step, group_by_machine, is_visible, lines_by_machine},
};
use crate::{
    bundle::{HTTPS_CERT_FILE, NODE_FILE},
    protocol::{MachineReport, SettingChange},
};
use anyhow::ensure;
use blockraft_rollout::RolloutObstacle;
use blockraft_terminal::terminal_output::{self, escape_for_terminal};
use serde::Serialize;
use std::io::{self, IsTerminal};

/// The expected course of a command.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Plan {
    #[serde(rename = "plan")]
    pub(super) steps: Vec<String>,
    changes: Vec<PlannedChange>,
    /// The changes that delete data, as text.
    pub(super) shortened_retentions: Vec<String>,
    /// The obstacle that is expected after the steps.
    #[serde(skip)]
    pub(super) obstacle: Option<RolloutObstacle>,
}

#[derive(Serialize)]
struct PlannedChange {
    machines: Vec<String>,
    #[serde(flatten)]
    change: SettingChange,
}

impl Plan {
    pub(super) fn of(fleet: &Fleet) -> Self {
        let (steps, obstacle) = fleet.observed().preview();
        let visible = steps.into_iter().filter(|step| is_visible(fleet, *step));
        let steps = visible.map(|step| describe_step(fleet, step)).collect();
        // After a refusal, no machine changes.
        if matches!(obstacle, Some(RolloutObstacle::Refused(_))) {
            return Self { steps, obstacle, ..Self::default() };
        }

        let changes = group_by_machine(fleet, |report| match &report.review {
            Some(review) if !report.state.is_held_back => review.changes.clone(),
            _ => Vec::new(),
        });
        let changes =
            changes.into_iter().map(|(machines, change)| PlannedChange { machines, change });
        Self {
            steps,
            changes: changes.collect(),
            shortened_retentions: lines_by_machine(fleet, shortened_retentions),
            obstacle,
        }
    }

    /// Returns the plan as paragraphs, each of which ends with a line break.
    pub(super) fn to_text(&self) -> String {
        let changes = self
            .changes
            .iter()
            .map(|PlannedChange { machines, change }| format!("{}: {change}", machines.join(", ")));
        let paragraphs = [
            paragraph("plan", &self.steps),
            paragraph("values", &changes.collect::<Vec<_>>()),
            paragraph("these changes delete older data for good", &self.shortened_retentions),
        ];
        paragraphs.into_iter().flatten().collect::<Vec<_>>().join("\n")
    }

    /// Asks before a retention is shortened, unless the operator has agreed already.
    pub(super) fn confirm(&self, is_confirmed: bool) -> anyhow::Result<()> {
        if is_confirmed || self.shortened_retentions.is_empty() {
            return Ok(());
        }
        ensure!(
            io::stdin().is_terminal(),
            "no machine was changed, because older data would be deleted ({}): give --yes to go on \
             without a question",
            self.shortened_retentions.join("; ")
        );

        ensure!(operator_agrees("shorten the retention")?, "no machine was changed");
        Ok(())
    }
}

/// Asks the operator at the terminal to confirm an action.
pub(super) fn operator_agrees(action: &str) -> io::Result<bool> {
    terminal_output::print_progress(&format!("Type yes to {action}:"));
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(answer.trim().eq_ignore_ascii_case("yes"))
}

/// Fails if a machine is to get a certificate for HTTPS that clients would refuse.
pub(super) fn check_new_certificate(fleet: &Fleet) -> anyhow::Result<()> {
    let mut reports = fleet.machines.iter().filter_map(|machine| machine.report.as_ref());
    if reports.any(|report| report.changed_files.iter().any(|name| name == HTTPS_CERT_FILE)) {
        fleet.folder.check_https_certificate()?;
        if let Some(issuer) = fleet.folder.https_chain()?.and_then(|it| it.omitted_issuer()) {
            terminal_output::print_warning(&escape_for_terminal(&format!(
                "the certificate of [https] comes without that of its issuer `{issuer}`: unless \
                 clients trust that issuer itself, give the full chain"
            )));
        }
    }
    Ok(())
}

/// Prints and returns the warnings about the description.
pub(super) fn print_warnings(fleet: &Fleet) -> Vec<String> {
    let mut warnings = fleet.folder.warnings();
    warnings.extend(lines_by_machine(fleet, |report| {
        report.review.as_ref().map(|review| review.warnings.clone()).unwrap_or_default()
    }));
    for warning in &warnings {
        terminal_output::print_warning(&escape_for_terminal(warning));
    }
    warnings
}

/// Returns the changes of a machine's options that delete data, as text.
pub(super) fn shortened_retentions(report: &MachineReport) -> Vec<String> {
    match &report.review {
        _ if report.state.is_held_back => Vec::new(),
        Some(review) => review.shortened_retentions.clone(),
        None if !report.state.lacks_chain
            && report.changed_files.iter().any(|it| it == NODE_FILE) =>
        {
            vec!["its release cannot tell whether the new options shorten a retention".to_owned()]
        }
        None => Vec::new(),
    }
}

fn paragraph(heading: &str, lines: &[String]) -> Option<String> {
    let lines: Vec<_> = lines.iter().map(|line| escape_for_terminal(line)).collect();
    (!lines.is_empty()).then(|| format!("{heading}:\n  {}\n", lines.join("\n  ")))
}
