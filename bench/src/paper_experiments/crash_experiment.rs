//! The crash experiment, which measures block times when members are killed while a block is built.

use super::{
    ExperimentPlan,
    experiment_session::{
        BenchmarkBlockParams, ExperimentContext, ExperimentSession, ExperimentSessionOptions,
        SystemUnderTestConfig,
    },
    figure_data::{FigureName, FigurePanel, PaperFigure, SeriesStyle, format_value_range},
    parameter_sweeps::{add_busiest_cpu_series, add_serial_series, describe_cpu_allocation},
    system_under_test::{BlockMeasurement, BlockMeasurementLevel, CrashPlan},
};
use anyhow::{Context, bail};
use blockraft_harness::{
    stats::median, text_table::format_three_digits, workload_generator::DEFAULT_CONFLICT_PERCENT,
};
use std::time::Duration;

/// Maximum number of members that are killed at once.
const KILLED_MEMBERS_MAX: usize = 3;
/// Delays from requesting a block to killing members, as fractions of the block time without a
/// crash. The next one is tried if the block was complete before the kill.
const KILL_DELAY_FRACTIONS: [f64; 3] = [0.3, 0.1, 0.0];
/// The fixed part of the timeout for a new leader to produce the block that a crash interrupted.
const SUCCESSOR_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// The variable part of the timeout for a new leader to produce the interrupted block, in multiples
/// of the block time without a crash.
const SUCCESSOR_TIMEOUT_BLOCKS: f64 = 15.0;
/// Names of the plot series for the block with the crash and for the next block. The first pair is
/// for killed followers, the second for crashes that include the leader.
const CRASH_SERIES_NAMES: [[&str; 2]; 2] =
    [["followers die", "after followers died"], ["leader dies", "after the leader died"]];

/// Returns the number of plot points that [`measure_crashes`] reports: one for each number of
/// killed members, with and without the leader.
pub(super) fn crash_point_count(plan: &ExperimentPlan) -> usize {
    let dead_max = |size: &u16| usize::from((size - 1) / 2).min(KILLED_MEMBERS_MAX);
    CRASH_SERIES_NAMES.len() * plan.cluster_sizes.iter().map(dead_max).sum::<usize>()
}

/// Measures block times for each cluster size while up to three members are killed, as far as a
/// majority remains.
pub(super) async fn measure_crashes(
    context: &mut ExperimentContext<'_>,
) -> anyhow::Result<PaperFigure> {
    let plan = context.plan;
    let progress = context.progress;
    let format = context.format;
    let shape = plan.default_block_shape(plan.heaviest_variant());
    let cpu_quota_percent = plan.cpu_quota_percent;
    let conditions = ExperimentSessionOptions {
        variants: &[shape.variant],
        cpu_quota_percent,
        has_crashes: true,
    };
    let serial = context
        .with_session(&[SystemUnderTestConfig::serial()], conditions, async |session| {
            session
                .measure_point("crashes", shape, plan.repeats, BlockMeasurementLevel::BlockTime)
                .await
        })
        .await?;
    let mut caption = vec![
        format!(
            "Blocks of {} transactions ({}), {DEFAULT_CONFLICT_PERCENT} % of conflict. Members get SIGKILL while a block is built; \
             where the leader dies, the other dead members are followers.",
            shape.tx_count, shape.variant
        ),
        "No acknowledged transaction was lost. Points without a majority were not run.".to_owned(),
    ];
    let mut panels = Vec::new();
    for &size in plan.cluster_sizes.iter().filter(|size| **size >= 3) {
        let name = format!("{size} members");
        let mut panel = FigurePanel::new(
            &name,
            "dead members",
            describe_cpu_allocation(context, cpu_quota_percent),
        );
        panel.is_logarithmic = true;
        let setups = [SystemUnderTestConfig::cluster(&name, Some(size))];
        context
            .with_session(&setups, conditions, async |session| {
                let healthy = session.measure_point(
                    "crashes at 0 dead",
                    shape,
                    plan.repeats,
                    BlockMeasurementLevel::BlockTime,
                );
                let healthy = healthy.await?.samples.remove(0).1;
                for kills_leader in [false, true] {
                    let times: Vec<_> = healthy.iter().map(|sample| sample.block_ms).collect();
                    add_crash_series(&mut panel, kills_leader, 0, [times.clone(), times]);
                }
                add_busiest_cpu_series(&mut panel, 0, &healthy, cpu_quota_percent);
                for count in 1..=KILLED_MEMBERS_MAX {
                    if 2 * count >= usize::from(size) {
                        panel.x.push(count);
                        panel.no_majority.push(count);
                        continue;
                    }
                    let mut next_blocks = Vec::new();
                    for kills_leader in [false, true] {
                        let role = CRASH_SERIES_NAMES[usize::from(kills_leader)][0];
                        let label = format!("crashes at {count} dead of {name}, {role}");
                        let mut times = [Vec::new(), Vec::new()];
                        for repetition in 1..=plan.repeats {
                            let result =
                                measure_one_crash(session, shape, count, kills_leader).await;
                            let (during, after) = result.with_context(|| {
                                format!("measurement failed: {label}, repetition {repetition}")
                            })?;
                            times[0].push(during);
                            times[1].push(after.block_ms);
                            next_blocks.push(after);
                        }
                        let [during, after] =
                            times.clone().map(|times| format_three_digits(median(times)));
                        let time_left = progress.finish_point();
                        format.print_progress(format_args!(
                            "{label}: {during} ms, then {after} ms; {time_left}"
                        ));
                        add_crash_series(&mut panel, kills_leader, count, times);
                    }
                    add_busiest_cpu_series(&mut panel, count, &next_blocks, cpu_quota_percent);
                }
                Ok(())
            })
            .await?;
        for dead in (0..=KILLED_MEMBERS_MAX).filter(|dead| 2 * dead < usize::from(size)) {
            add_serial_series(&mut panel, dead, &serial);
        }
        caption.push(crash_caption(&panel));
        panels.push(panel);
    }
    Ok(PaperFigure::new(FigureName::Crashes, caption, panels))
}

