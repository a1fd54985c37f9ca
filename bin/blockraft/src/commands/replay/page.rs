//! The report as one page with plots, which needs no network and no scripts.

use super::{
    WARM,
    report::{BlockReport, Speed, Stages, Total},
};

const STYLE: &str = "body{font:15px system-ui,sans-serif;max-width:60rem;margin:2rem auto;padding:0 1rem;color:#1c2430}\
    table{border-collapse:collapse;width:100%}td,th{padding:.15rem .5rem;text-align:left;font-variant-numeric:tabular-nums}\
    .plot td:last-child{width:65%}.bar{display:flex;height:.9rem}.key{display:inline-block;width:.8rem;height:.8rem;margin:0 .3rem 0 .8rem}\
    .failed{color:#b3261e}";
const COLOURS: [&str; 6] = ["#2f6fb3", "#e08a1e", "#3f9b6b", "#a05bb8", "#c2503f", "#7a8594"];

/// Returns the page.
pub(super) fn html(reports: &[BlockReport], total: &Total) -> String {
    let failures: String = reports
        .iter()
        .filter(|report| report.error.is_some())
        .map(|report| format!("<p class=failed>{}</p>", escape(&report.to_string())))
        .collect();
    let verdict = match failures.is_empty() {
        true => "<p>Gas, bloom and, from Byzantium on, the receipts root are the header's in every block.</p>".to_owned(),
        false => failures,
    };
    let speed = |of: fn(&Speed) -> f64| {
        move |report: &BlockReport| Some(vec![of(report.speed.as_ref()?)])
    };
    let stages = |report: &BlockReport| {
        let Stages { dispatch_seconds, commit_seconds, .. } = report.stages?;
        Some(vec![dispatch_seconds * 1e3, commit_seconds * 1e3])
    };
    let shares = |report: &BlockReport| {
        Some(report.shares.iter().map(|share| share.transactions as f64).collect())
            .filter(|_| report.error.is_none())
    };
    let executors = reports.iter().map(|report| &report.shares).max_by_key(|shares| shares.len());
    let executors: Vec<_> = executors
        .into_iter()
        .flatten()
        .map(|share| match share.member {
            Some(member) => format!("member {member}"),
            None => format!("executor {}", share.executor),
        })
        .collect();
    let plots = [
        plot("Mgas/s of the engine", &[], reports, speed(|speed| speed.engine_mgas_per_second)),
        plot(
            "Mgas/s of the serial executor",
            &[],
            reports,
            speed(|speed| speed.serial_mgas_per_second),
        ),
        plot(
            "Milliseconds of each stage",
            &["dispatch".to_owned(), "commit".to_owned()],
            reports,
            stages,
        ),
        plot("Transactions that each ran", &executors, reports, shares),
    ];
    format!(
        "<!doctype html><html lang=en><meta charset=utf-8><meta name=viewport content=\"width=device-width\"><title>Replay</title>\
         <style>{STYLE}</style><h1>Replay of {} blocks</h1><p>{}</p><p>{WARM}</p>{verdict}{}</html>\n",
        reports.len(),
        escape(&total.to_string()),
        plots.concat()
    )
}

/// Returns a bar for each block that has values, in parts with these names; nothing if no block has any.
fn plot(
    title: &str,
    parts: &[String],
    reports: &[BlockReport],
    values: impl Fn(&BlockReport) -> Option<Vec<f64>>,
) -> String {
    let rows: Vec<_> =
        reports.iter().filter_map(|report| Some((report.block?, values(report)?))).collect();
    let Some(longest) = rows.iter().map(|(_, values)| values.iter().sum::<f64>()).reduce(f64::max)
    else {
        return String::new();
    };
    let colours = || COLOURS.iter().cycle();
    let key = |(part, colour)| format!("<span class=key style=background:{colour}></span>{part}");
    let row = |(block, values): &(u64, Vec<f64>)| {
        let digits = |value: &f64| if value.fract() == 0.0 || *value >= 100.0 { 0 } else { 1 };
        let figures: Vec<_> =
            values.iter().map(|value| format!("{value:.*}", digits(value))).collect();
        let part = |(value, colour): (&f64, _)| {
            format!(
                "<span style=width:{:.2}%;background:{colour}></span>",
                100.0 * value / longest.max(f64::MIN_POSITIVE)
            )
        };
        let bar: String = values.iter().zip(colours()).map(part).collect();
        format!("<tr><th>{block}<td>{}<td><div class=bar>{bar}</div>", figures.join(" + "))
    };
    let keys: String = parts.iter().zip(colours()).map(key).collect();
    format!(
        "<h2>{title}</h2><p>by block{keys}</p><table class=plot>{}</table>",
        rows.iter().map(row).collect::<String>()
    )
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
