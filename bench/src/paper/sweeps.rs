//! The figures that compare systems over one parameter: conflicts with their stages, block size, threads and members.

use super::{
    figure::{Figure, Name, Panel, Style, range},
    session::{Conditions, Lab, Point, Setup, Shape},
    system::{Detail, STAGES, Sample},
};
use crate::{generate::DEFAULT_CONFLICT, output::Format, report::page::number, stats::median};

/// The paper's levels of conflict, percent.
const LEVELS: [u8; 11] = [0, 1, 2, 3, 4, 5, 20, 40, 60, 80, 100];
/// Members of the cluster in the figures that do not vary them.
const MEMBERS: u16 = 3;

const SERIAL: &str = "serial";
const ONE_NODE: &str = "one node";
const CLUSTER: &str = "cluster";
const BLOCK_TIME: &str = "block time";
const FOLLOWERS: &str = "executed by followers";
const KEPT: &str = "kept from followers";
const BUSIEST: &str = "busiest member's CPU";

/// A point of a sweep: the index of its panel, its `x`, and its block.
type Step = (usize, usize, Shape);

/// Measures the levels of conflict, and returns the figures of their block times and of the cluster's stages.
pub(super) async fn conflicts(lab: &mut Lab<'_>) -> anyhow::Result<[Figure; 2]> {
    let (count, quota) = (lab.plan.transactions, lab.quota(MEMBERS));
    let steps = steps(lab, LEVELS.map(|percent| (percent.into(), count, percent)));
    let setups = systems(lab, None);
    let points = sweep(lab, (Name::Conflicts, "%"), &setups, quota, &steps).await?;
    let mut panels = new_panels(lab, "conflicting pairs, %", quota);
    let mut stages = new_panels(lab, "conflicting pairs, %", quota);
    for (&(panel, x, _), point) in steps.iter().zip(&points) {
        add_systems(&mut panels[panel], x, point, quota);
        let samples = || point.samples.iter().flat_map(|(_, samples)| samples);
        for (index, stage) in STAGES.into_iter().enumerate() {
            let times = samples().filter_map(|sample| Some(sample.stages_ms?[index]));
            stages[panel].add((stage, "ms", Style::Stacked(index)), x, times);
        }
        let cluster = point.samples.iter().filter(|(name, _)| name == CLUSTER);
        add_busiest(&mut stages[panel], x, cluster.flat_map(|(_, samples)| samples), quota);
    }
    let fixed = format!("Blocks of {count} transactions; {}.", cluster_size(lab));
    let note =
        "Recover and admit fill the pool, and are not part of the block time in other figures.";
    let mut caption = vec![fixed.clone(), note.to_owned()];
    caption.extend(stages.iter().filter_map(longest_stage));
    Ok([
        compared(Name::Conflicts, fixed, panels),
        Figure { name: Name::Stages, caption, panels: stages },
    ])
}

/// Measures blocks from a quarter to five quarters of the usual size.
pub(super) async fn block_size(lab: &mut Lab<'_>) -> anyhow::Result<Figure> {
    let quota = lab.quota(MEMBERS);
    let steps = steps(lab, lab.plan.block_sizes().map(|count| (count, count, DEFAULT_CONFLICT)));
    let setups = systems(lab, None);
    let points = sweep(lab, (Name::BlockSize, "transactions"), &setups, quota, &steps).await?;
    let mut panels = new_panels(lab, "transactions", quota);
    for (&(panel, x, _), point) in steps.iter().zip(&points) {
        add_systems(&mut panels[panel], x, point, quota);
    }
    let fixed = format!("{DEFAULT_CONFLICT} % of conflict; {}.", cluster_size(lab));
    Ok(compared(Name::BlockSize, fixed, panels))
}

/// Measures numbers of threads. There are no quotas, because threads need cores.
pub(super) async fn threads(lab: &mut Lab<'_>) -> anyhow::Result<Figure> {
    let count = lab.plan.transactions;
    let mut panels = new_panels(lab, "threads of each node", None);
    for threads in lab.plan.thread_counts() {
        let steps = steps(lab, [(threads, count, DEFAULT_CONFLICT)]);
        let mut setups = systems(lab, Some(threads));
        // The threads of a running cluster cannot be set.
        setups.retain(|setup| setup.members.is_some());
        let points = sweep(lab, (Name::Threads, "per node"), &setups, None, &steps).await?;
        for (&(panel, x, _), point) in steps.iter().zip(&points) {
            add_systems(&mut panels[panel], x, point, None);
        }
    }
    let cluster = match lab.hosts {
        Some(_) => "the cluster of --hosts is left out".to_owned(),
        None => cluster_size(lab),
    };
    let fixed = format!(
        "Blocks of {count} transactions, {DEFAULT_CONFLICT} % of conflict; {cluster}. \
         The serial system always has one thread."
    );
    Ok(compared(Name::Threads, fixed, panels))
}

