//! The terminal output of a development node: a line for each transaction and block, with
//! contracts' calls of `console.log` and why a transaction reverted. Artifacts add names and
//! events.

use alloy_consensus::Transaction as _;
use alloy_primitives::{Address, Log, Selector};
use alloy_rpc_types_trace::geth::CallConfig;
use blockraft_api::{DevConsoleLine, DevConsoleLineKind, HeadChange, NodeRole};
use blockraft_contract_abi::{CallTrace, ContractNameQuery, ContractNames};
use blockraft_primitives::{SealedBlock, Transaction, limits::RPC_TRACE_BYTES_MAX};
use blockraft_rpc::extension::{
    CancelToken, ConsoleLogInspector, RpcApi, RpcResult, format_function_selector,
    halt_reason_text, inspect_block,
};
use futures::future::BoxFuture;
use revm::context::result::ExecutionResult;
use revm_inspectors::tracing::{
    TraceLimitBehavior, TraceLimits, TracingInspector, TracingInspectorConfig,
};
use std::sync::Arc;
use tokio::sync::broadcast::error::RecvError;

/// The maximum number of transactions in a block for which each gets its own line in the activity
/// log.
const TRANSACTION_LINES_MAX: usize = 100;
/// The maximum number of events that are printed of one transaction.
const EVENT_LINES_MAX: usize = 20;

/// Prints every block from now on, until the node stops. In a cluster only the leader prints,
/// so a block appears once, and a member that catches up repeats none.
pub fn print_block_activity(api: Arc<RpcApi>) -> BoxFuture<'static, ()> {
    // Boxed, so that it is compiled here and not in the caller's crate.
    Box::pin(print_blocks(api))
}

async fn print_blocks(api: Arc<RpcApi>) {
    let mut heads = api.head_history.updates.subscribe();
    loop {
        let block = match heads.recv().await.map(|update| update.change) {
            Ok(HeadChange::BlockAdded(block)) => block,
            Ok(HeadChange::BlocksUnwound(_) | HeadChange::StateTransferred)
            | Err(RecvError::Lagged(_)) => {
                continue;
            }
            Err(RecvError::Closed) => return,
        };
        if is_cluster_follower(&api) {
            continue;
        }
        let reader = api.clone();
        let outcome =
            api.workers.run_call(move |cancel| block_activity_lines(&reader, &block, cancel)).await;
        match outcome {
            Ok(lines) => api.print_activity(lines),
            Err(error) => tracing::debug!(?error, "failed to print the summary of a block"),
        }
    }
}

fn is_cluster_follower(api: &RpcApi) -> bool {
    let cluster = api.cluster_status.borrow();
    cluster.members.len() > 1 && cluster.role != NodeRole::Leader
}

/// Returns the activity log lines of a block and its transactions.
fn block_activity_lines(
    api: &RpcApi,
    block: &Arc<SealedBlock>,
    cancel: &CancelToken,
) -> RpcResult<Vec<DevConsoleLine>> {
    let count = block.transactions.len();
    let mut lines = Vec::new();
    let is_call = |index: usize| {
        let tx = &block.transactions[index];
        tx.is_create() || !tx.input().is_empty() || block.transaction_gas_used(index) > 21_000
    };
    if count > TRANSACTION_LINES_MAX {
        lines.push(DevConsoleLineKind::Summary.line_with_text(format!("{count} transactions")));
    } else if (0..count).any(is_call) {
        let mut trees = call_trees(api, block, cancel).into_iter();
        let mut index = 0;
        inspect_block(api, block, cancel, ConsoleLogInspector::default, |console, result| {
            lines.extend(
                console
                    .into_lines()
                    .into_iter()
                    .map(|text| DevConsoleLineKind::Console.line_with_text(text)),
            );
            let names = transaction_names(api, &block.transactions[index], result);
            lines.push(transaction_line(block, index, Some(result), &names));
            match trees.next() {
                Some(tree) => lines.extend(tree),
                None => lines.extend(event_lines(result.logs(), &names)),
            }
            index += 1;
        })?;
    } else {
        let names = ContractNames::default();
        lines.extend((0..count).map(|index| transaction_line(block, index, None, &names)));
    }
    let number = block.number();
    let hash = block.hash();
    let gas = block.header.gas_used;
    let noun = if count == 1 { "transaction" } else { "transactions" };
    let summary = format!("block {number} {hash} {count} {noun} gas {gas}");
    lines.push(DevConsoleLineKind::Summary.line_with_text(summary));
    Ok(lines)
}

