//! Draws panels as SVG. Attributes carry all styling, so that a plot looks the same in the page and
//! as a file.

use super::figure_data::{FigurePanel, PaperFigure, PlotSeries, SeriesPoint, SeriesStyle};
use blockraft_harness::text_table::format_three_digits;
use blockraft_primitives::escape_html;
use std::fmt::{self, Write};

const PANEL_WIDTH: f64 = 440.0;
const PANEL_HEIGHT: f64 = 340.0;
/// The edges of the plot area within a panel, in SVG units.
const PLOT_AREA_LEFT: f64 = 58.0;
const PLOT_AREA_RIGHT: f64 = 430.0;
const PLOT_AREA_TOP: f64 = 100.0;
const PLOT_AREA_BOTTOM: f64 = 296.0;
/// Approximate width of a character of the legend.
const LEGEND_CHARACTER_WIDTH: f64 = 6.4;
/// Number of panels per row in a figure's SVG file.
const PANELS_PER_ROW: usize = 2;
/// Colours that stay distinct with the common kinds of colour blindness.
const SERIES_COLOURS: [&str; 8] =
    ["#6b7280", "#0072b2", "#e69f00", "#d55e00", "#009e73", "#cc79a7", "#56b4e9", "#000"];

/// The vertical axis of a plot.
struct VerticalAxis {
    /// Tick values in ascending order; the first and the last are the ends of the axis.
    ticks: Vec<f64>,
    is_logarithmic: bool,
}

/// Returns one panel as an SVG element.
pub(super) fn panel_svg(panel: &FigurePanel) -> String {
    let mut body = String::new();
    draw_panel(&mut body, panel).expect("a string grows");
    svg_element(
        &format!("{}: {} by {}", panel.title, panel.y_label, panel.x_label),
        PANEL_WIDTH,
        PANEL_HEIGHT,
        &body,
    )
}

/// Returns all panels of a figure as one SVG file.
pub(super) fn figure_svg(figure: &PaperFigure) -> String {
    let place = |(index, panel): (usize, &FigurePanel)| {
        let x = (index % PANELS_PER_ROW) as f64 * PANEL_WIDTH;
        let y = (index / PANELS_PER_ROW) as f64 * PANEL_HEIGHT;
        format!("<g transform=\"translate({x} {y})\">{}</g>\n", panel_svg(panel))
    };
    let count = figure.panels.len();
    let width = count.min(PANELS_PER_ROW) as f64 * PANEL_WIDTH;
    let height = count.div_ceil(PANELS_PER_ROW) as f64 * PANEL_HEIGHT;
    let body: String = figure.panels.iter().enumerate().map(place).collect();
    svg_element(figure.name.title(), width, height, &body)
}

fn svg_element(label: &str, width: f64, height: f64, body: &str) -> String {
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width}\" height=\"{height}\" viewBox=\"0 0 {width} {height}\" \
         role=\"img\" aria-label=\"{}\" font-family=\"system-ui, sans-serif\" font-size=\"12\" fill=\"#1c2430\">\n\
         <rect width=\"{width}\" height=\"{height}\" fill=\"#fff\"/>\n{body}</svg>\n",
        escape_html(label)
    )
}

fn draw_panel(out: &mut String, panel: &FigurePanel) -> fmt::Result {
    let axis = VerticalAxis::for_panel(panel);
    draw_text(out, 10.0, 20.0, "font-size=\"14\" font-weight=\"600\"", &panel.title)?;
    draw_text(out, 10.0, 37.0, "fill=\"#566070\"", &panel.cpu)?;
    draw_legend(out, panel)?;
    for tick in &axis.ticks {
        let y = axis.y_position(*tick);
        writeln!(
            out,
            "<path d=\"M{PLOT_AREA_LEFT} {y:.1}H{PLOT_AREA_RIGHT}\" stroke=\"#e2e5ea\"/>"
        )?;
        // Rounding removes the error of the multiplication that produced the tick.
        let label = ((tick * 1e6).round() / 1e6).to_string();
        draw_text(out, PLOT_AREA_LEFT - 6.0, y + 4.0, "text-anchor=\"end\"", &label)?;
    }
    let middle = "text-anchor=\"middle\"";
    for x in &panel.x {
        draw_text(out, x_position(panel, *x), PLOT_AREA_BOTTOM + 16.0, middle, &x.to_string())?;
    }
    for x in &panel.no_majority {
        let style = "text-anchor=\"middle\" fill=\"#566070\" font-style=\"italic\"";
        draw_text(
            out,
            x_position(panel, *x),
            PLOT_AREA_TOP.midpoint(PLOT_AREA_BOTTOM) - 6.0,
            style,
            "no majority",
        )?;
    }
    draw_text(
        out,
        PLOT_AREA_LEFT.midpoint(PLOT_AREA_RIGHT),
        PLOT_AREA_BOTTOM + 34.0,
        middle,
        panel.x_label,
    )?;
    let y_label =
        format!("{}{}", panel.y_label, if panel.is_logarithmic { ", log scale" } else { "" });
    let rotated = "text-anchor=\"middle\" transform=\"rotate(-90)\"";
    draw_text(out, -PLOT_AREA_TOP.midpoint(PLOT_AREA_BOTTOM), 16.0, rotated, &y_label)?;
    for (index, series) in panel.series.iter().enumerate() {
        match series.style {
            SeriesStyle::Line(_) | SeriesStyle::Dashed(_) => {
                draw_line_series(out, panel, &axis, series)?
            }
            SeriesStyle::Stacked(colour) => {
                draw_stacked_bars(out, panel, &axis, index, SERIES_COLOURS[colour])?
            }
            SeriesStyle::Hidden => {}
        }
    }
    Ok(())
}

