//! The figures that compare systems over one parameter: conflicts with their stages, block size,
//! threads and members.

use super::{
    MEMBERS,
    comparison::Comparison,
    figure::{Figure, Name, Panel, Style},
    session::{Conditions, Lab, Point, SERIAL, Setup, Shape},
    system::{Detail, STAGES, Sample},
};
use crate::{generate::DEFAULT_CONFLICT, output::Format, report::page::number, stats::median};

/// The lowest conflict level, in percent, at which a block's transactions form one connected group.
const DENSE_LEVEL: u8 = 20;

const ONE_NODE: &str = "one node";
const CLUSTER: &str = "cluster";
const AUTO: &str = "auto";
const BUSIEST: &str = "busiest member's CPU";

/// One measurement of a parameter sweep: its panel index, x value and block shape.
type Step = (usize, usize, Shape);

/// Measures the levels of conflict, and returns the figures of their block times and of the
/// cluster's stages.
pub(super) async fn conflicts(context: &mut Lab<'_>) -> anyhow::Result<[Figure; 2]> {
    let quota = context.plan.quota;
    let heaviest = context.plan.heaviest();
    let levels = context.plan.levels;
    let steps = steps(context, Name::Conflicts, |shape| {
        levels.iter().map(move |&percent| (percent.into(), Shape { percent, ..shape }))
    });
    let configs = systems(context, MEMBERS);
    let points = sweep(context, Name::Conflicts, "%", &configs, quota, &steps).await?;
    let fixed_parameters =
        format!("{}; {}.", block_sizes(context, Name::Conflicts), cluster_size(context));
    let panels = new_panels(context, Name::Conflicts, "conflicting pairs, %", quota);
    let mut figure = Figure::new(Name::Conflicts, vec![fixed_parameters.clone()], panels);
    let mut stages = new_panels(context, Name::Conflicts, "conflicting pairs, %", quota);
    for (&(panel, x, shape), point) in steps.iter().zip(&points) {
        add_systems(&mut figure.panels[panel], x, point, quota);
        for (index, stage) in STAGES.into_iter().enumerate() {
            let times = point.of(CLUSTER).iter().filter_map(|s| Some(s.stages_ms?[index]));
            stages[panel].add(stage, "ms", Style::Stacked(index), x, times);
        }
        add_serial(&mut stages[panel], x, point);
        if shape.percent == DEFAULT_CONFLICT
            || (shape.percent == DENSE_LEVEL && shape.variant == heaviest)
        {
            figure.comparisons.extend(compare_clusters(point, &configs));
        }
    }
    let note = "Recover and admit fill the pool, and are not part of the serial line or of the block time in other figures.";
    let mut caption = vec![fixed_parameters, note.to_owned()];
    caption.extend(stages.iter().filter_map(longest_stage));
    Ok([figure, Figure::new(Name::Stages, caption, stages)])
}

/// Measures block times for five block sizes.
pub(super) async fn block_size(context: &mut Lab<'_>) -> anyhow::Result<Figure> {
    let plan = context.plan;
    let quota = context.plan.quota;
    let steps = steps(context, Name::BlockSize, |shape| {
        plan.block_sizes(shape.variant).map(|count| (count, Shape { count, ..shape }))
    });
    let configs = systems(context, MEMBERS);
    let points = sweep(context, Name::BlockSize, "transactions", &configs, quota, &steps).await?;
    let mut panels = new_panels(context, Name::BlockSize, "transactions", quota);
    for (&(panel, x, _), point) in steps.iter().zip(&points) {
        add_systems(&mut panels[panel], x, point, quota);
    }
    let fixed_parameters = format!("{DEFAULT_CONFLICT} % of conflict; {}.", cluster_size(context));
    Ok(Figure::new(Name::BlockSize, vec![fixed_parameters], panels))
}

/// Measures block times for several thread counts. There are no CPU quotas, because threads need
/// cores.
pub(super) async fn threads(context: &mut Lab<'_>) -> anyhow::Result<Figure> {
    let cluster = match context.hosts {
        Some(_) => "the cluster of --hosts is left out".to_owned(),
        None => cluster_size(context),
    };
    let fixed_parameters = format!(
        "{}; {DEFAULT_CONFLICT} % of conflict; {cluster}. The serial system always has one thread.",
        block_sizes(context, Name::Threads)
    );
    let mut figure = Figure::new(
        Name::Threads,
        vec![fixed_parameters],
        new_panels(context, Name::Threads, "threads of each node", None),
    );
    for threads in context.plan.thread_counts() {
        let steps = steps(context, Name::Threads, |shape| [(threads, shape)]);
        let mut configs = vec![Setup::serial(), Setup::node(ONE_NODE, threads)];
        // The thread count of an external cluster cannot be set.
        if context.hosts.is_none() {
            configs.extend(clusters(MEMBERS).map(|config| Setup { threads, ..config }));
        }
        let points = sweep(context, Name::Threads, "per node", &configs, None, &steps).await?;
        for (&(panel, x, shape), point) in steps.iter().zip(&points) {
            add_systems(&mut figure.panels[panel], x, point, None);
            if threads > 1
                && threads == context.plan.cores
                && shape.variant == context.plan.heaviest()
            {
                let label = format!("one node, {threads} threads, no quota");
                figure.comparisons.push(Comparison::new(point, ONE_NODE, label));
            }
        }
    }
    Ok(figure)
}

