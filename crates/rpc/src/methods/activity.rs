//! The terminal output of a development node: a line for each transaction and block, with
//! contracts' calls of `console.log` and why a transaction reverted.

use crate::{
    context::{api::Api, workers::CancelToken},
    error::RpcResult,
    methods::{
        console::{ConsoleLogs, function_text, revert_reason},
        eth::evm::halt_text,
        trace::watch_block,
    },
};
use alloy_consensus::Transaction as _;
use alloy_primitives::Selector;
use blockraft_api::{ActivityKind, ActivityLine, HeadChange, Role};
use blockraft_primitives::SealedBlock;
use revm::context::result::ExecutionResult;
use std::sync::Arc;
use tokio::sync::broadcast::error::RecvError;

/// The maximum number of transactions in a block for which each gets its own line.
const TRANSACTION_LINES_MAX: usize = 100;

impl Api {
    /// Prints every block from now on, until the node stops. In a cluster only the leader prints,
    /// so a block appears once, and a member that catches up repeats none.
    pub(crate) async fn tell_activity(self: Arc<Self>) {
        let mut heads = self.heads.subscribe();
        loop {
            let block = match heads.recv().await {
                Ok(HeadChange::Added(block)) => block,
                Ok(HeadChange::Removed(_) | HeadChange::Jumped { .. })
                | Err(RecvError::Lagged(_)) => {
                    continue;
                }
                Err(RecvError::Closed) => return,
            };
            if self.is_follower() {
                continue;
            }
            let reader = self.clone();
            let outcome = self.workers.call(move |cancel| describe(&reader, &block, cancel)).await;
            match outcome {
                Ok(lines) => self.print_lines(lines),
                Err(error) => tracing::debug!(?error, "failed to print the summary of a block"),
            }
        }
    }

    fn is_follower(&self) -> bool {
        let cluster = self.cluster.borrow();
        cluster.members.len() > 1 && cluster.role != Role::Leader
    }
}

/// Returns the activity log lines of a block and its transactions.
fn describe(
    api: &Api,
    block: &Arc<SealedBlock>,
    cancel: &CancelToken,
) -> RpcResult<Vec<ActivityLine>> {
    let count = block.transactions.len();
    let mut lines = Vec::new();
    let is_call = |index: usize| {
        let tx = &block.transactions[index];
        tx.is_create() || !tx.input().is_empty() || block.gas_used_by(index) > 21_000
    };
    if count > TRANSACTION_LINES_MAX {
        lines.push(ActivityKind::Summary.line(format!("{count} transactions")));
    } else if (0..count).any(is_call) {
        let mut index = 0;
        watch_block(api, block, cancel, ConsoleLogs::default, |console, result| {
            lines.extend(
                console.into_lines().into_iter().map(|text| ActivityKind::Console.line(text)),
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
    lines.push(ActivityKind::Summary.line(summary));
    Ok(lines)
}

/// Formats a transaction as `transfer(address,uint256) 0x… gas 51234`, followed by its failure, if
/// any.
fn transaction_line(
    block: &SealedBlock,
    index: usize,
    result: Option<&ExecutionResult>,
) -> ActivityLine {
    let tx = &block.transactions[index];
    let method = match (tx.is_create(), tx.input().first_chunk::<4>()) {
        (true, _) => format!("creation of {}", tx.signer().create(tx.nonce())),
        (false, None) => "transfer".to_owned(),
        (false, Some(selector)) => function_text(Selector::from(*selector)),
    };
    let failure = match result {
        Some(ExecutionResult::Revert { output, .. }) => format!(" {}", revert_reason(output)),
        Some(ExecutionResult::Halt { reason, .. }) => format!(" failed: {}", halt_text(reason)),
        Some(ExecutionResult::Success { .. }) | None => String::new(),
    };
    let kind =
        if failure.is_empty() { ActivityKind::Summary } else { ActivityKind::FailedTransaction };
    kind.line(format!("{method} {} gas {}{failure}", tx.tx_hash(), block.gas_used_by(index)))
}
