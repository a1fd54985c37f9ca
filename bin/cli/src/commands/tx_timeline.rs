//! `blockraft tx`: the result of one transaction, and its path through the cluster, merged from the
//! timelines of all members.

mod tx_search;
mod tx_times;
mod waiting_transactions;

use crate::commands::tx_result::TxResultReport;
use alloy_primitives::{B256, U64};
use anyhow::bail;
use blockraft_api::{
    BlockraftApiClient, TxLocalExecutionReason, TxQueuedReason, TxStatus, TxTimeline,
};
use blockraft_host::{
    rpc_client::{RpcEndpoint, explain_request_error, is_refused_method, redact_url},
    runtimes::create_runtime,
};
use blockraft_options::transactions::{TxLookupArgs, TxLookupTarget};
use blockraft_primitives::{NodeId, limits::TX_TIMELINE_BLOCK_COUNT_MAX};
use blockraft_terminal::terminal_output::OutputFormat;
use serde::Serialize;
use std::{process::ExitCode, time::Duration};
use tokio::time::Instant;
use tx_search::{VisibleTxStatus, find_in_pool, select_tx_of_sender};
use tx_times::TxTimes;
use waiting_transactions::WaitingTransactions;

/// How long a node may take to respond.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the command waits for a pending transaction's block, and for all members to apply it.
const INCLUSION_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The members and log entries that handled one transaction, as `blockraft tx` prints them. A field
/// is `None` if the member that knew it has restarted, does not respond, or is of an earlier
/// release.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct TxLifecycleReport {
    transaction_hash: B256,
    #[serde(flatten)]
    status: VisibleTxStatus,
    #[serde(flatten)]
    times: TxTimes,
    #[serde(flatten)]
    result: TxResultReport,
    #[serde(skip_serializing_if = "Option::is_none")]
    waiting: Option<WaitingTransactions>,
    gateway_id: Option<NodeId>,
    recovered_by: Option<NodeId>,
    admitted_by: Option<NodeId>,
    admit_log_index: Option<u64>,
    partition: Option<u8>,
    shard: Option<u64>,
    group_size: Option<u64>,
    anchor_partition: Option<u8>,
    block_remote_count: Option<u64>,
    block_kept_count: Option<u64>,
    builder_id: Option<NodeId>,
    executor_id: Option<NodeId>,
    local_reason: Option<TxLocalExecutionReason>,
    state_root: Option<B256>,
    block_log_index: Option<u64>,
    /// The members that report having applied the block, which includes checking its state root.
    checked_by: Vec<NodeId>,
    member_count: usize,
}

pub(crate) fn run(args: &TxLookupArgs, format: OutputFormat) -> anyhow::Result<ExitCode> {
    let path = create_runtime()?.block_on(fetch_tx_lifecycle(args))?;
    format.print(&path, &path.format_text());
    Ok(ExitCode::SUCCESS)
}

