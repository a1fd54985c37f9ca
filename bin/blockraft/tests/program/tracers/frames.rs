//! Converts each trace format to one list of frames, in the order in which they begin.

use super::list;
use alloy_primitives::{Address, Bytes, U256};
use serde::Deserialize;
use serde_json::Value;

/// A JavaScript tracer that returns the frames of `callTracer` as a flat list with depths.
pub(super) const SCRIPT: &str = r#"{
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
pub(super) struct Frame {
    pub(super) depth: usize,
    pub(super) kind: String,
    pub(super) from: Address,
    pub(super) to: Option<Address>,
    pub(super) value: U256,
    pub(super) input: Bytes,
    pub(super) output: Bytes,
    pub(super) gas: Option<U256>,
    pub(super) gas_used: Option<U256>,
    pub(super) outcome: Outcome,
}

/// The way in which a frame has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Success,
    Revert,
    Failure,
}

impl Frame {
    /// Reads a frame that has the keys of `callTracer`.
    fn new(frame: &Value, depth: usize) -> Self {
        Self {
            depth,
            kind: frame["type"].as_str().unwrap().to_owned(),
            from: parse(&frame["from"]).unwrap(),
            to: parse(&frame["to"]),
            value: parse(&frame["value"]).unwrap_or_default(),
            input: parse(&frame["input"]).unwrap_or_default(),
            output: parse(&frame["output"]).unwrap_or_default(),
            gas: parse(&frame["gas"]),
            gas_used: parse(&frame["gasUsed"]),
            outcome: Outcome::of(&frame["error"]),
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

impl Outcome {
    fn of(error: &Value) -> Self {
        match error.as_str() {
            None => Self::Success,
            Some("execution reverted" | "Reverted") => Self::Revert,
            Some(_) => Self::Failure,
        }
    }
}

/// Deserialises a JSON value, or returns `None` if it is `null`.
pub(super) fn parse<'a, T: Deserialize<'a>>(value: &'a Value) -> Option<T> {
    Option::deserialize(value).unwrap_or_else(|error| panic!("{value}: {error}"))
}

/// Returns the frames of a call tree in pre-order, with their depths.
pub(super) fn nodes(frame: &Value, depth: usize) -> Vec<(&Value, usize)> {
    let inner = list(&frame["calls"]).iter().flat_map(|call| nodes(call, depth + 1));
    [(frame, depth)].into_iter().chain(inner).collect()
}

/// Reads the result of `callTracer` or `erc7562Tracer`.
pub(super) fn of_tree(top: &Value) -> Vec<Frame> {
    nodes(top, 0).into_iter().map(|(frame, depth)| Frame::new(frame, depth)).collect()
}

/// Reads the result of [`SCRIPT`] or `ots_traceTransaction`.
pub(super) fn of_list(frames: &Value) -> Vec<Frame> {
    list(frames).iter().map(|frame| Frame::new(frame, parse(&frame["depth"]).unwrap())).collect()
}

/// Reads OpenEthereum's format, and checks the position and the number of children of each frame.
pub(super) fn of_flat(traces: &Value) -> Vec<Frame> {
    let address = |trace: &Value| parse::<Vec<usize>>(&trace["traceAddress"]).unwrap();
    let addresses: Vec<_> = list(traces).iter().map(address).collect();
    assert!(addresses.is_sorted(), "{addresses:?}");
    let read = |(trace, address): (&Value, &Vec<usize>)| {
        let children = addresses.iter().filter_map(|other| other.strip_prefix(&address[..]));
        let children = children.filter(|rest| rest.len() == 1).map(|rest| rest[0]);
        assert!(children.eq(0..parse(&trace["subtraces"]).unwrap()), "{trace}");
        flat_frame(trace, address.len())
    };
    list(traces).iter().zip(&addresses).map(read).collect()
}

fn flat_frame(trace: &Value, depth: usize) -> Frame {
    let action = &trace["action"];
    let result = &trace["result"];
    let either = |first: &'_ Value, second: &'_ Value| {
        if first.is_null() { second.clone() } else { first.clone() }
    };
    let kind = either(&action["callType"], &action["creationMethod"]);
    let is_self_destruct = trace["type"] == "suicide";
    let gas = |value| if is_self_destruct { Some(U256::ZERO) } else { parse(value) };
    let to = either(&action["to"], &either(&action["refundAddress"], &result["address"]));
    Frame {
        depth,
        kind: kind.as_str().unwrap_or("selfdestruct").to_uppercase(),
        from: parse(&either(&action["from"], &action["address"])).unwrap(),
        to: parse(&to),
        value: parse(&either(&action["value"], &action["balance"])).unwrap(),
        input: parse(&either(&action["input"], &action["init"])).unwrap_or_default(),
        output: parse(&either(&result["output"], &result["code"])).unwrap_or_default(),
        gas: gas(&action["gas"]),
        gas_used: gas(&result["gasUsed"]),
        outcome: Outcome::of(&trace["error"]),
    }
}