/// Returns the lines of each transaction's call tree, if trees are to be printed. They end before a
/// transaction that cannot be traced.
fn call_trees(api: &RpcApi, block: &SealedBlock, cancel: &CancelToken) -> Vec<Vec<DevConsoleLine>> {
    let mut trees = Vec::new();
    if !api.dev_chain.prints_traces {
        return trees;
    }

    let config = CallConfig::default().with_log();
    let limits = TraceLimits::default()
        .set_max_recorded_bytes(Some(RPC_TRACE_BYTES_MAX))
        .set_behavior(TraceLimitBehavior::Halt);
    let tracer = || {
        TracingInspector::new(TracingInspectorConfig::from_geth_call_config(&config))
            .with_limits(limits)
    };
    let traced = inspect_block(api, block, cancel, tracer, |tracer, result| {
        let trace = CallTrace(tracer.geth_builder().geth_call_traces(config, result.tx_gas_used()));
        let names = api.contract_names(&trace.name_query()).unwrap_or_default();
        let lines = trace.format_tree(&names).into_iter();
        trees.push(
            lines
                .map(|line| DevConsoleLineKind::Summary.line_with_text(format!("  {line}")))
                .collect(),
        );
    });
    if let Err(error) = traced {
        tracing::warn!(
            ?error,
            block = block.number(),
            "failed to trace a block for --print-traces"
        );
    }
    trees
}

/// Returns the names for a transaction's call, events and revert data. Its line is worth printing
/// without them too.
fn transaction_names(api: &RpcApi, tx: &Transaction, result: &ExecutionResult) -> ContractNames {
    let mut query = ContractNameQuery::default();
    query.add(Some(called_or_created_address(tx)), tx.input());
    if let ExecutionResult::Revert { output, .. } = result {
        query.add(None, output);
    }
    for log in result.logs().iter().take(EVENT_LINES_MAX) {
        query.add(Some(log.address), log.topics().first().map_or(&[], |topic| topic.as_slice()));
    }
    api.contract_names(&query).unwrap_or_default()
}

fn called_or_created_address(tx: &Transaction) -> Address {
    tx.to().unwrap_or_else(|| tx.signer().create(tx.nonce()))
}

/// Returns a line for each event of a transaction that the artifacts know.
fn event_lines(logs: &[Log], names: &ContractNames) -> Vec<DevConsoleLine> {
    if names.is_empty() {
        return Vec::new();
    }
    let line = |log: &Log| {
        let event = names.format_event(log.address, log.topics(), &log.data.data);
        format!("  {} emitted {event}", names.format_contract(log.address))
    };
    let mut lines: Vec<_> = logs.iter().take(EVENT_LINES_MAX).map(line).collect();
    if logs.len() > EVENT_LINES_MAX {
        lines.push(format!("  … {} events in all", logs.len()));
    }
    lines.into_iter().map(|text| DevConsoleLineKind::Summary.line_with_text(text)).collect()
}

/// Formats a transaction as `transfer(address,uint256) 0x… gas 51234`, followed by its failure, if
/// any. With names, it begins with `Token(0x…).transfer(to: 0x…, amount: 5)`.
fn transaction_line(
    block: &SealedBlock,
    index: usize,
    result: Option<&ExecutionResult>,
    names: &ContractNames,
) -> DevConsoleLine {
    let tx = &block.transactions[index];
    let address = called_or_created_address(tx);
    let method = match (tx.is_create(), tx.input().first_chunk::<4>()) {
        (true, _) => format!("creation of {}", names.format_contract(address)),
        (false, None) => "transfer".to_owned(),
        (false, Some(_)) if !names.is_empty() => names.format_call(address, tx.input()),
        (false, Some(selector)) => format_function_selector(Selector::from(*selector)),
    };
    let failure = match result {
        Some(ExecutionResult::Revert { output, .. }) => {
            format!(" {}", names.format_revert(Some(address), output))
        }
        Some(ExecutionResult::Halt { reason, .. }) => {
            format!(" failed: {}", halt_reason_text(reason))
        }
        Some(ExecutionResult::Success { .. }) | None => String::new(),
    };
    let kind = if failure.is_empty() {
        DevConsoleLineKind::Summary
    } else {
        DevConsoleLineKind::FailedTransaction
    };
    kind.line_with_text(format!(
        "{method} {} gas {}{failure}",
        tx.tx_hash(),
        block.transaction_gas_used(index)
    ))
}
