//! The report of `blockraft-bench large-state`.

use super::usage::ResourceUsage;
use blockraft_harness::text_table::{TableLayout, format_three_digits};
use serde::Serialize;
use std::fmt;

/// The operations a second of a cloud's default volume.
const VOLUME_OPERATIONS: f64 = 3_000.0;
/// The bytes a second of such a volume.
const VOLUME_BYTES: f64 = 125e6;

/// The measurements of one program.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ProgramFigures {
    pub(super) calls_per_second: f64,
    pub(super) per_call: ResourceUsage,
    /// The longest time between two blocks.
    pub(super) longest_pause_s: f64,
    /// The node's anonymous memory at the end.
    pub(super) memory_mib: f64,
    pub(super) start_after_stop_s: f64,
    pub(super) start_after_kill_s: f64,
    /// The size of the shards' files.
    pub(super) state_mib: f64,
}

/// The figures of the program, and of the baseline if there is one.
#[derive(Debug, Serialize)]
pub(super) struct LargeStateReport {
    pub(super) program: ProgramFigures,
    pub(super) baseline: Option<ProgramFigures>,
}

impl ProgramFigures {
    fn rows(&self) -> [(&'static str, f64); 13] {
        let call = self.per_call;
        let by_operations = VOLUME_OPERATIONS / (call.writes + call.reads);
        let by_bytes = VOLUME_BYTES / (call.written_bytes + call.read_bytes);
        [
            ("calls a second", self.calls_per_second),
            ("CPU time for a call, µs", call.cpu_us),
            ("write operations for a call", call.writes),
            ("KB written for a call", call.written_bytes / 1e3),
            ("KB dirtied for a call", call.dirtied_bytes / 1e3),
            ("read operations for a call", call.reads),
            ("KB read for a call", call.read_bytes / 1e3),
            ("calls a second that a default volume allows", by_operations.min(by_bytes)),
            ("longest pause, s", self.longest_pause_s),
            ("anonymous memory, MiB", self.memory_mib),
            ("start after a stop, with a cold cache, s", self.start_after_stop_s),
            ("start after kill -9, s", self.start_after_kill_s),
            ("files of the state, MiB", self.state_mib),
        ]
    }
}

impl fmt::Display for LargeStateReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let baseline = self.baseline.as_ref().map(ProgramFigures::rows);
        let headings = ["", "this program", "baseline", "ratio"];
        let layout = TableLayout::Markdown(&headings[..if baseline.is_some() { 4 } else { 2 }]);
        write!(f, "{}", layout.format_header())?;
        for (index, (name, value)) in self.program.rows().into_iter().enumerate() {
            let mut cells = vec![name.to_owned(), format_three_digits(value)];
            if let Some((_, other)) = baseline.map(|rows| rows[index]) {
                cells.extend([format_three_digits(other), format!("{:.2}x", value / other)]);
            }
            let cells: Vec<_> = cells.iter().map(String::as_str).collect();
            write!(f, "\n{}", layout.format_row(&cells))?;
        }
        Ok(())
    }
}