/// Kills members while a block is built. Returns that block's time in milliseconds, and the
/// measurements of the next block. The members are then started again.
async fn measure_one_crash(
    session: &mut ExperimentSession,
    shape: BenchmarkBlockParams,
    killed_count: usize,
    kills_leader: bool,
) -> anyhow::Result<(f64, BlockMeasurement)> {
    for fraction in KILL_DELAY_FRACTIONS {
        // This block also checks the members that were started again, and gives them work.
        let healthy_ms = measure_next_block(session, shape).await?.block_ms;
        let kill_delay = Duration::from_secs_f64(fraction * healthy_ms / 1e3);
        let (txs, _) = session.sign_next_block(shape)?;
        let successor_timeout = SUCCESSOR_TIMEOUT_MIN
            + Duration::from_secs_f64(SUCCESSOR_TIMEOUT_BLOCKS * healthy_ms / 1e3);
        let crash = CrashPlan { killed_count, kills_leader, kill_delay, successor_timeout };
        let during = session.systems[0].measure_crash(&txs, crash).await?;
        let after = measure_next_block(session, shape).await?;
        session.systems[0].nodes.restart_killed().await?;
        if let Some(during) = during {
            return Ok((during, after));
        }
    }
    bail!(
        "cannot measure a crash during execution, because every block finished before the members were killed: raise \
         --transactions"
    )
}

async fn measure_next_block(
    session: &mut ExperimentSession,
    shape: BenchmarkBlockParams,
) -> anyhow::Result<BlockMeasurement> {
    let (txs, _) = session.sign_next_block(shape)?;
    session.systems[0].measure_block(&txs, BlockMeasurementLevel::BlockTime).await
}

fn add_crash_series(
    panel: &mut FigurePanel,
    kills_leader: bool,
    dead: usize,
    times_ms: [Vec<f64>; 2],
) {
    let [during, after] = times_ms;
    let names = CRASH_SERIES_NAMES[usize::from(kills_leader)];
    let colour = if kills_leader { 3 } else { 1 };
    panel.add_point(names[0], "ms", SeriesStyle::Line(colour), dead, during);
    panel.add_point(names[1], "ms", SeriesStyle::Dashed(colour), dead, after);
}

fn crash_caption(panel: &FigurePanel) -> String {
    let [[followers, after_followers], [leader, after_leader]] =
        CRASH_SERIES_NAMES.map(|names| names.map(|name| panel.medians(name)));
    format!(
        "{}: a block takes {} ms undisturbed, {} ms if followers die, {} ms if the leader dies, and {} ms afterwards.",
        panel.title,
        format_value_range(&followers[..1], 0),
        format_value_range(&followers[1..], 0),
        format_value_range(&leader[1..], 0),
        format_value_range(&[&after_followers[1..], &after_leader[1..]].concat(), 0),
    )
}
