//! The crash experiment, which measures block times when members are killed while a block is built.

use super::{
    Plan,
    figure::{Figure, Name, Panel, Style, range},
    session::{Conditions, Lab, Session, Setup, Shape},
    sweeps::{add_busiest, add_serial, cpu_note},
    system::{Crash, Detail, Sample},
};
use crate::{generate::DEFAULT_CONFLICT, report::page::number, stats::median};
use anyhow::{Context, bail};
use std::time::Duration;

/// Maximum number of members that are killed at once.
const DEAD_MAX: usize = 3;
/// Delays before the kill, as fractions of an undisturbed block's time. The next one is tried if
/// the block was complete before the kill.
const KILL_AFTER: [f64; 3] = [0.3, 0.1, 0.0];
/// The fixed part of the timeout for the new leader's block.
const PATIENCE_MIN: Duration = Duration::from_secs(1);
/// The variable part of the timeout for the new leader's block, in multiples of an undisturbed
/// block's time.
const PATIENCE_BLOCKS: f64 = 15.0;
/// Names of the plot series for the block with the crash and for the next block. The first pair is
/// for killed followers, the second for crashes that include the leader.
const SERIES: [[&str; 2]; 2] =
    [["followers die", "after followers died"], ["leader dies", "after the leader died"]];

/// Returns the number of points that [`measure`] reports: one for each number of killed members,
/// with and without the leader.
pub(super) fn point_count(plan: &Plan) -> usize {
    let dead_max = |size: &u16| usize::from((size - 1) / 2).min(DEAD_MAX);
    SERIES.len() * plan.members.iter().map(dead_max).sum::<usize>()
}

/// Measures each cluster size with up to three dead members, as far as a majority remains.
pub(super) async fn measure(context: &mut Lab<'_>) -> anyhow::Result<Figure> {
    let plan = context.plan;
    let progress = context.progress;
    let format = context.format;
    let shape = plan.shape(plan.heaviest());
    let quota = plan.quota;
    let conditions = Conditions { variants: &[shape.variant], quota, has_crashes: true };
    let serial = context
        .with_session(&[Setup::serial()], conditions, async |session| {
            session.measure("crashes", shape, plan.repeats, Detail::Time).await
        })
        .await?;
    let mut caption = vec![
        format!(
            "Blocks of {} transactions ({}), {DEFAULT_CONFLICT} % of conflict. Members get SIGKILL while a block is built; \
             where the leader dies, the other dead members are followers.",
            shape.count, shape.variant
        ),
        "No acknowledged transaction was lost. Points without a majority were not run.".to_owned(),
    ];
    let mut panels = Vec::new();
    for &size in plan.members.iter().filter(|size| **size >= 3) {
        let name = format!("{size} members");
        let mut panel = Panel::new(&name, "dead members", cpu_note(context, quota));
        panel.is_logarithmic = true;
        let setups = [Setup::cluster(&name, Some(size))];
        context
            .with_session(&setups, conditions, async |session| {
                let healthy =
                    session.measure("crashes at 0 dead", shape, plan.repeats, Detail::Time);
                let healthy = healthy.await?.samples.remove(0).1;
                for kills_leader in [false, true] {
                    let times: Vec<_> = healthy.iter().map(|sample| sample.block_ms).collect();
                    add(&mut panel, kills_leader, 0, [times.clone(), times]);
                }
                add_busiest(&mut panel, 0, &healthy, quota);
                for count in 1..=DEAD_MAX {
                    if 2 * count >= usize::from(size) {
                        panel.x.push(count);
                        panel.no_majority.push(count);
                        continue;
                    }
                    let mut next_blocks = Vec::new();
                    for kills_leader in [false, true] {
                        let role = SERIES[usize::from(kills_leader)][0];
                        let label = format!("crashes at {count} dead of {name}, {role}");
                        let mut times = [Vec::new(), Vec::new()];
                        for repetition in 1..=plan.repeats {
                            let result = crash_once(session, shape, count, kills_leader).await;
                            let (during, after) = result.with_context(|| {
                                format!("measurement failed: {label}, repetition {repetition}")
                            })?;
                            times[0].push(during);
                            times[1].push(after.block_ms);
                            next_blocks.push(after);
                        }
                        let [during, after] = times.clone().map(|times| number(median(times)));
                        let time_left = progress.finish_point();
                        format.note(format_args!(
                            "{label}: {during} ms, then {after} ms; {time_left}"
                        ));
                        add(&mut panel, kills_leader, count, times);
                    }
                    add_busiest(&mut panel, count, &next_blocks, quota);
                }
                Ok(())
            })
            .await?;
        for dead in (0..=DEAD_MAX).filter(|dead| 2 * dead < usize::from(size)) {
            add_serial(&mut panel, dead, &serial);
        }
        caption.push(summary(&panel));
        panels.push(panel);
    }
    Ok(Figure::new(Name::Crashes, caption, panels))
}

/// Returns the milliseconds of a block in which members die, and the sample of the next block. The
/// members are then started again.
async fn crash_once(
    session: &mut Session,
    shape: Shape,
    count: usize,
    kills_leader: bool,
) -> anyhow::Result<(f64, Sample)> {
    for fraction in KILL_AFTER {
        // This block also checks the members that were started again, and gives them work.
        let healthy_ms = next_block(session, shape).await?.block_ms;
        let delay = Duration::from_secs_f64(fraction * healthy_ms / 1e3);
        let (txs, _) = session.next_block(shape)?;
        let successor_timeout =
            PATIENCE_MIN + Duration::from_secs_f64(PATIENCE_BLOCKS * healthy_ms / 1e3);
        let crash = Crash { count, has_leader: kills_leader, delay, patience: successor_timeout };
        let during = session.systems[0].measure_crash(&txs, crash).await?;
        let after = next_block(session, shape).await?;
        session.systems[0].nodes.revive().await?;
        if let Some(during) = during {
            return Ok((during, after));
        }
    }
    bail!(
        "cannot measure a crash during execution, because every block finished before the members were killed: raise \
         --transactions"
    )
}

async fn next_block(session: &mut Session, shape: Shape) -> anyhow::Result<Sample> {
    let (txs, _) = session.next_block(shape)?;
    session.systems[0].measure(&txs, Detail::Time).await
}

fn add(panel: &mut Panel, kills_leader: bool, dead: usize, times_ms: [Vec<f64>; 2]) {
    let [during, after] = times_ms;
    let names = SERIES[usize::from(kills_leader)];
    let colour = if kills_leader { 3 } else { 1 };
    panel.add(names[0], "ms", Style::Line(colour), dead, during);
    panel.add(names[1], "ms", Style::Dashed(colour), dead, after);
}

fn summary(panel: &Panel) -> String {
    let [[followers, after_followers], [leader, after_leader]] =
        SERIES.map(|names| names.map(|name| panel.medians(name)));
    format!(
        "{}: a block takes {} ms undisturbed, {} ms if followers die, {} ms if the leader dies, and {} ms afterwards.",
        panel.title,
        range(&followers[..1], 0),
        range(&followers[1..], 0),
        range(&leader[1..], 0),
        range(&[&after_followers[1..], &after_leader[1..]].concat(), 0),
    )
}
