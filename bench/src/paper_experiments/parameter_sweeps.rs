//! The figures that compare systems over one parameter: conflicts with their stages, block size,
//! threads and members.

use super::{
    DEFAULT_MEMBER_COUNT,
    experiment_session::{
        BenchmarkBlockParams, ExperimentContext, ExperimentSessionOptions, PlotPointSamples,
        SERIAL_SYSTEM_NAME, SystemUnderTestConfig,
    },
    figure_data::{FigureName, FigurePanel, PaperFigure, SeriesStyle},
    summary_table::SerialBaselineComparison,
    system_under_test::{BLOCK_STAGE_NAMES, BlockMeasurement, BlockMeasurementLevel},
};
use blockraft_harness::{
    stats::median, stdout::BenchOutputFormat, text_table::format_three_digits,
    workload_generator::DEFAULT_CONFLICT_PERCENT,
};

/// The lowest conflict level, in percent, at which a block's transactions are all connected by
/// conflicts.
const FULLY_CONNECTED_CONFLICT_PERCENT: u8 = 20;

const SINGLE_NODE_SYSTEM_NAME: &str = "one node";
const CLUSTER_SYSTEM_NAME: &str = "cluster";
const AUTO_CLUSTER_SYSTEM_NAME: &str = "auto";
const BUSIEST_CPU_SERIES_NAME: &str = "busiest member's CPU";

/// One measurement of a parameter sweep: its panel index, x value and block shape.
type ParameterSweepStep = (usize, usize, BenchmarkBlockParams);

/// Measures blocks at each transaction conflict level. Returns one figure of block times, and one
/// of the cluster's block production stages.
pub(super) async fn sweep_conflict_levels(
    context: &mut ExperimentContext<'_>,
) -> anyhow::Result<[PaperFigure; 2]> {
    let quota = context.plan.cpu_quota_percent;
    let heaviest = context.plan.heaviest_variant();
    let levels = context.plan.conflict_percents;
    let steps = sweep_steps(context, FigureName::Conflicts, |shape| {
        levels.iter().map(move |&conflict_percent| {
            (conflict_percent.into(), BenchmarkBlockParams { conflict_percent, ..shape })
        })
    });
    let configs = compared_systems(context, DEFAULT_MEMBER_COUNT);
    let points = run_sweep(context, FigureName::Conflicts, "%", &configs, quota, &steps).await?;
    let fixed_parameters = format!(
        "{}; {}.",
        describe_block_sizes(context, FigureName::Conflicts),
        describe_cluster_size(context)
    );
    let panels = new_panels(context, FigureName::Conflicts, "conflicting pairs, %", quota);
    let mut figure =
        PaperFigure::new(FigureName::Conflicts, vec![fixed_parameters.clone()], panels);
    let mut stages = new_panels(context, FigureName::Conflicts, "conflicting pairs, %", quota);
    for (&(panel, x, shape), point) in steps.iter().zip(&points) {
        add_system_series(&mut figure.panels[panel], x, point, quota);
        for (index, stage) in BLOCK_STAGE_NAMES.into_iter().enumerate() {
            let times = point
                .system_samples(CLUSTER_SYSTEM_NAME)
                .iter()
                .filter_map(|s| Some(s.stages_ms?[index]));
            stages[panel].add_point(stage, "ms", SeriesStyle::Stacked(index), x, times);
        }
        add_serial_series(&mut stages[panel], x, point);
        if shape.conflict_percent == DEFAULT_CONFLICT_PERCENT
            || (shape.conflict_percent == FULLY_CONNECTED_CONFLICT_PERCENT
                && shape.variant == heaviest)
        {
            figure.comparisons.extend(compare_clusters(point, &configs));
        }
    }
    let note = "Recover and admit fill the pool, and are not part of the serial line or of the block time in other figures.";
    let mut caption = vec![fixed_parameters, note.to_owned()];
    caption.extend(stages.iter().filter_map(describe_longest_stage));
    Ok([figure, PaperFigure::new(FigureName::Stages, caption, stages)])
}

/// Measures block times for five block sizes.
pub(super) async fn sweep_block_sizes(
    context: &mut ExperimentContext<'_>,
) -> anyhow::Result<PaperFigure> {
    let plan = context.plan;
    let quota = context.plan.cpu_quota_percent;
    let steps = sweep_steps(context, FigureName::BlockSize, |shape| {
        plan.block_sizes(shape.variant)
            .map(|tx_count| (tx_count, BenchmarkBlockParams { tx_count, ..shape }))
    });
    let configs = compared_systems(context, DEFAULT_MEMBER_COUNT);
    let points =
        run_sweep(context, FigureName::BlockSize, "transactions", &configs, quota, &steps).await?;
    let mut panels = new_panels(context, FigureName::BlockSize, "transactions", quota);
    for (&(panel, x, _), point) in steps.iter().zip(&points) {
        add_system_series(&mut panels[panel], x, point, quota);
    }
    let fixed_parameters =
        format!("{DEFAULT_CONFLICT_PERCENT} % of conflict; {}.", describe_cluster_size(context));
    Ok(PaperFigure::new(FigureName::BlockSize, vec![fixed_parameters], panels))
}

