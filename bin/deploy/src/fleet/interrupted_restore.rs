//! Names a restore that has not ended, and the ways to finish or abandon it.

use super::machines::Fleet;
use blockraft_rollout::InterruptedRestore;
use blockraft_terminal::terminal_output::{escape_for_terminal, shell_quote};

pub(super) fn describe_interrupted_restore(fleet: &Fleet, restore: InterruptedRestore) -> String {
    let state = &fleet.folder.inventory.state;
    let recorded = state.unfinished_restore.as_ref().map(|record| &record.arguments);
    let reports = fleet.machines.iter().filter_map(|machine| machine.report.as_ref());
    let mut on_machines = reports.filter_map(|report| report.stopped_by_restore.as_ref());
    let arguments = match restore {
        InterruptedRestore::Reversible if state.restore.is_none() => on_machines.next(),
        _ => recorded,
    };

    let command = format!("blockraft cluster restore --dir {}", shell_quote(fleet.folder.path()));
    let arguments = escape_for_terminal(arguments.map_or("", String::as_str));
    let finish = format!("{command} {arguments}");
    let finish = finish.trim_end();
    match restore {
        InterruptedRestore::Reversible => format!(
            "a restore is unfinished, and has not replaced the chain yet. To abandon it and keep the \
             chain, run `{command} --abandon`. To finish it, run `{finish}`"
        ),
        InterruptedRestore::Irreversible => format!(
            "a restore is unfinished, and too far advanced to be abandoned. To finish it, run \
             `{finish}`, or restore another backup in its place"
        ),
    }
}
