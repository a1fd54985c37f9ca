//! The table of `blockraft-bench reads`.

use blockraft_harness::{cluster_harness::ScenarioReport, text_table::TableLayout};
use serde::Serialize;
use std::fmt;

/// The server's CPU time for each read, program and block size, in the order of measurement.
#[derive(Debug, Default, Serialize)]
pub(super) struct ReadCostReport {
    cells: Vec<RpcReadCpuCost>,
}

#[derive(Debug, Serialize)]
struct RpcReadCpuCost {
    read: String,
    column: String,
    block_size: usize,
    cpu_ms: f64,
}

impl ReadCostReport {
    pub(super) fn add(&mut self, read: &str, column: &str, block_size: usize, cpu_ms: f64) {
        self.cells.push(RpcReadCpuCost {
            read: read.to_owned(),
            column: column.to_owned(),
            block_size,
            cpu_ms,
        });
    }

    /// Returns the distinct values of a field, in order of appearance.
    fn distinct_values<'a, T: PartialEq>(
        &'a self,
        field: impl Fn(&'a RpcReadCpuCost) -> T,
    ) -> Vec<T> {
        let mut values = Vec::new();
        for value in self.cells.iter().map(field) {
            if !values.contains(&value) {
                values.push(value);
            }
        }
        values
    }
}

impl ScenarioReport for ReadCostReport {
    fn is_passed(&self) -> bool {
        !self.cells.is_empty()
    }
}

impl fmt::Display for ReadCostReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let columns = self.distinct_values(|it| it.column.as_str());
        let sizes = self.distinct_values(|it| it.block_size);
        let size_labels: Vec<_> = sizes.iter().map(usize::to_string).collect();
        writeln!(
            f,
            "Milliseconds of server CPU per request, for blocks of {} transactions.\n",
            size_labels.join("/")
        )?;
        let headings = [&["read"], &columns[..]].concat();
        let table = TableLayout::Markdown(&headings);
        write!(f, "{}", table.format_header())?;
        for read in self.distinct_values(|it| it.read.as_str()) {
            let mut cells = vec![read.to_owned()];
            for column in &columns {
                let figure = |size: &usize| {
                    let cell = self.cells.iter().find(|it| {
                        it.read == read && it.column == *column && it.block_size == *size
                    });
                    match cell.map(|cell| cell.cpu_ms) {
                        None => "-".to_owned(),
                        Some(ms) if ms < 1.0 => format!("{ms:.2}"),
                        Some(ms) if ms < 10.0 => format!("{ms:.1}"),
                        Some(ms) => format!("{ms:.0}"),
                    }
                };
                cells.push(sizes.iter().map(figure).collect::<Vec<_>>().join("/"));
            }
            let cells: Vec<_> = cells.iter().map(String::as_str).collect();
            write!(f, "\n{}", table.format_row(&cells))?;
        }
        Ok(())
    }
}