/// Measures block times for several thread counts. There are no CPU quotas, because threads need
/// cores.
pub(super) async fn sweep_thread_counts(
    context: &mut ExperimentContext<'_>,
) -> anyhow::Result<PaperFigure> {
    let cluster = match context.hosts {
        Some(_) => "the cluster of --hosts is left out".to_owned(),
        None => describe_cluster_size(context),
    };
    let fixed_parameters = format!(
        "{}; {DEFAULT_CONFLICT_PERCENT} % of conflict; {cluster}. The serial system always has one thread.",
        describe_block_sizes(context, FigureName::Threads)
    );
    let mut figure = PaperFigure::new(
        FigureName::Threads,
        vec![fixed_parameters],
        new_panels(context, FigureName::Threads, "threads of each node", None),
    );
    for threads in context.plan.thread_counts() {
        let steps = sweep_steps(context, FigureName::Threads, |shape| [(threads, shape)]);
        let mut configs = vec![
            SystemUnderTestConfig::serial(),
            SystemUnderTestConfig::single_node(SINGLE_NODE_SYSTEM_NAME, threads),
        ];
        // The thread count of an external cluster cannot be set.
        if context.hosts.is_none() {
            configs.extend(
                local_cluster_configs(DEFAULT_MEMBER_COUNT)
                    .map(|config| SystemUnderTestConfig { threads, ..config }),
            );
        }
        let points =
            run_sweep(context, FigureName::Threads, "per node", &configs, None, &steps).await?;
        for (&(panel, x, shape), point) in steps.iter().zip(&points) {
            add_system_series(&mut figure.panels[panel], x, point, None);
            if threads > 1
                && threads == context.plan.cores
                && shape.variant == context.plan.heaviest_variant()
            {
                let label = format!("one node, {threads} threads, no quota");
                figure.comparisons.push(SerialBaselineComparison::new(
                    point,
                    SINGLE_NODE_SYSTEM_NAME,
                    label,
                ));
            }
        }
    }
    Ok(figure)
}

/// Measures clusters of several sizes. Each size is started separately, with its own
/// single-threaded baseline node, so that few idle processes run beside it.
pub(super) async fn sweep_cluster_sizes(
    context: &mut ExperimentContext<'_>,
) -> anyhow::Result<PaperFigure> {
    let plan = context.plan;
    let quota = context.plan.cpu_quota_percent;
    let fixed_parameters = format!(
        "{}; {DEFAULT_CONFLICT_PERCENT} % of conflict.",
        describe_block_sizes(context, FigureName::Members)
    );
    let mut figure = PaperFigure::new(
        FigureName::Members,
        vec![fixed_parameters],
        new_panels(context, FigureName::Members, "members", quota),
    );
    for &size in &plan.cluster_sizes {
        let steps = sweep_steps(context, FigureName::Members, |shape| [(size.into(), shape)]);
        let configs = compared_systems(context, size);
        let points =
            run_sweep(context, FigureName::Members, "members", &configs, quota, &steps).await?;
        for (&(panel, x, shape), point) in steps.iter().zip(&points) {
            let panel = &mut figure.panels[panel];
            add_system_series(panel, x, point, quota);
            let cpu = point
                .system_samples(CLUSTER_SYSTEM_NAME)
                .iter()
                .filter_map(|sample| sample.leader_cpu_ms);
            panel.add_point("leader's CPU", "ms", SeriesStyle::Dashed(2), x, cpu);
            if Some(&size) == plan.cluster_sizes.last() && shape.variant == plan.heaviest_variant()
            {
                figure.comparisons.extend(compare_clusters(point, &configs));
            }
        }
    }
    Ok(figure)
}

/// Returns a description of the CPU resources that the nodes measured for a plot had.
pub(super) fn describe_cpu_allocation(
    context: &ExperimentContext<'_>,
    quota: Option<u64>,
) -> String {
    let cores = context.plan.cores;
    match (context.hosts, quota) {
        (Some(_), _) => format!("Serial and one node: {cores} cores here. Cluster: --hosts."),
        (None, Some(percent)) => format!("Each process has {percent} % of a core."),
        (None, None) => format!("No CPU quotas: the members share {cores} cores."),
    }
}

