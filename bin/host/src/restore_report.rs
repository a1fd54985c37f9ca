//! The progress and the result of a restore, in words.

use blockraft_node::offline::RestoreProgress;
use blockraft_primitives::SettingsChange;
use blockraft_storage::state_transfer::backup::{ChainCut, format_utc_time};
use blockraft_terminal::{progress_bar::copy_progress_printer, terminal_output::print_progress};
use std::path::Path;

/// Returns a callback that prints how far a restore has come, every few seconds.
pub fn progress_printer() -> impl FnMut(RestoreProgress) {
    let mut copying = copy_progress_printer("restored");
    let mut executing = None;
    move |progress| match progress {
        RestoreProgress::Copying(progress) => copying(progress),
        RestoreProgress::Executing(progress) => {
            let printer = executing.get_or_insert_with(|| {
                print_progress("the backup has no state of that block: executing the chain ...");
                copy_progress_printer("executed")
            });
            printer(progress);
        }
    }
}

/// Describes the last block of a restore and what it drops. `file` has the dropped transactions.
pub fn describe_cut(cut: &ChainCut, file: Option<&Path>) -> String {
    let mut text = format!(
        "last block:  {} of {}, {}\n\
         dropped:     {} with {}, and {} of the pool",
        cut.header.number,
        format_utc_time(cut.header.timestamp),
        cut.header.hash(),
        counted(cut.dropped_block_count, "later block"),
        counted(cut.dropped_transaction_count, "transaction"),
        counted(cut.dropped_pool_transaction_count, "transaction"),
    );
    if let Some(file) = file {
        text += &format!(
            "\nsaved in:    {}; send those that you want again, with eth_sendRawTransaction",
            file.display()
        );
    }
    for change in &cut.dropped_settings {
        let from = change.from_block.unwrap_or_default();
        text += &format!("\nundone:      {} (from block {from})", format_changed_values(change));
    }
    text
}

/// Formats the names and new values of the settings that a change sets.
pub fn format_changed_values(change: &SettingsChange) -> String {
    let change = SettingsChange { from_block: None, ..change.clone() };
    let values = serde_json::to_value(change).expect("settings are plain data");
    let values = values.as_object().into_iter().flatten();
    values.map(|(name, value)| format!("{name} {value}")).collect::<Vec<_>>().join(", ")
}

fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