async fn fetch_tx_lifecycle(args: &TxLookupArgs) -> anyhow::Result<TxLifecycleReport> {
    let mut node = RpcEndpoint::new(&args.rpc, args.cacert.as_deref())?;
    let detected = tokio::time::timeout(REQUEST_TIMEOUT, node.detect_tls()).await;
    detected.map_err(|error| explain_request_error(error, &args.rpc))?;
    let client = node.rpc_client(REQUEST_TIMEOUT)?;
    let explain = |error| explain_request_error(error, &args.rpc);
    let status = client.status().await.map_err(explain)?;
    let member_count = status.cluster.members.len();
    let hash = match args.target {
        TxLookupTarget::Hash(hash) => hash,
        TxLookupTarget::Sender(sender) => select_tx_of_sender(&client, sender).await?,
    };
    let deadline = Instant::now() + INCLUSION_TIMEOUT;
    let timelines = loop {
        let timelines = client.tx_timelines(hash).await.map_err(explain)?;
        if timelines.len() >= member_count.max(1) || Instant::now() >= deadline {
            break timelines;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };

    let url = redact_url(&args.rpc);
    let mut sender = match args.target {
        TxLookupTarget::Hash(_) => None,
        TxLookupTarget::Sender(sender) => Some(sender),
    };
    let status = match client.tx_status(hash).await {
        Ok(TxStatus::Unknown) if timelines.is_empty() => {
            bail!("{url} does not know the transaction {hash}: check the hash and --rpc")
        }
        Ok(status) => VisibleTxStatus::Known(status),
        Err(error) if !is_refused_method(&error) => return Err(explain(error)),
        // A timeline names the block.
        Err(_) if !timelines.is_empty() => VisibleTxStatus::Known(TxStatus::Unknown),
        Err(_) => {
            let Some((status, from)) = find_in_pool(&client, hash).await else {
                bail!(
                    "{url} shows {hash} neither in its pool nor in a recent block, and searching \
                     all blocks needs a key that allows `read`: append one to --rpc, or run this \
                     command on a member's machine"
                );
            };
            sender = Some(from);
            status
        }
    };

    let mut report = TxLifecycleReport::new(hash, status, &timelines, member_count);
    report.result = TxResultReport::fetch(&client, hash).await;
    report.waiting = match (sender, status) {
        (Some(sender), _) => WaitingTransactions::of_sender(&client, sender).await?,
        (None, VisibleTxStatus::Known(TxStatus::Pending | TxStatus::Queued { .. })) => {
            WaitingTransactions::with_transaction(&client, hash).await?
        }
        _ => None,
    };
    if let VisibleTxStatus::Known(TxStatus::Included { block_number }) = report.status {
        report.times.fetch_block_time(&client, block_number).await;
    }
    Ok(report)
}

impl TxLifecycleReport {
    fn new(
        hash: B256,
        status: VisibleTxStatus,
        timelines: &[TxTimeline],
        member_count: usize,
    ) -> Self {
        let first = |field: fn(&TxTimeline) -> Option<u64>| timelines.iter().find_map(field);
        // A transaction may have been sent to several members; the earliest one admitted it.
        let gateways = timelines.iter().filter(|timeline| timeline.stages.received.is_some());
        let gateway = gateways.min_by_key(|timeline| timeline.start_unix_micros);
        let executed = timelines.iter().find(|timeline| timeline.executor_id.is_some());
        // Other members may have applied the block before the queried one.
        let included = timelines.first().map(|timeline| U64::from(timeline.block_number));
        let mut checked_by: Vec<_> = timelines.iter().map(|timeline| timeline.node_id).collect();
        checked_by.sort_unstable();
        Self {
            transaction_hash: hash,
            status: included.map_or(status, |block_number| {
                VisibleTxStatus::Known(TxStatus::Included { block_number })
            }),
            times: TxTimes::from_timelines(gateway, timelines),
            result: TxResultReport::default(),
            waiting: None,
            gateway_id: gateway.map(|timeline| timeline.node_id),
            recovered_by: gateway.and_then(|timeline| timeline.recovered_by),
            admitted_by: first(|timeline| timeline.admitted_by),
            admit_log_index: first(|timeline| timeline.admit_log_index),
            partition: timelines.iter().find_map(|timeline| timeline.partition),
            shard: first(|timeline| timeline.shard),
            group_size: first(|timeline| timeline.group_size),
            anchor_partition: timelines.iter().find_map(|timeline| timeline.anchor_partition),
            block_remote_count: first(|timeline| timeline.block_remote_count),
            block_kept_count: first(|timeline| timeline.block_kept_count),
            builder_id: first(|timeline| timeline.builder_id),
            executor_id: executed.and_then(|timeline| timeline.executor_id),
            local_reason: executed.and_then(|timeline| timeline.local_reason),
            state_root: timelines.iter().find_map(|timeline| timeline.state_root),
            block_log_index: first(|timeline| timeline.block_log_index),
            checked_by,
            member_count,
        }
    }

    fn format_text(&self) -> String {
        let state = match self.status {
            VisibleTxStatus::Queued => "is in the pool and cannot run yet".to_owned(),
            VisibleTxStatus::Known(status) => self.format_status(status),
        };
        let mut lines = vec![format!("{} {state}", self.transaction_hash)];
        lines.extend(self.times.line());
        lines.extend(self.waiting.iter().flat_map(WaitingTransactions::lines));
        lines.join("\n")
    }

    fn format_status(&self, status: TxStatus) -> String {
        let result: String = self.result.lines().into_iter().map(|line| line + "\n").collect();
        match status {
            TxStatus::Included { block_number } if self.checked_by.is_empty() => format!(
                "is in block {block_number}\n{result}\
                 Its timeline is no longer available: members keep timelines for the last \
                 {TX_TIMELINE_BLOCK_COUNT_MAX} blocks with transactions, until they restart."
            ),
            TxStatus::Included { block_number } => {
                let block = join_steps([
                    Some(format!("is in block {block_number}")),
                    self.format_reused_outcomes(),
                ]);
                format!(
                    "{block}\n{result}{}\n{}",
                    self.format_admission_line(),
                    self.format_execution_line()
                )
            }
            TxStatus::Pending => "is in the pool and waits for a block".to_owned(),
            TxStatus::Queued { reason } => {
                let cause = match reason {
                    TxQueuedReason::NonceGap => "it waits for an earlier nonce",
                    TxQueuedReason::BaseFee => "its fee cap is below the base fee",
                    TxQueuedReason::BlobFee => "its blob fee cap is below the blob base fee",
                };
                format!("is in the pool and cannot run yet: {cause}")
            }
            TxStatus::Replaced { by } => format!("was replaced by {by}"),
            TxStatus::Dropped { reason } => format!("was dropped from the pool: {reason:?}"),
            TxStatus::Unknown => "is not known".to_owned(),
        }
    }

    /// Describes how many of the followers' execution outcomes the leader reused in the block, if
    /// there were several.
    fn format_reused_outcomes(&self) -> Option<String> {
        let (reused, executed) = self.block_kept_count.zip(self.block_remote_count)?;
        (executed > 1).then(|| {
            let percent = reused.saturating_mul(100) / executed;
            format!("{reused} of {executed} outcomes from followers kept ({percent} %)")
        })
    }

    fn format_conflict_group(&self) -> Option<String> {
        let Some(size) = self.group_size.filter(|size| *size > 1) else {
            let anchor = self.anchor_partition.filter(|anchor| Some(*anchor) != self.partition)?;
            return Some(format!("anchored at partition {anchor:#04x}"));
        };
        let anchor = self.anchor_partition.map(|anchor| format!(" at partition {anchor:#04x}"));
        Some(format!("in a group of {size}{}", anchor.unwrap_or_default()))
    }

    fn format_admission_line(&self) -> String {
        let gateway = self.gateway_id.map(|id| format!("gateway node {id}"));
        join_steps([
            Some(gateway.unwrap_or_else(|| "gateway unknown".to_owned())),
            self.recovered_by.map(|id| format!("sender recovered by node {id}")),
            self.admitted_by.map(|id| format!("nonce checked by node {id} (leader)")),
            self.admit_log_index.map(|index| format!("log entry {index}")),
        ])
    }

    fn format_execution_line(&self) -> String {
        let role = if self.executor_id == self.builder_id { "leader: " } else { "" };
        let executor = match (self.executor_id, self.local_reason) {
            (Some(id), Some(reason)) => format!("executed by node {id} ({role}{reason})"),
            (Some(id), None) => format!("executed by node {id}"),
            (None, _) => "executor unknown".to_owned(),
        };
        let checked = format!("checked by {} of {}", self.checked_by.len(), self.member_count);
        let root = self.state_root.zip(self.block_log_index).map(|(root, index)| {
            format!("root 0x{:02x}…{:02x} in log entry {index}, {checked}", root[0], root[31])
        });
        let place = self.partition.zip(self.shard);
        join_steps([
            place.map(|(partition, shard)| format!("partition {partition:#04x}, shard {shard}")),
            self.format_conflict_group(),
            Some(executor),
            Some(root.unwrap_or_else(|| format!("root {checked}"))),
        ])
    }
}

fn join_steps<const N: usize>(steps: [Option<String>; N]) -> String {
    steps.into_iter().flatten().collect::<Vec<_>>().join(" · ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use blockraft_api::TxStageTimes;

    fn timelines() -> [TxTimeline; 3] {
        let common = |node_id| TxTimeline {
            node_id,
            block_number: 7,
            builder_id: Some(1),
            partition: Some(0xe9),
            shard: Some(3),
            admit_log_index: Some(41),
            block_log_index: Some(43),
            state_root: Some(B256::repeat_byte(0x5c)),
            ..TxTimeline::default()
        };
        let stages = TxStageTimes { received: Some(0), ..TxStageTimes::default() };
        [
            TxTimeline { admitted_by: Some(1), executor_id: Some(3), ..common(1) },
            common(2),
            TxTimeline { recovered_by: Some(3), stages, ..common(3) },
        ]
    }

    fn lines(timelines: &[TxTimeline]) -> Vec<String> {
        let status = VisibleTxStatus::Known(TxStatus::Included { block_number: U64::from(7) });
        let text = TxLifecycleReport::new(B256::ZERO, status, timelines, 3).format_text();
        text.lines().skip(1).map(str::to_owned).collect()
    }

    #[test]
    fn transaction_timeline_merges_reports_from_all_members() {
        let expected = [
            "gateway node 3 · sender recovered by node 3 · nonce checked by node 1 (leader) · log entry 41",
            "partition 0xe9, shard 3 · executed by node 3 · root 0x5c…5c in log entry 43, checked by 3 of 3",
            "received at 1970-01-01T00:00:00Z",
        ];
        assert_eq!(lines(&timelines()), expected);
    }

    #[test]
    fn tx_command_prints_the_conflict_set_size_and_the_share_of_follower_results_reused() {
        let mut all = timelines();
        (all[0].group_size, all[0].anchor_partition) = (Some(40), Some(0x31));
        (all[0].block_kept_count, all[0].block_remote_count) = (Some(310), Some(312));
        let status = VisibleTxStatus::Known(TxStatus::Unknown);
        let text = TxLifecycleReport::new(B256::ZERO, status, &all, 3).format_text();
        assert!(text.contains("block 7 · 310 of 312 outcomes from followers kept (99 %)\n"));
        assert!(text.contains("shard 3 · in a group of 40 at partition 0x31 · executed by node 3"));
        all[0].group_size = Some(1);
        assert!(lines(&all)[1].contains("shard 3 · anchored at partition 0x31 · executed by"));
        all[0].anchor_partition = all.iter().find_map(|timeline| timeline.partition);
        assert_eq!(lines(&all), lines(&timelines()));
    }

    #[test]
    fn tx_command_explains_why_the_leader_executed_a_transaction_itself() {
        let mut all = timelines();
        (all[0].executor_id, all[0].local_reason) = (Some(1), Some(TxLocalExecutionReason::Light));
        assert!(
            lines(&all)[1].contains("executed by node 1 (leader: too little work to dispatch)")
        );
    }

    #[test]
    fn tx_command_does_not_invent_details_for_unresponsive_members() {
        let earlier_release =
            TxTimeline { node_id: 2, builder_id: Some(1), ..TxTimeline::default() };
        let expected = ["gateway unknown", "executor unknown · root checked by 1 of 3"];
        assert_eq!(lines(&[earlier_release]), expected);
        assert!(lines(&[])[0].starts_with("Its timeline is no longer available"));
    }
}
