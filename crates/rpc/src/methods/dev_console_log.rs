//! The terminal output of a development node: a line for each transaction and block, with
//! contracts' calls of `console.log` and why a transaction reverted.

use crate::{
    context::{shared_state::RpcApi, workers::CancelToken},
    error::RpcResult,
    methods::{
        console_log::{ConsoleLogInspector, format_function_selector, format_revert_reason},
        eth::call_simulation::halt_reason_text,
        trace::inspect_block,
    },
};
use alloy_consensus::Transaction as _;
use alloy_primitives::Selector;
use blockraft_api::{DevConsoleLine, DevConsoleLineKind, HeadChange, NodeRole};
use blockraft_primitives::SealedBlock;
use revm::context::result::ExecutionResult;
use std::sync::Arc;
use tokio::sync::broadcast::error::RecvError;

/// The maximum number of transactions in a block for which each gets its own line in the activity
/// log.
const TRANSACTION_LINES_MAX: usize = 100;

impl RpcApi {
    /// Prints every block from now on, until the node stops. In a cluster only the leader prints,
    /// so a block appears once, and a member that catches up repeats none.
    pub(crate) async fn print_block_activity(self: Arc<Self>) {
        let mut heads = self.head_changes.subscribe();
        loop {
            let block = match heads.recv().await {
                Ok(HeadChange::BlockAdded(block)) => block,
                Ok(HeadChange::BlocksUnwound(_) | HeadChange::StateTransferred { .. })
                | Err(RecvError::Lagged(_)) => {
                    continue;
                }
                Err(RecvError::Closed) => return,
            };
            if self.is_cluster_follower() {
                continue;
            }
            let reader = self.clone();
            let outcome = self
                .workers
                .run_call(move |cancel| block_activity_lines(&reader, &block, cancel))
                .await;
            match outcome {
                Ok(lines) => self.print_activity(lines),
                Err(error) => tracing::debug!(?error, "failed to print the summary of a block"),
            }
        }
    }

    fn is_cluster_follower(&self) -> bool {
        let cluster = self.cluster_status.borrow();
        cluster.members.len() > 1 && cluster.role != NodeRole::Leader
    }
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
        let mut index = 0;
        inspect_block(api, block, cancel, ConsoleLogInspector::default, |console, result| {
            lines.extend(
                console
                    .into_lines()
                    .into_iter()
                    .map(|text| DevConsoleLineKind::Console.line_with_text(text)),
            );
            lines.push(transaction_line(block, index, Some(result)));
            index += 1;
        })?;
    } else {
        lines.extend((0..count).map(|index| transaction_line(block, index, None)));
    }
    let number = block.number();
    let hash = block.hash();
    let gas = block.header.gas_used;
    let noun = if count == 1 { "transaction" } else { "transactions" };
    let summary = format!("block {number} {hash} {count} {noun} gas {gas}");
    lines.push(DevConsoleLineKind::Summary.line_with_text(summary));
    Ok(lines)
}

/// Formats a transaction as `transfer(address,uint256) 0x… gas 51234`, followed by its failure, if
/// any.
fn transaction_line(
    block: &SealedBlock,
    index: usize,
    result: Option<&ExecutionResult>,
) -> DevConsoleLine {
    let tx = &block.transactions[index];
    let method = match (tx.is_create(), tx.input().first_chunk::<4>()) {
        (true, _) => format!("creation of {}", tx.signer().create(tx.nonce())),
        (false, None) => "transfer".to_owned(),
        (false, Some(selector)) => format_function_selector(Selector::from(*selector)),
    };
    let failure = match result {
        Some(ExecutionResult::Revert { output, .. }) => {
            format!(" {}", format_revert_reason(output))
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
