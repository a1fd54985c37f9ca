//! Writes the results: the page with its data files, and the section of `docs/paper.md`.

use super::{
    figure_data::{FigurePanel, PaperFigure, PlotSeries},
    summary_table::{SUMMARY_HEADINGS, SerialBaselineComparison},
    svg_plot::{figure_svg, panel_svg},
};
use anyhow::Context;
use blockraft_harness::text_table::{TableLayout, format_three_digits};
use blockraft_primitives::escape_html;
use procfs_core::{CpuInfo, FromRead};
use serde::Serialize;
use std::{
    fmt::{self, Write},
    fs,
    path::{Path, PathBuf},
};

/// The line of `paper.md` after which everything is generated.
const GENERATED_SECTION_MARKER: &str =
    "<!-- `blockraft-bench paper --docs docs` writes everything below this line. -->\n";
/// The summary table of `paper.md`.
const SUMMARY_TABLE: TableLayout<'static> = TableLayout::Markdown(&SUMMARY_HEADINGS);

const METHODOLOGY_TEXT: &str = "Serial is a node with one thread, and one node has a thread for each core. The cluster dispatches every block, \
    and auto only where it predicts a gain. In the table, kept is the share of followers' outcomes that entered the block; executions \
    and CPU are the busiest member's; all ratios are relative to serial, so lower is better. \
    A block's time runs from picking its first transaction until a majority has applied it. At every point, state root and \
    receipts equal the serial executor's on all living members. Weight is the number of hashes that each call computes; 450 take \
    about as long as a swap.";