/// Measures clusters of several sizes. Each size has its own session and serial node, so that few
/// idle processes run beside it.
pub(super) async fn members(context: &mut Lab<'_>) -> anyhow::Result<Figure> {
    let plan = context.plan;
    let quota = context.plan.quota;
    let fixed_parameters =
        format!("{}; {DEFAULT_CONFLICT} % of conflict.", block_sizes(context, Name::Members));
    let mut figure = Figure::new(
        Name::Members,
        vec![fixed_parameters],
        new_panels(context, Name::Members, "members", quota),
    );
    for &size in &plan.members {
        let steps = steps(context, Name::Members, |shape| [(size.into(), shape)]);
        let configs = systems(context, size);
        let points = sweep(context, Name::Members, "members", &configs, quota, &steps).await?;
        for (&(panel, x, shape), point) in steps.iter().zip(&points) {
            let panel = &mut figure.panels[panel];
            add_systems(panel, x, point, quota);
            let cpu = point.of(CLUSTER).iter().filter_map(|sample| sample.leader_cpu_ms);
            panel.add("leader's CPU", "ms", Style::Dashed(2), x, cpu);
            if Some(&size) == plan.members.last() && shape.variant == plan.heaviest() {
                figure.comparisons.extend(compare_clusters(point, &configs));
            }
        }
    }
    Ok(figure)
}

/// Describes the CPU that the processes of a plot have.
pub(super) fn cpu_note(context: &Lab<'_>, quota: Option<u64>) -> String {
    let cores = context.plan.cores;
    match (context.hosts, quota) {
        (Some(_), _) => format!("Serial and one node: {cores} cores here. Cluster: --hosts."),
        (None, Some(percent)) => format!("Each process has {percent} % of a core."),
        (None, None) => format!("No CPU quotas: the members share {cores} cores."),
    }
}

/// Adds the CPU time of the busiest member to a panel. It is drawn only without quotas, where
/// members compete for cores, because CPU time is unaffected by that.
pub(super) fn add_busiest<'a>(
    panel: &mut Panel,
    x: usize,
    samples: impl IntoIterator<Item = &'a Sample>,
    quota: Option<u64>,
) {
    let style = if quota.is_none() { Style::Dashed(0) } else { Style::Hidden };
    panel.add(BUSIEST, "ms", style, x, samples.into_iter().filter_map(|s| s.busiest_cpu_ms));
}

/// Adds the block time of the serial node to a panel.
pub(super) fn add_serial(panel: &mut Panel, x: usize, point: &Point) {
    panel.add(SERIAL, "ms", Style::Line(7), x, point.of(SERIAL).iter().map(|s| s.block_ms));
}

/// Returns the systems that a figure compares. Under a quota, several threads would share a part of
/// one core, so the node with all threads is left out.
fn systems(context: &Lab<'_>, members: u16) -> Vec<Setup> {
    let mut configs = vec![Setup::serial()];
    configs.extend(context.plan.quota.is_none().then(|| Setup::node(ONE_NODE, context.plan.cores)));
    match context.hosts {
        Some(_) => configs.push(Setup::cluster(CLUSTER, None)),
        None => configs.extend(clusters(members)),
    }
    configs
}

/// Returns a local cluster for each of the modes `always` and `auto`.
fn clusters(members: u16) -> [Setup; 2] {
    let auto = Setup { distribution: "auto", ..Setup::cluster(AUTO, Some(members)) };
    [Setup::cluster(CLUSTER, Some(members)), auto]
}

fn compare_clusters(point: &Point, configs: &[Setup]) -> Vec<Comparison> {
    let compare = |config: &Setup| {
        let label = match config.members {
            Some(members) => format!("{members} members, {}", config.distribution),
            None => "the cluster of --hosts".to_owned(),
        };
        Comparison::new(point, &config.name, label)
    };
    configs.iter().filter(|config| config.members != Some(1)).map(compare).collect()
}