/// Measures clusters of several sizes.
pub(super) async fn members(lab: &mut Lab<'_>) -> anyhow::Result<Figure> {
    let (count, sizes) = (lab.plan.transactions, &lab.plan.members);
    let quota = lab.quota(lab.plan.members_max());
    let setup = |size: &u16| Setup {
        name: format!("cluster of {size}"),
        members: Some(*size),
        threads: None,
    };
    let setups: Vec<_> = sizes.iter().map(setup).collect();
    let steps = steps(lab, [(count, count, DEFAULT_CONFLICT)]);
    let points = sweep(lab, (Name::Members, "transactions"), &setups, quota, &steps).await?;
    let mut panels = new_panels(lab, "members", quota);
    let mut caption =
        vec![format!("Blocks of {count} transactions, {DEFAULT_CONFLICT} % of conflict.")];
    for (panel, point) in panels.iter_mut().zip(&points) {
        for (size, (_, samples)) in sizes.iter().zip(&point.samples) {
            let x = usize::from(*size);
            let of = |value: fn(&Sample) -> Option<f64>| samples.iter().filter_map(value);
            panel.add((BLOCK_TIME, "ms", Style::Line(2)), x, of(|s| Some(s.block_ms)));
            panel.add(("leader's CPU", "ms", Style::Dashed(1)), x, of(|s| s.leader_cpu_ms));
            add_busiest(panel, x, samples, quota);
            add_shares(panel, x, samples);
        }
        if let [(1, alone), clusters @ ..] = &panel.medians(BLOCK_TIME)[..] {
            let ratios: Vec<_> = clusters.iter().map(|(x, ms)| (*x, ms / alone)).collect();
            caption.extend(verdict(panel, &ratios));
        }
    }
    Ok(Figure { name: Name::Members, caption, panels })
}

/// Describes the CPU that the processes of a plot have.
pub(super) fn cpu_note(lab: &Lab<'_>, quota: Option<u64>) -> String {
    let cores = lab.plan.cores;
    match (lab.hosts, quota) {
        (Some(_), _) => format!("Serial and one node: {cores} cores here. Cluster: --hosts."),
        (None, Some(percent)) => format!("Each process has {percent} % of a core."),
        (None, None) => format!("No CPU quotas: the members share {cores} cores."),
    }
}

/// Adds the CPU time of the busiest member. It is drawn where members share cores, because it does not depend on that.
pub(super) fn add_busiest<'a>(
    panel: &mut Panel,
    x: usize,
    samples: impl IntoIterator<Item = &'a Sample>,
    quota: Option<u64>,
) {
    let style = if quota.is_none() { Style::Dashed(7) } else { Style::Hidden };
    panel.add((BUSIEST, "ms", style), x, samples.into_iter().filter_map(|s| s.busiest_cpu_ms));
}

fn add_shares(panel: &mut Panel, x: usize, samples: &[Sample]) {
    let of = |value: fn(&Sample) -> Option<f64>| samples.iter().filter_map(value);
    panel.add((FOLLOWERS, "%", Style::Hidden), x, of(|sample| sample.followers_percent));
    panel.add((KEPT, "%", Style::Hidden), x, of(|sample| sample.kept_percent));
}

/// Returns the three systems of the paper.
fn systems(lab: &Lab<'_>, threads: Option<usize>) -> Vec<Setup> {
    let cluster = lab.hosts.is_none().then_some(MEMBERS);
    let systems =
        [(SERIAL, Some(1), Some(1)), (ONE_NODE, Some(1), threads), (CLUSTER, cluster, threads)];
    systems.map(|(name, members, threads)| Setup { name: name.to_owned(), members, threads }).into()
}

fn cluster_size(lab: &Lab<'_>) -> String {
    format!(
        "the cluster has {} members",
        lab.hosts.map_or_else(|| MEMBERS.into(), |hosts| hosts.count())
    )
}

fn new_panels(lab: &Lab<'_>, x_label: &'static str, quota: Option<u64>) -> Vec<Panel> {
    let panel = |variant| Panel::new(variant, x_label, cpu_note(lab, quota));
    lab.plan.variants.iter().map(panel).collect()
}

/// Returns the steps of every variant, from the `x`, the size and the level of conflict of each block.
fn steps<const N: usize>(lab: &Lab<'_>, blocks: [(usize, usize, u8); N]) -> Vec<Step> {
    let of_variant = |(panel, &variant)| {
        blocks.map(|(x, count, percent)| (panel, x, Shape { variant, count, percent }))
    };
    lab.plan.variants.iter().enumerate().flat_map(of_variant).collect()
}

/// Starts the systems and measures a point for each step. `unit` is that of `x`, for the names of the points.
async fn sweep(
    lab: &mut Lab<'_>,
    (name, unit): (Name, &str),
    setups: &[Setup],
    quota: Option<u64>,
    steps: &[Step],
) -> anyhow::Result<Vec<Point>> {
    let (plan, format) = (lab.plan, lab.format);
    let has_stages = name == Name::Conflicts && plan.figures.contains(&Name::Stages);
    let detail = if has_stages { Detail::Stages } else { Detail::Shares };
    let conditions = Conditions { variants: &plan.variants, quota, has_crashes: false };
    lab.with_session(setups, conditions, async |session| {
        let mut points = Vec::new();
        for &(_, x, shape) in steps {
            let label = format!("{name} at {x} {unit}");
            let point = session.measure(&label, shape, plan.repeats, detail).await?;
            print_point(format, &label, shape, &point);
            points.push(point);
        }
        Ok(points)
    })
    .await
}

