//! Converts each trace format to one list of frames, in the order in which they begin.

use super::array_items;
use alloy_primitives::{Address, Bytes, U256};
use serde::Deserialize;
use serde_json::Value;

/// A JavaScript tracer that returns the frames of `callTracer` as a flat list with depths.
pub(super) const CALL_TRACER_SCRIPT: &str = r#"{
    frames: [], open: [],
    fault() {},
    enter(frame) {
        const entry = {
            depth: this.open.length + 1, type: frame.getType(), from: toHex(frame.getFrom()),
            to: toHex(frame.getTo()), value: String(frame.getValue() ?? 0),
            input: toHex(frame.getInput()), gas: frame.getGas(),
        };
        this.frames.push(entry);
        this.open.push(entry);
    },
    exit(result) {
        Object.assign(this.open.pop(), {
            gasUsed: result.getGasUsed(), output: toHex(result.getOutput()), error: result.getError(),
        });
    },
    result(ctx) {
        const top = {
            depth: 0, type: ctx.type, from: toHex(ctx.from), to: toHex(ctx.to), value: String(ctx.value),
            input: toHex(ctx.input), gas: ctx.gas, gasUsed: ctx.gasUsed, output: toHex(ctx.output),
            error: ctx.error,
        };
        return [top, ...this.frames];
    },
}"#;

/// A traced call, creation or self-destruct. A field is `None` if the trace format lacks it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CallFrame {
    pub(super) depth: usize,
    pub(super) kind: String,
    pub(super) from: Address,
    pub(super) to: Option<Address>,
    pub(super) value: U256,
    pub(super) input: Bytes,
    pub(super) output: Bytes,
    pub(super) gas: Option<U256>,
    pub(super) gas_used: Option<U256>,
    pub(super) outcome: FrameOutcome,
}

/// The way in which a frame has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FrameOutcome {
    Success,
    Revert,
    Failure,
}

impl CallFrame {
    /// Reads a frame that has the keys of `callTracer`.
    fn from_call_tracer_json(frame: &Value, depth: usize) -> Self {
        Self {
            depth,
            kind: frame["type"].as_str().unwrap().to_owned(),
            from: parse_optional(&frame["from"]).unwrap(),
            to: parse_optional(&frame["to"]),
            value: parse_optional(&frame["value"]).unwrap_or_default(),
            input: parse_optional(&frame["input"]).unwrap_or_default(),
            output: parse_optional(&frame["output"]).unwrap_or_default(),
            gas: parse_optional(&frame["gas"]),
            gas_used: parse_optional(&frame["gasUsed"]),
            outcome: FrameOutcome::from_error(&frame["error"]),
        }
    }

    pub(super) fn is_creation(&self) -> bool {
        self.kind.starts_with("CREATE")
    }

    /// Returns whether this is an inner call of an address that has a precompile in some hardfork.
    pub(super) fn calls_precompile(&self) -> bool {
        let address = U256::from_be_slice(self.to.unwrap_or_default().as_slice());
        let is_precompile = matches!(address.saturating_to::<u64>(), 1..=0x11 | 0x100);
        self.depth > 0 && self.kind.contains("CALL") && is_precompile
    }
}

impl FrameOutcome {
    fn from_error(error: &Value) -> Self {
        match error.as_str() {
            None => Self::Success,
            Some("execution reverted" | "Reverted") => Self::Revert,
            Some(_) => Self::Failure,
        }
    }
}

/// Deserialises a JSON value, or returns `None` if it is `null`.
pub(super) fn parse_optional<'a, T: Deserialize<'a>>(value: &'a Value) -> Option<T> {
    Option::deserialize(value).unwrap_or_else(|error| panic!("{value}: {error}"))
}

/// Returns the frames of a call tree in pre-order, with their depths.
pub(super) fn flatten_call_tree(frame: &Value, depth: usize) -> Vec<(&Value, usize)> {
    let inner =
        array_items(&frame["calls"]).iter().flat_map(|call| flatten_call_tree(call, depth + 1));
    [(frame, depth)].into_iter().chain(inner).collect()
}

/// Reads the result of `callTracer` or `erc7562Tracer`.
pub(super) fn parse_call_tree(top: &Value) -> Vec<CallFrame> {
    flatten_call_tree(top, 0)
        .into_iter()
        .map(|(frame, depth)| CallFrame::from_call_tracer_json(frame, depth))
        .collect()
}

/// Reads the result of [`CALL_TRACER_SCRIPT`] or `ots_traceTransaction`.
pub(super) fn parse_frame_list(frames: &Value) -> Vec<CallFrame> {
    array_items(frames)
        .iter()
        .map(|frame| {
            CallFrame::from_call_tracer_json(frame, parse_optional(&frame["depth"]).unwrap())
        })
        .collect()
}

/// Reads OpenEthereum's format, and checks the position and the number of children of each frame.
pub(super) fn parse_flat_traces(traces: &Value) -> Vec<CallFrame> {
    let address = |trace: &Value| parse_optional::<Vec<usize>>(&trace["traceAddress"]).unwrap();
    let addresses: Vec<_> = array_items(traces).iter().map(address).collect();
    assert!(addresses.is_sorted(), "{addresses:?}");
    let read = |(trace, address): (&Value, &Vec<usize>)| {
        let children = addresses.iter().filter_map(|other| other.strip_prefix(&address[..]));
        let children = children.filter(|rest| rest.len() == 1).map(|rest| rest[0]);
        assert!(children.eq(0..parse_optional(&trace["subtraces"]).unwrap()), "{trace}");
        parse_flat_frame(trace, address.len())
    };
    array_items(traces).iter().zip(&addresses).map(read).collect()
}

fn parse_flat_frame(trace: &Value, depth: usize) -> CallFrame {
    let action = &trace["action"];
    let result = &trace["result"];
    let either = |first: &'_ Value, second: &'_ Value| {
        if first.is_null() { second.clone() } else { first.clone() }
    };
    let kind = either(&action["callType"], &action["creationMethod"]);
    let is_self_destruct = trace["type"] == "suicide";
    let gas = |value| if is_self_destruct { Some(U256::ZERO) } else { parse_optional(value) };
    let to = either(&action["to"], &either(&action["refundAddress"], &result["address"]));
    CallFrame {
        depth,
        kind: kind.as_str().unwrap_or("selfdestruct").to_uppercase(),
        from: parse_optional(&either(&action["from"], &action["address"])).unwrap(),
        to: parse_optional(&to),
        value: parse_optional(&either(&action["value"], &action["balance"])).unwrap(),
        input: parse_optional(&either(&action["input"], &action["init"])).unwrap_or_default(),
        output: parse_optional(&either(&result["output"], &result["code"])).unwrap_or_default(),
        gas: gas(&action["gas"]),
        gas_used: gas(&result["gasUsed"]),
        outcome: FrameOutcome::from_error(&trace["error"]),
    }
}