/// Adds the CPU time of the busiest member to a panel. It is drawn only without quotas, where
/// members compete for cores, because CPU time is unaffected by that.
pub(super) fn add_busiest_cpu_series<'a>(
    panel: &mut FigurePanel,
    x: usize,
    samples: impl IntoIterator<Item = &'a BlockMeasurement>,
    quota: Option<u64>,
) {
    let style = if quota.is_none() { SeriesStyle::Dashed(0) } else { SeriesStyle::Hidden };
    panel.add_point(
        BUSIEST_CPU_SERIES_NAME,
        "ms",
        style,
        x,
        samples.into_iter().filter_map(|s| s.busiest_cpu_ms),
    );
}

/// Adds the block time of the single-threaded baseline node to a plot.
pub(super) fn add_serial_series(panel: &mut FigurePanel, x: usize, point: &PlotPointSamples) {
    panel.add_point(
        SERIAL_SYSTEM_NAME,
        "ms",
        SeriesStyle::Line(7),
        x,
        point.system_samples(SERIAL_SYSTEM_NAME).iter().map(|s| s.block_ms),
    );
}

/// Returns the node and cluster configurations that a figure compares. Under a CPU quota, several
/// threads would share a part of one core, so the node with all threads is left out.
fn compared_systems(context: &ExperimentContext<'_>, members: u16) -> Vec<SystemUnderTestConfig> {
    let mut configs = vec![SystemUnderTestConfig::serial()];
    configs.extend(
        context.plan.cpu_quota_percent.is_none().then(|| {
            SystemUnderTestConfig::single_node(SINGLE_NODE_SYSTEM_NAME, context.plan.cores)
        }),
    );
    match context.hosts {
        Some(_) => configs.push(SystemUnderTestConfig::cluster(CLUSTER_SYSTEM_NAME, None)),
        None => configs.extend(local_cluster_configs(members)),
    }
    configs
}

/// Returns the configurations of two local clusters, with `--distribution always` and
/// `--distribution auto`.
fn local_cluster_configs(members: u16) -> [SystemUnderTestConfig; 2] {
    let auto = SystemUnderTestConfig {
        distribution: "auto",
        ..SystemUnderTestConfig::cluster(AUTO_CLUSTER_SYSTEM_NAME, Some(members))
    };
    [SystemUnderTestConfig::cluster(CLUSTER_SYSTEM_NAME, Some(members)), auto]
}

fn compare_clusters(
    point: &PlotPointSamples,
    configs: &[SystemUnderTestConfig],
) -> Vec<SerialBaselineComparison> {
    let compare = |config: &SystemUnderTestConfig| {
        let label = match config.members {
            Some(members) => format!("{members} members, {}", config.distribution),
            None => "the cluster of --hosts".to_owned(),
        };
        SerialBaselineComparison::new(point, &config.name, label)
    };
    configs.iter().filter(|config| config.members != Some(1)).map(compare).collect()
}

fn describe_block_sizes(context: &ExperimentContext<'_>, name: FigureName) -> String {
    let shapes = context
        .plan
        .figure_variants(name)
        .into_iter()
        .map(|variant| context.plan.default_block_shape(variant));
    let mut sizes: Vec<_> = shapes
        .map(|shape| format!("{} at weight {}", shape.tx_count, shape.variant.hashes_per_call))
        .collect();
    sizes.dedup();
    format!("Transactions of a block: {}", sizes.join(", "))
}

fn describe_cluster_size(context: &ExperimentContext<'_>) -> String {
    format!(
        "the cluster has {} members",
        context.hosts.map_or_else(|| DEFAULT_MEMBER_COUNT.into(), |hosts| hosts.member_count())
    )
}

fn new_panels(
    context: &ExperimentContext<'_>,
    name: FigureName,
    x_label: &'static str,
    quota: Option<u64>,
) -> Vec<FigurePanel> {
    let panel =
        |variant| FigurePanel::new(variant, x_label, describe_cpu_allocation(context, quota));
    context.plan.figure_variants(name).into_iter().map(panel).collect()
}

/// Returns the sweep steps of every workload variant. `vary` derives each x value and its block
/// shape from the variant's default shape.
fn sweep_steps<I: IntoIterator<Item = (usize, BenchmarkBlockParams)>>(
    context: &ExperimentContext<'_>,
    name: FigureName,
    vary: impl Fn(BenchmarkBlockParams) -> I,
) -> Vec<ParameterSweepStep> {
    let mut steps = Vec::new();
    for (panel, variant) in context.plan.figure_variants(name).into_iter().enumerate() {
        steps.extend(
            vary(context.plan.default_block_shape(variant))
                .into_iter()
                .map(|(x, shape)| (panel, x, shape)),
        );
    }
    steps
}