const HTML_PROLOGUE: &str = r#"<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>BlockRaFT: the paper's experiments</title>
<link rel="icon" href="data:,">
<style>
body { font: 16px/1.5 system-ui, sans-serif; margin: 0; color: #1c2430; background: #fff; }
main { max-width: 62rem; margin: 2rem auto; padding: 0 1rem; }
figure { margin: 0 0 1rem; }
.panels { display: grid; grid-template-columns: repeat(auto-fill, minmax(min(100%, 24rem), 1fr)); gap: .5rem; }
svg { width: 100%; height: auto; }
figcaption p { margin: .3rem 0; }
details, .summary { overflow-x: auto; }
table { border-collapse: collapse; font-size: .85rem; margin: .5rem 0 1rem; font-variant-numeric: tabular-nums; }
caption { text-align: left; font-weight: 600; }
td, th { border-bottom: 1px solid #e2e5ea; padding: .2rem .5rem; text-align: right; }
th:first-child { text-align: left; }
code { overflow-wrap: anywhere; }
</style>
<main>
<h1>BlockRaFT: the paper's experiments</h1>
"#;

/// All results of one run of the `paper` command, as written to `data.json`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PaperResults {
    pub(super) machine: String,
    /// Version and commit of the node program.
    pub(super) version: String,
    /// The client version of the external cluster given with `--hosts`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) hosts_version: Option<String>,
    pub(super) command: String,
    #[serde(rename = "turns")]
    pub(super) repeats: usize,
    /// Duration of the run.
    pub(super) seconds: u64,
    pub(super) figures: Vec<PaperFigure>,
}

/// The hand-written part of `paper.md` in a documentation folder.
#[derive(Debug)]
pub(super) struct PaperDocTemplate {
    dir: PathBuf,
    /// The text of `paper.md` before the rows of the summary table.
    above_rows: String,
    /// The text of `paper.md` between the summary table and [`GENERATED_SECTION_MARKER`].
    below_rows: String,
}

impl PaperResults {
    /// Writes `index.html`, `data.json` and a CSV file for each figure. Returns their paths.
    pub(super) fn write(&self, dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
        let mut html = HTML_PROLOGUE.to_owned();
        self.write_html(&mut html)?;
        let mut files = vec![
            write_file(dir.join("index.html"), &html)?,
            write_file(dir.join("data.json"), &serde_json::to_string_pretty(self)?)?,
        ];
        for figure in &self.figures {
            files.push(write_file(dir.join(format!("{}.csv", figure.name)), &figure.to_csv())?);
        }
        Ok(files)
    }

    fn run_description(&self) -> String {
        let Self { machine, version, repeats, seconds, .. } = self;
        let hosts = self.hosts_version.as_ref().map(|version| format!(" The hosts run {version}."));
        format!(
            "{version} on {machine}.{} The run took {seconds} s. A point is the median of its repetitions ({repeats}), and its whisker is their range.",
            hosts.unwrap_or_default()
        )
    }

    /// Returns the rows of the summary table.
    fn summary_rows(&self) -> Vec<[String; 8]> {
        self.figures
            .iter()
            .flat_map(|figure| &figure.comparisons)
            .map(SerialBaselineComparison::table_cells)
            .collect()
    }

    fn write_html(&self, out: &mut String) -> fmt::Result {
        writeln!(out, "<p><code>{}</code></p>", escape_html(&self.command))?;
        writeln!(
            out,
            "<p>{}</p>\n<p>{METHODOLOGY_TEXT}</p>",
            escape_html(&self.run_description())
        )?;
        let rows = self.summary_rows();
        if !rows.is_empty() {
            writeln!(
                out,
                "<div class=\"summary\"><table><tr><th>{}</th></tr>",
                SUMMARY_HEADINGS.join("</th><th>")
            )?;
            for cells in rows {
                writeln!(
                    out,
                    "<tr><td>{}</td></tr>",
                    cells.map(|cell| escape_html(&cell)).join("</td><td>")
                )?;
            }
            out.push_str("</table></div>\n");
        }
        for PaperFigure { name, caption, panels, .. } in &self.figures {
            writeln!(
                out,
                "<h2 id=\"{name}\">{}</h2>\n<figure><div class=\"panels\">",
                name.title()
            )?;
            out.extend(panels.iter().map(panel_svg));
            out.push_str("</div><figcaption>\n");
            caption.iter().try_for_each(|line| writeln!(out, "<p>{}</p>", escape_html(line)))?;
            out.push_str("</figcaption></figure>\n<details><summary>Medians</summary>\n");
            panels.iter().try_for_each(|panel| write_medians_table(out, panel))?;
            writeln!(out, "</details>\n<p><a href=\"{name}.csv\">{name}.csv</a></p>")?;
        }
        out.push_str("<p>Every repetition: <a href=\"data.json\">data.json</a>.</p>\n</main>\n");
        Ok(())
    }
}

impl PaperDocTemplate {
    /// Reads the hand-written part of `paper.md`, up to [`GENERATED_SECTION_MARKER`].
    pub(super) fn open(dir: &Path) -> anyhow::Result<Self> {
        let path = dir.join("paper.md");
        let text = fs::read_to_string(&path);
        let text = text.with_context(|| {
            format!("cannot read {}: --docs must name the repository's docs folder", path.display())
        })?;
        let (head, _) = text.split_once(GENERATED_SECTION_MARKER).with_context(|| {
            format!(
                "cannot update {} for --docs: it does not contain the marker line {}",
                path.display(),
                GENERATED_SECTION_MARKER.trim_end()
            )
        })?;
        let headings = format!("{}\n", SUMMARY_TABLE.format_header());
        let (above, rest) = head.split_once(&headings).with_context(|| {
            format!(
                "cannot update {} for --docs: it does not contain a table with the columns {}",
                path.display(),
                SUMMARY_HEADINGS.join(", ")
            )
        })?;
        let below_rows =
            rest.split_inclusive('\n').skip_while(|line| line.starts_with('|')).collect();
        Ok(Self { dir: dir.to_owned(), above_rows: format!("{above}{headings}"), below_rows })
    }

    /// Replaces the summary table and the generated results in `paper.md`, and writes its plots and
    /// CSV files to `paper/` beside it. Returns the path of the document.
    pub(super) fn write(&self, data: &PaperResults) -> anyhow::Result<PathBuf> {
        let folder = self.dir.join("paper");
        fs::create_dir_all(&folder)
            .with_context(|| format!("cannot create {}", folder.display()))?;
        let mut text = self.above_rows.clone();
        for cells in data.summary_rows() {
            writeln!(text, "{}", SUMMARY_TABLE.format_row(&cells.each_ref().map(String::as_str)))?;
        }
        writeln!(text, "{}{GENERATED_SECTION_MARKER}\n## One run\n", self.below_rows)?;
        // The manual names the version without its commit.
        let release = data.version.split(" (").next().unwrap_or_default();
        let description = data.run_description().replacen(&data.version, release, 1);
        writeln!(text, "```sh\n{}\n```\n\n{description}", data.command)?;
        for figure in &data.figures {
            let name = figure.name;
            let title = figure.name.title();
            write_file(folder.join(format!("{name}.svg")), &figure_svg(figure))?;
            write_file(folder.join(format!("{name}.csv")), &figure.to_csv())?;
            writeln!(text, "\n### {title}\n\n![{title}](paper/{name}.svg)\n")?;
            figure.caption.iter().try_for_each(|line| writeln!(text, "- {line}"))?;
            writeln!(text, "- Data: [{name}.csv](paper/{name}.csv).")?;
        }
        write_file(self.dir.join("paper.md"), &text)
    }
}

/// Describes this machine's processor model, core count and memory.
pub(super) fn describe_machine() -> String {
    let processors = CpuInfo::from_file("/proc/cpuinfo").ok();
    let model = processors.as_ref().and_then(|info| info.model_name(0)).unwrap_or("processor");
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let memory = blockraft_storage::memory_limit_bytes();
    let memory = memory.map(|bytes| format!(", {} GiB of memory", bytes >> 30));
    format!("{model}, {cores} cores{}", memory.unwrap_or_default())
}

/// Writes the medians of all series of a panel, including those that are not drawn.
fn write_medians_table(out: &mut String, panel: &FigurePanel) -> fmt::Result {
    let title = escape_html(&panel.title);
    let x_label = escape_html(panel.x_label);
    write!(out, "<table><caption>{title}</caption><tr><th>{x_label}</th>")?;
    panel.x.iter().try_for_each(|x| write!(out, "<th>{x}</th>"))?;
    for PlotSeries { name, unit, points, .. } in &panel.series {
        write!(out, "</tr>\n<tr><th>{}, {unit}</th>", escape_html(name))?;
        for x in &panel.x {
            let median = points
                .iter()
                .find(|point| point.x == *x)
                .map(|point| format_three_digits(point.median));
            write!(out, "<td>{}</td>", median.unwrap_or_default())?;
        }
    }
    writeln!(out, "</tr></table>")
}

fn write_file(path: PathBuf, text: &str) -> anyhow::Result<PathBuf> {
    fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn benchmark_document_contains_the_placeholder_for_generated_results() {
        PaperDocTemplate::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs")).unwrap();
    }
}