fn draw_text(out: &mut String, x: f64, y: f64, attributes: &str, text: &str) -> fmt::Result {
    writeln!(out, "<text x=\"{x:.1}\" y=\"{y:.1}\" {attributes}>{}</text>", escape_html(text))
}

fn draw_legend(out: &mut String, panel: &FigurePanel) -> fmt::Result {
    let mut x = 10.0;
    let mut y = 56.0;
    for series in panel.series.iter().filter(|series| series.style != SeriesStyle::Hidden) {
        let width = 36.0 + LEGEND_CHARACTER_WIDTH * series.name.len() as f64;
        if x + width > PANEL_WIDTH {
            x = 10.0;
            y += 16.0;
        }
        writeln!(out, "<path d=\"M{x:.1} {}h19\" {}/>", y - 4.0, stroke_attributes(series.style))?;
        draw_text(out, x + 23.0, y, "", &series.name)?;
        x += width;
    }
    Ok(())
}

fn stroke_attributes(style: SeriesStyle) -> String {
    let (colour, rest) = match style {
        SeriesStyle::Line(colour) => (colour, "stroke-width=\"2\""),
        SeriesStyle::Dashed(colour) => (colour, "stroke-width=\"2\" stroke-dasharray=\"4 3\""),
        SeriesStyle::Stacked(colour) => (colour, "stroke-width=\"10\""),
        SeriesStyle::Hidden => return String::new(),
    };
    format!("fill=\"none\" stroke=\"{}\" {rest}", SERIES_COLOURS[colour])
}

/// Draws the medians of a series as a line, with a whisker over the range of each point.
fn draw_line_series(
    out: &mut String,
    panel: &FigurePanel,
    axis: &VerticalAxis,
    series: &PlotSeries,
) -> fmt::Result {
    let (SeriesStyle::Line(colour) | SeriesStyle::Dashed(colour)) = series.style else {
        return Ok(());
    };
    let coordinates = |point: &SeriesPoint| {
        format!("{:.1},{:.1}", x_position(panel, point.x), axis.y_position(point.median))
    };
    let points = series.points.iter().map(coordinates).collect::<Vec<_>>().join(" ");
    writeln!(out, "<polyline points=\"{points}\" {}/>", stroke_attributes(series.style))?;
    for point in &series.points {
        let x = x_position(panel, point.x);
        let colour = SERIES_COLOURS[colour];
        let [y, low, high] =
            [point.median, point.min, point.max].map(|value| axis.y_position(value));
        writeln!(
            out,
            "<path d=\"M{x:.1} {low:.1}m-3 0h6m-3 0V{high:.1}m-3 0h6\" stroke=\"{colour}\" opacity=\".6\"/>\
             <circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"3\" fill=\"{colour}\">{}</circle>",
            tooltip(series, point)
        )?;
    }
    Ok(())
}

/// Draws the medians of the series at `index` on top of those of the series before it.
fn draw_stacked_bars(
    out: &mut String,
    panel: &FigurePanel,
    axis: &VerticalAxis,
    index: usize,
    colour: &str,
) -> fmt::Result {
    let series = &panel.series[index];
    let width = 0.7 * (PLOT_AREA_RIGHT - PLOT_AREA_LEFT) / panel.x.len() as f64;
    for point in &series.points {
        let base = stack_height(&panel.series[..index], point.x);
        let x = x_position(panel, point.x) - width / 2.0;
        let top = axis.y_position(base + point.median);
        writeln!(
            out,
            "<rect x=\"{x:.1}\" y=\"{top:.1}\" width=\"{width:.1}\" height=\"{:.1}\" fill=\"{colour}\">{}</rect>",
            axis.y_position(base) - top,
            tooltip(series, point)
        )?;
    }
    Ok(())
}

