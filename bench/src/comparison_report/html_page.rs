//! Renders the comparison report as one self-contained HTML file without scripts.

use super::ComparisonPageData;
use crate::{
    anvil_comparison::{
        BenchRunsPerClusterSize, WorkloadComparison, included_txs_per_second, total_cpu_ms_per_tx,
    },
    stats::SampleSpread,
    workload_sender::report::SendWorkloadReport,
};
use blockraft_primitives::escape_html;
use std::fmt::Write;

/// One program's bar in a chart, with the range of its measurements.
struct ChartBar {
    name: String,
    spread: SampleSpread,
    is_blockraft: bool,
}

/// Maximum width of a chart's bars, in SVG units.
const BAR_WIDTH: f64 = 420.0;
/// Height of one row of a bar chart, in SVG units.
const CHART_ROW_HEIGHT: usize = 30;

/// Renders the complete HTML page.
pub(super) fn render_html_page(data: &ComparisonPageData) -> String {
    let mut page = String::new();
    write_page(&mut page, data).expect("writing to a string does not fail");
    page
}

fn write_page(page: &mut String, data: &ComparisonPageData) -> std::fmt::Result {
    page.push_str(HTML_PROLOGUE);
    writeln!(
        page,
        "<p>{}<br><code>{}</code></p>",
        escape_html(&data.machine),
        escape_html(&data.command)
    )?;
    for file in &data.nodes.files {
        let name = file.file.file_stem().unwrap_or_default().to_string_lossy();
        let count = file.anvil.first().map_or(0, |report| report.count);
        writeln!(page, "<h2>{count} {}, sent {}</h2>", escape_html(&name), file.sending)?;
        write_bar_chart(
            page,
            "Included a second",
            &chart_bars(file, included_txs_per_second, 1.0),
        )?;
        write_bar_chart(
            page,
            "CPU for each, µs, all nodes together",
            &chart_bars(file, total_cpu_ms_per_tx, 1e3),
        )?;
        write_bar_chart(
            page,
            "Acknowledged after, ms, 99th percentile",
            &chart_bars(file, |r| r.ack.p99_ms, 1.0),
        )?;
        writeln!(
            page,
            "<p>The plain loop over revm takes {:.1} µs for each.</p>",
            file.floors.execute
        )?;
    }
    page.push_str(
        "<h2>Blocks, engine against a plain loop over revm</h2>\n\
         <p>Median of the repetitions, least and greatest. The plain loop keeps its state in memory and computes what a block needs.</p>\n\
         <table><tr><th>measured</th><th>ratio</th><th>plain loop to engine, for each transaction</th></tr>\n",
    );
    for row in data.engine.rows_with_required_bound() {
        let SampleSpread { min, value, max } = row.spread;
        let what = escape_html(&row.what);
        let unit = row.unit;
        let detail = escape_html(&row.detail);
        writeln!(
            page,
            "<tr><td>{what}</td><td>{value:.2}{unit} ({min:.2} to {max:.2})</td><td>{detail}</td></tr>"
        )?;
    }
    page.push_str("</table>\n<p>All figures: <a href=\"data.json\">data.json</a>.</p>\n</main>\n");
    Ok(())
}

/// Returns a chart bar for each measured program, BlockRaFT's first.
fn chart_bars(
    file: &WorkloadComparison,
    metric: fn(&SendWorkloadReport) -> f64,
    scale: f64,
) -> Vec<ChartBar> {
    let blockraft_runs =
        file.blockraft.iter().map(|BenchRunsPerClusterSize { nodes, runs, .. }| {
            let name = if *nodes == 1 {
                "blockraft dev".to_owned()
            } else {
                format!("blockraft, {nodes} nodes")
            };
            (name, runs, true)
        });
    let others = [("anvil", &file.anvil), ("Hardhat's node", &file.hardhat)];
    let others = others.into_iter().map(|(name, runs)| (name.to_owned(), runs, false));
    let measured = blockraft_runs.chain(others).filter(|(_, runs, _)| !runs.is_empty());
    let bar = |(name, runs, is_blockraft): (String, &Vec<SendWorkloadReport>, bool)| {
        let spread = SampleSpread::from_values(runs.iter().map(|report| metric(report) * scale));
        ChartBar { name, spread, is_blockraft }
    };
    measured.map(bar).collect()
}

