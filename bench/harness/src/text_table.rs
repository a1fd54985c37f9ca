//! Formats the text tables of all reports.

/// The columns of a table, and how its lines are formatted. Lines have no trailing newline.
#[derive(Clone, Copy, Debug)]
pub enum TableLayout<'a> {
    /// A Markdown table with these headings.
    Markdown(&'a [&'a str]),
    /// Columns that are padded with spaces. A cell that is too wide is never truncated.
    FixedWidth(&'a [TableColumn]),
}

/// The heading, alignment and width in characters of a column in a fixed-width table.
#[derive(Clone, Copy, Debug)]
pub enum TableColumn {
    /// A column that is aligned to the left.
    Left(&'static str, usize),
    /// A column that is aligned to the right.
    Right(&'static str, usize),
    /// A last column of any width, two spaces after the previous one.
    Trailing(&'static str),
}

impl TableLayout<'_> {
    /// Formats the headings, followed in Markdown by the delimiter line.
    pub fn format_header(self) -> String {
        match self {
            Self::Markdown(headings) => {
                format!("{}\n{}|", self.format_row(headings), "|---".repeat(headings.len()))
            }
            Self::FixedWidth(columns) => {
                columns.iter().map(|column| column.pad(column.heading())).collect()
            }
        }
    }

    /// Formats a row, which may have fewer cells than the table has columns.
    pub fn format_row(self, cells: &[&str]) -> String {
        match self {
            Self::Markdown(_) => format!("| {} |", cells.join(" | ")),
            Self::FixedWidth(columns) => {
                columns.iter().zip(cells).map(|(column, cell)| column.pad(cell)).collect()
            }
        }
    }
}

impl TableColumn {
    const fn heading(self) -> &'static str {
        let (Self::Left(heading, _) | Self::Right(heading, _) | Self::Trailing(heading)) = self;
        heading
    }

    fn pad(self, cell: &str) -> String {
        match self {
            Self::Left(_, width) => format!("{cell:<width$}"),
            Self::Right(_, width) => format!("{cell:>width$}"),
            Self::Trailing(_) => format!("  {cell}"),
        }
    }
}

/// Formats a number with about three significant digits. The integer part is never shortened.
pub fn format_three_digits(value: f64) -> String {
    match value {
        value if value >= 100.0 => format!("{value:.0}"),
        value if value >= 10.0 => format!("{value:.1}"),
        value => format!("{value:.2}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markdown_table_has_a_delimiter_for_each_column() {
        let table = TableLayout::Markdown(&["what", "holds"]);
        assert_eq!(table.format_header(), "| what | holds |\n|---|---|");
        assert_eq!(table.format_row(&["", "yes"]), "|  | yes |");
    }

    #[test]
    fn fixed_width_table_pads_cells_and_never_truncates_them() {
        let columns = [
            TableColumn::Left("row", 5),
            TableColumn::Right("µs", 4),
            TableColumn::Trailing("note"),
        ];
        let table = TableLayout::FixedWidth(&columns);
        assert_eq!(table.format_header(), "row    µs  note");
        assert_eq!(table.format_row(&["a", "12345", "b"]), "a    12345  b");
        assert_eq!(table.format_row(&["a", "1"]), "a       1");
    }
}