fn block_sizes(context: &Lab<'_>, name: Name) -> String {
    let shapes =
        context.plan.variants_of(name).into_iter().map(|variant| context.plan.shape(variant));
    let mut sizes: Vec<_> =
        shapes.map(|shape| format!("{} at weight {}", shape.count, shape.variant.weight)).collect();
    sizes.dedup();
    format!("Transactions of a block: {}", sizes.join(", "))
}

fn cluster_size(context: &Lab<'_>) -> String {
    format!(
        "the cluster has {} members",
        context.hosts.map_or_else(|| MEMBERS.into(), |hosts| hosts.count())
    )
}

fn new_panels(
    context: &Lab<'_>,
    name: Name,
    x_label: &'static str,
    quota: Option<u64>,
) -> Vec<Panel> {
    let panel = |variant| Panel::new(variant, x_label, cpu_note(context, quota));
    context.plan.variants_of(name).into_iter().map(panel).collect()
}

/// Returns the sweep steps of every workload variant. `vary` derives each x value and its block
/// shape from the variant's default shape.
fn steps<I: IntoIterator<Item = (usize, Shape)>>(
    context: &Lab<'_>,
    name: Name,
    vary: impl Fn(Shape) -> I,
) -> Vec<Step> {
    let mut steps = Vec::new();
    for (panel, variant) in context.plan.variants_of(name).into_iter().enumerate() {
        steps.extend(
            vary(context.plan.shape(variant)).into_iter().map(|(x, shape)| (panel, x, shape)),
        );
    }
    steps
}

/// Starts the systems and measures a point for each step. `unit` is that of `x`, for the names of
/// the points.
async fn sweep(
    context: &mut Lab<'_>,
    name: Name,
    unit: &str,
    configs: &[Setup],
    quota: Option<u64>,
    steps: &[Step],
) -> anyhow::Result<Vec<Point>> {
    let plan = context.plan;
    let progress = context.progress;
    let format = context.format;
    let has_stages = name == Name::Conflicts && plan.figures.contains(&Name::Stages);
    let detail = if has_stages { Detail::Stages } else { Detail::Shares };
    let variants = plan.variants_of(name);
    let conditions = Conditions { variants: &variants, quota, has_crashes: false };
    context
        .with_session(configs, conditions, async |session| {
            let mut points = Vec::new();
            for &(_, x, shape) in steps {
                let label = format!("{name} at {x} {unit}");
                let point = session.measure(&label, shape, plan.repeats, detail).await?;
                print_point(format, &label, &point, &progress.finish_point());
                points.push(point);
            }
            Ok(points)
        })
        .await
}

fn print_point(format: Format, label: &str, point: &Point, time_left: &str) {
    let time = |(name, samples): &(String, Vec<Sample>)| {
        format!("{name} {} ms", number(median(samples.iter().map(|sample| sample.block_ms))))
    };
    let times = point.samples.iter().map(time).collect::<Vec<_>>().join(", ");
    format.note(format_args!(
        "{label} ({}): {times}; {}; {time_left}",
        point.shape.variant, point.conflicts[0]
    ));
}

/// Adds the block time of each system at a point. The other measurements appear only in the data
/// files.
fn add_systems(panel: &mut Panel, x: usize, point: &Point, quota: Option<u64>) {
    add_serial(panel, x, point);
    for (name, colour) in [(ONE_NODE, 1), (CLUSTER, 2), (AUTO, 4)] {
        panel.add(name, "ms", Style::Line(colour), x, point.of(name).iter().map(|s| s.block_ms));
    }
    add_busiest(panel, x, point.of(CLUSTER), quota);
    for (name, samples) in &point.samples {
        let mut add = |quantity: &str, unit, value: fn(&Sample) -> Option<f64>| {
            panel.add(
                &format!("{quantity} {name}"),
                unit,
                Style::Hidden,
                x,
                samples.iter().filter_map(value),
            );
        };
        add("CPU of", "ms", |sample| sample.busiest_cpu_ms);
        add("executions of", "blocks", |sample| sample.busiest_executions);
        add("executed by followers of", "%", |sample| sample.followers_percent);
        add("kept from followers of", "%", |sample| sample.kept_percent);
    }
    let blocks = || point.conflicts.iter();
    panel.add("conflicting pairs", "%", Style::Hidden, x, blocks().map(|c| c.pairs_percent));
    let largest = blocks().map(|conflicts| conflicts.largest_group as f64);
    panel.add("largest group", "transactions", Style::Hidden, x, largest);
    let longest = blocks().map(|conflicts| conflicts.longest_chain as f64);
    panel.add("longest chain", "transactions", Style::Hidden, x, longest);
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
