//! Formats the calls of a transaction as a tree.

use super::{ContractNameQuery, ContractNames};
use crate::entry::value_format::sanitize_for_terminal;
use alloy_rpc_types_trace::geth::{CallFrame, CallLogFrame};
use serde::Deserialize;

/// The maximum number of lines of a call tree.
const TREE_LINE_COUNT_MAX: usize = 400;

/// The result of `callTracer` with logs.
#[derive(Clone, Debug, Deserialize)]
#[serde(transparent)]
pub struct CallTrace(pub CallFrame);

/// A line below a call.
enum TreeItem<'a> {
    Call(&'a CallFrame),
    Text(String),
}

impl CallTrace {
    /// Returns the query for the names that the trace needs.
    pub fn name_query(&self) -> ContractNameQuery {
        let mut query = ContractNameQuery::default();
        let mut frames = vec![&self.0];
        while let Some(frame) = frames.pop() {
            query.add(frame.to, &frame.input);
            if let Some(output) = frame.output.as_ref().filter(|_| frame.error.is_some()) {
                query.add(None, output);
            }
            for topic in frame.logs.iter().filter_map(|log| log.topics.as_ref()?.first()) {
                query.add(None, topic.as_slice());
            }
            frames.extend(frame.calls.iter().rev());
        }
        query
    }

    /// Returns why the transaction failed, or `None` if it succeeded.
    pub fn format_failure(&self, names: &ContractNames) -> Option<String> {
        format_failure(&self.0, names)
    }

    /// Returns a line for each call, event and result; none for a plain transfer.
    pub fn format_tree(&self, names: &ContractNames) -> Vec<String> {
        let root = &self.0;
        let mut lines = Vec::new();
        if root.input.is_empty() && items_below(root, names).is_empty() {
            return lines;
        }

        lines.push(format_call(root, names));
        push_items(&mut lines, root, "", names);
        if lines.len() > TREE_LINE_COUNT_MAX {
            lines.truncate(TREE_LINE_COUNT_MAX);
            lines.push("… debug_traceTransaction has the remaining calls".to_owned());
        }
        lines
    }
}

fn push_items(lines: &mut Vec<String>, frame: &CallFrame, indent: &str, names: &ContractNames) {
    let items = items_below(frame, names);
    for (index, item) in items.iter().enumerate() {
        if lines.len() > TREE_LINE_COUNT_MAX {
            return;
        }
        let (branch, inner) =
            if index + 1 == items.len() { ("└─", "   ") } else { ("├─", "│  ") };
        match item {
            TreeItem::Text(text) => lines.push(format!("{indent}{branch} {text}")),
            TreeItem::Call(call) => {
                lines.push(format!("{indent}{branch} {}", format_call(call, names)));
                push_items(lines, call, &format!("{indent}{inner}"), names);
            }
        }
    }
}

/// Returns a call's inner calls and events in the order of execution, and then its result.
fn items_below<'a>(frame: &'a CallFrame, names: &ContractNames) -> Vec<TreeItem<'a>> {
    // In a delegate call, `to` is the contract whose code emits the event.
    let address = frame.to.unwrap_or_default();
    let event = |log: &CallLogFrame| {
        let topics = log.topics.as_deref().unwrap_or_default();
        let data = log.data.clone().unwrap_or_default();
        TreeItem::Text(format!("emit {}", names.format_event(address, topics, &data)))
    };

    let mut logs = frame.logs.iter().take(TREE_LINE_COUNT_MAX).peekable();
    let mut items = Vec::new();
    for (position, call) in (0..).zip(&frame.calls) {
        while let Some(log) = logs.next_if(|log| log.position.is_some_and(|it| it <= position)) {
            items.push(event(log));
        }
        items.push(TreeItem::Call(call));
    }
    items.extend(logs.map(event));

    let output = frame.output.as_ref().filter(|output| !output.is_empty() && !is_creation(frame));
    let result = format_failure(frame, names)
        .or_else(|| Some(names.format_result(address, &frame.input, output?)));
    items.extend(result.map(|result| TreeItem::Text(format!("← {result}"))));
    items
}

/// Formats a call as `[gas] Name(0x…).function(a: 1) [delegatecall]`.
fn format_call(frame: &CallFrame, names: &ContractNames) -> String {
    let call = match frame.to {
        Some(address) if is_creation(frame) => format!("new {}", names.format_contract(address)),
        Some(address) => names.format_call(address, &frame.input),
        None => "new contract".to_owned(),
    };
    let mut line = format!("[{}] {call}", frame.gas_used);
    // A delegate call reports the value of its parent.
    if let Some(value) = frame.value.filter(|it| !it.is_zero() && frame.typ != "DELEGATECALL") {
        line += &format!(" with {value} wei");
    }
    if frame.typ != "CALL" && !is_creation(frame) {
        line += &format!(" [{}]", sanitize_for_terminal(&frame.typ.to_lowercase()));
    }
    line
}

fn format_failure(frame: &CallFrame, names: &ContractNames) -> Option<String> {
    let error = frame.error.as_ref()?;
    Some(match frame.output.as_ref().filter(|output| !output.is_empty()) {
        Some(output) => names.format_revert(frame.to, output),
        None => sanitize_for_terminal(error),
    })
}

fn is_creation(frame: &CallFrame) -> bool {
    frame.typ.starts_with("CREATE")
}