/// Writes a horizontal bar chart, with a whisker from the minimum to the maximum of each bar.
fn write_bar_chart(page: &mut String, title: &str, bars: &[ChartBar]) -> std::fmt::Result {
    let max_value = bars.iter().map(|bar| bar.spread.max).fold(f64::MIN_POSITIVE, f64::max);
    let x = |value: f64| 160.0 + value / max_value * BAR_WIDTH;
    let height = bars.len() * CHART_ROW_HEIGHT;
    let title = escape_html(title);
    writeln!(
        page,
        "<figure><figcaption>{title}</figcaption><svg viewBox=\"0 0 680 {height}\" role=\"img\" aria-label=\"{title}\">"
    )?;
    for (index, ChartBar { name, spread: SampleSpread { min, value, max }, is_blockraft }) in
        bars.iter().enumerate()
    {
        let top = index * CHART_ROW_HEIGHT;
        let middle = top + 13;
        let text = top + 18;
        let class = if *is_blockraft { "ours" } else { "other" };
        writeln!(
            page,
            "<text x=\"150\" y=\"{text}\" text-anchor=\"end\">{name}</text>\
             <rect class=\"{class}\" x=\"160\" y=\"{}\" width=\"{:.1}\" height=\"20\" rx=\"3\"/>\
             <path d=\"M{:.1} {middle}H{:.1}\"/>\
             <text x=\"{:.1}\" y=\"{text}\">{}</text>",
            top + 3,
            x(*value) - 160.0,
            x(*min),
            x(*max),
            x(*max) + 8.0,
            format_three_digits(*value),
            name = escape_html(name),
        )?;
    }
    page.push_str("</svg></figure>\n");
    Ok(())
}

/// Formats a number with about three significant digits. The integer part is never shortened.
pub(crate) fn format_three_digits(value: f64) -> String {
    match value {
        value if value >= 100.0 => format!("{value:.0}"),
        value if value >= 10.0 => format!("{value:.1}"),
        value => format!("{value:.2}"),
    }
}

const HTML_PROLOGUE: &str = r#"<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>BlockRaFT beside other nodes</title>
<style>
:root { color-scheme: light dark; --ours: #2f6fdb; --other: #9aa4b2; }
body { font: 16px/1.5 system-ui, sans-serif; margin: 0; }
main { max-width: 46rem; margin: 2rem auto; padding: 0 1rem; }
figure { margin: 1.5rem 0; }
figcaption { font-weight: 600; margin-bottom: .3rem; }
svg { width: 100%; height: auto; }
svg text { fill: currentColor; font-size: 14px; }
svg path { stroke: currentColor; stroke-width: 1.5; }
.ours { fill: var(--ours); }
.other { fill: var(--other); }
table { border-collapse: collapse; font-size: .9rem; }
td, th { border-bottom: 1px solid color-mix(in srgb, currentColor 20%, transparent); padding: .3rem .6rem .3rem 0; text-align: left; vertical-align: top; }
code { overflow-wrap: anywhere; }
</style>
<main>
<h1>BlockRaFT beside other nodes</h1>
"#;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chart_escapes_labels_and_shows_value_ranges() {
        let spread = SampleSpread { min: 50.0, value: 75.0, max: 100.0 };
        let mut page = String::new();
        write_bar_chart(
            &mut page,
            "a < b",
            &[ChartBar { name: "<i>".to_owned(), spread, is_blockraft: true }],
        )
        .unwrap();
        let expected = "<figure><figcaption>a &lt; b</figcaption><svg viewBox=\"0 0 680 30\" role=\"img\" aria-label=\"a &lt; b\">\n\
            <text x=\"150\" y=\"18\" text-anchor=\"end\">&lt;i&gt;</text>\
            <rect class=\"ours\" x=\"160\" y=\"3\" width=\"315.0\" height=\"20\" rx=\"3\"/>\
            <path d=\"M370.0 13H580.0\"/><text x=\"588.0\" y=\"18\">75.0</text>\n</svg></figure>\n";
        assert_eq!(page, expected);
    }
}