fn print_point(format: Format, label: &str, shape: Shape, point: &Point) {
    let time = |(name, samples): &(String, Vec<Sample>)| {
        format!("{name} {} ms", number(median(samples.iter().map(|sample| sample.block_ms))))
    };
    let times = point.samples.iter().map(time).collect::<Vec<_>>().join(", ");
    format.note(format_args!("{label} ({}): {times}; {}", shape.variant, point.conflicts[0]));
}

/// Adds a point of the three systems.
fn add_systems(panel: &mut Panel, x: usize, point: &Point, quota: Option<u64>) {
    for (colour, (name, samples)) in point.samples.iter().enumerate() {
        let of = |value: fn(&Sample) -> Option<f64>| samples.iter().filter_map(value);
        panel.add((name, "ms", Style::Line(colour)), x, of(|s| Some(s.block_ms)));
        if name == CLUSTER {
            add_busiest(panel, x, samples, quota);
            add_shares(panel, x, samples);
        } else {
            panel.add(
                (&format!("CPU of {name}"), "ms", Style::Hidden),
                x,
                of(|s| s.busiest_cpu_ms),
            );
        }
    }
    let blocks = || point.conflicts.iter();
    panel.add(("conflicting pairs", "%", Style::Hidden), x, blocks().map(|c| c.pairs_percent));
    let largest = blocks().map(|conflicts| conflicts.largest_group as f64);
    panel.add(("largest group", "transactions", Style::Hidden), x, largest);
    let longest = blocks().map(|conflicts| conflicts.longest_chain as f64);
    panel.add(("longest chain", "transactions", Style::Hidden), x, longest);
}

/// Returns a figure whose caption compares the cluster with one node in each panel.
fn compared(name: Name, fixed: String, panels: Vec<Panel>) -> Figure {
    let verdicts = panels.iter().filter_map(|p| verdict(p, &p.ratios(CLUSTER, ONE_NODE)));
    Figure { name, caption: std::iter::once(fixed).chain(verdicts).collect(), panels }
}

/// States where the cluster is slower than one node, given the ratios of their times.
fn verdict(panel: &Panel, ratios: &[(usize, f64)]) -> Option<String> {
    ratios.first()?;
    let slower = ratios.iter().filter(|(_, ratio)| *ratio > 1.0);
    let slower: Vec<_> = slower.map(|(x, _)| x.to_string()).collect();
    let finding = match slower.len() {
        0 => "faster than one node at every point".to_owned(),
        count if count == ratios.len() => "slower than one node at every point".to_owned(),
        _ => format!("slower than one node at {} ({})", slower.join(", "), panel.x_label),
    };
    let kept = match &panel.medians(KEPT)[..] {
        [] => String::new(),
        kept => format!(" The leader keeps their outcomes for {} %.", range(kept, 0)),
    };
    Some(format!(
        "{}: the cluster is {finding}. It takes {} times as long, and followers execute {} % of the transactions.{kept}",
        panel.title,
        range(ratios, 2),
        range(&panel.medians(FOLLOWERS), 0),
    ))
}

fn longest_stage(panel: &Panel) -> Option<String> {
    let total = |stage: &str| panel.medians(stage).iter().map(|(_, ms)| ms).sum::<f64>();
    let all: f64 = STAGES.into_iter().map(total).sum();
    let longest = STAGES.into_iter().max_by(|a, b| total(a).total_cmp(&total(b)))?;
    let percent = 100.0 * total(longest) / all;
    Some(format!(
        "{}: the longest stage is {longest}, with {percent:.0} % of the time.",
        panel.title
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_caption_says_where_the_cluster_is_slower() {
        for (cluster_ms, expected) in [
            ([5.0, 8.0], "faster than one node at every point. It takes 0.50 to 0.80 times"),
            ([5.0, 20.0], "slower than one node at 40 (level). It takes 0.50 to 2.00 times"),
            ([20.0, 20.0], "slower than one node at every point. It takes 2.00 times"),
        ] {
            let mut panel = Panel::new("wallet", "level", String::new());
            for (x, ms) in [3, 40].into_iter().zip(cluster_ms) {
                panel.add((ONE_NODE, "ms", Style::Line(1)), x, [10.0]);
                panel.add((CLUSTER, "ms", Style::Line(2)), x, [ms]);
                panel.add((FOLLOWERS, "%", Style::Hidden), x, [60.0]);
            }
            let figure = compared(Name::Conflicts, String::new(), vec![panel]);
            let rest = "as long, and followers execute 60 % of the transactions.";
            assert_eq!(figure.caption[1], format!("wallet: the cluster is {expected} {rest}"));
        }
    }
}