fn tooltip(series: &PlotSeries, point: &SeriesPoint) -> String {
    let [median, min, max] = [point.median, point.min, point.max].map(format_three_digits);
    format!("<title>{}: {median} ms ({min} to {max})</title>", escape_html(&series.name))
}

fn stack_height(series: &[PlotSeries], x: usize) -> f64 {
    let stacked = series.iter().filter(|series| matches!(series.style, SeriesStyle::Stacked(_)));
    stacked.flat_map(|series| &series.points).filter(|p| p.x == x).map(|p| p.median).sum()
}

/// Returns the horizontal SVG coordinate of an x value. The values are evenly spaced.
fn x_position(panel: &FigurePanel, x: usize) -> f64 {
    let index = panel.x.iter().position(|value| *value == x).unwrap_or(0);
    PLOT_AREA_LEFT
        + (index as f64 + 0.5) * (PLOT_AREA_RIGHT - PLOT_AREA_LEFT) / panel.x.len() as f64
}

impl VerticalAxis {
    /// Returns an axis that holds everything that a panel draws. A linear axis starts at zero.
    fn for_panel(panel: &FigurePanel) -> Self {
        const LOWEST_MS: f64 = 1e-3;
        let lines = panel
            .series
            .iter()
            .filter(|s| matches!(s.style, SeriesStyle::Line(_) | SeriesStyle::Dashed(_)));
        let points = || lines.clone().flat_map(|series| &series.points);
        let stacks = panel.x.iter().map(|x| stack_height(&panel.series, *x));
        let max = points().map(|point| point.max).chain(stacks).fold(LOWEST_MS, f64::max);
        let ticks = if panel.is_logarithmic {
            let min = points().map(|point| point.min).fold(max, f64::min).max(LOWEST_MS);
            let powers = min.log10().floor() as i32..=max.log10().floor() as i32 + 1;
            powers.map(|power| 10_f64.powi(power)).collect()
        } else {
            let unit = 10_f64.powf((max / 6.0).log10().floor());
            let steps = [1.0, 2.0, 5.0].map(|factor| factor * unit);
            let step = steps.into_iter().find(|step| 6.0 * step >= max).unwrap_or(10.0 * unit);
            (0..=(max / step).ceil() as u32).map(|index| f64::from(index) * step).collect()
        };
        Self { ticks, is_logarithmic: panel.is_logarithmic }
    }

    fn y_position(&self, value: f64) -> f64 {
        let low = self.ticks[0];
        let high = self.ticks[self.ticks.len() - 1];
        let fraction = if self.is_logarithmic {
            (value.max(low) / low).ln() / (high / low).ln()
        } else {
            value / high
        };
        PLOT_AREA_BOTTOM - fraction * (PLOT_AREA_BOTTOM - PLOT_AREA_TOP)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plot_axis_covers_all_series_on_one_scale() {
        let mut panel = FigurePanel::new("a < b", "x", String::new());
        panel.add_point("fast", "ms", SeriesStyle::Line(0), 1, [2.0, 3.0]);
        panel.add_point("slow", "ms", SeriesStyle::Dashed(1), 1, [20.0, 37.0]);
        panel.add_point("share", "%", SeriesStyle::Hidden, 1, [900.0]);
        let axis = VerticalAxis::for_panel(&panel);
        assert_eq!(axis.ticks, [0.0, 10.0, 20.0, 30.0, 40.0]);
        assert_eq!(
            [axis.y_position(0.0), axis.y_position(40.0)],
            [PLOT_AREA_BOTTOM, PLOT_AREA_TOP]
        );
        panel.is_logarithmic = true;
        assert_eq!(VerticalAxis::for_panel(&panel).ticks, [1.0, 10.0, 100.0]);
        let svg = panel_svg(&panel);
        assert!(svg.contains(">a &lt; b<") && !svg.contains("share"), "{svg}");
    }

    #[test]
    fn stacked_plot_series_are_cumulative() {
        let mut panel = FigurePanel::new("stages", "x", String::new());
        panel.add_point("first", "ms", SeriesStyle::Stacked(0), 1, [4.0]);
        panel.add_point("second", "ms", SeriesStyle::Stacked(1), 1, [5.0]);
        assert_eq!(VerticalAxis::for_panel(&panel).ticks, [0.0, 2.0, 4.0, 6.0, 8.0, 10.0]);
    }
}