/// Starts the systems under test, and measures a plot point for each step of a parameter sweep.
/// `unit` is that of `x`, for the names of the points.
async fn run_sweep(
    context: &mut ExperimentContext<'_>,
    name: FigureName,
    unit: &str,
    configs: &[SystemUnderTestConfig],
    cpu_quota_percent: Option<u64>,
    steps: &[ParameterSweepStep],
) -> anyhow::Result<Vec<PlotPointSamples>> {
    let plan = context.plan;
    let progress = context.progress;
    let format = context.format;
    let has_stages = name == FigureName::Conflicts && plan.figures.contains(&FigureName::Stages);
    let detail = if has_stages {
        BlockMeasurementLevel::StageTimes
    } else {
        BlockMeasurementLevel::WorkShares
    };
    let variants = plan.figure_variants(name);
    let conditions =
        ExperimentSessionOptions { variants: &variants, cpu_quota_percent, has_crashes: false };
    context
        .with_session(configs, conditions, async |session| {
            let mut points = Vec::new();
            for &(_, x, shape) in steps {
                let label = format!("{name} at {x} {unit}");
                let point = session.measure_point(&label, shape, plan.repeats, detail).await?;
                print_point(format, &label, &point, &progress.finish_point());
                points.push(point);
            }
            Ok(points)
        })
        .await
}

fn print_point(format: BenchOutputFormat, label: &str, point: &PlotPointSamples, time_left: &str) {
    let time = |(name, samples): &(String, Vec<BlockMeasurement>)| {
        format!(
            "{name} {} ms",
            format_three_digits(median(samples.iter().map(|sample| sample.block_ms)))
        )
    };
    let times = point.samples.iter().map(time).collect::<Vec<_>>().join(", ");
    format.print_progress(format_args!(
        "{label} ({}): {times}; {}; {time_left}",
        point.shape.variant, point.conflicts[0]
    ));
}

/// Adds the block time of each system under test to a plot, at one x value. The other measurements
/// appear only in the data files.
fn add_system_series(
    panel: &mut FigurePanel,
    x: usize,
    point: &PlotPointSamples,
    quota: Option<u64>,
) {
    add_serial_series(panel, x, point);
    for (name, colour) in
        [(SINGLE_NODE_SYSTEM_NAME, 1), (CLUSTER_SYSTEM_NAME, 2), (AUTO_CLUSTER_SYSTEM_NAME, 4)]
    {
        panel.add_point(
            name,
            "ms",
            SeriesStyle::Line(colour),
            x,
            point.system_samples(name).iter().map(|s| s.block_ms),
        );
    }
    add_busiest_cpu_series(panel, x, point.system_samples(CLUSTER_SYSTEM_NAME), quota);
    for (name, samples) in &point.samples {
        let mut add = |quantity: &str, unit, value: fn(&BlockMeasurement) -> Option<f64>| {
            panel.add_point(
                &format!("{quantity} {name}"),
                unit,
                SeriesStyle::Hidden,
                x,
                samples.iter().filter_map(value),
            );
        };
        add("CPU of", "ms", |sample| sample.busiest_cpu_ms);
        add("executions of", "blocks", |sample| sample.busiest_executions);
        add("executed by followers of", "%", |sample| sample.follower_executed_percent);
        add("kept from followers of", "%", |sample| sample.kept_outcome_percent);
    }
    let blocks = || point.conflicts.iter();
    panel.add_point(
        "conflicting pairs",
        "%",
        SeriesStyle::Hidden,
        x,
        blocks().map(|c| c.pairs_percent),
    );
    let largest = blocks().map(|conflicts| conflicts.largest_group as f64);
    panel.add_point("largest group", "transactions", SeriesStyle::Hidden, x, largest);
    let longest = blocks().map(|conflicts| conflicts.longest_chain as f64);
    panel.add_point("longest chain", "transactions", SeriesStyle::Hidden, x, longest);
}

fn describe_longest_stage(panel: &FigurePanel) -> Option<String> {
    let total = |stage: &str| panel.medians(stage).iter().map(|(_, ms)| ms).sum::<f64>();
    let all: f64 = BLOCK_STAGE_NAMES.into_iter().map(total).sum();
    let longest = BLOCK_STAGE_NAMES.into_iter().max_by(|a, b| total(a).total_cmp(&total(b)))?;
    let percent = 100.0 * total(longest) / all;
    Some(format!(
        "{}: the longest stage is {longest}, with {percent:.0} % of the time.",
        panel.title
    ))
}
