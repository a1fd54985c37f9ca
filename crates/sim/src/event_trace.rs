//! The trace of a run: a hash of all its lines, and optionally the lines themselves.

use blockraft_primitives::node_number_from_raft_id;

/// The node number that marks trace lines of the simulator itself. No machine has it.
pub(crate) const SIMULATOR_TRACE_ID: u64 = 9;
/// The number of most recent lines that are retained, unless the whole trace was requested.
const TRACE_TAIL_LINE_COUNT: usize = 40;

#[derive(Debug)]
pub(crate) struct SimulationTrace {
    pub(crate) hash: u64,
    pub(crate) lines: std::collections::VecDeque<String>,
    retains_all_lines: bool,
}

impl SimulationTrace {
    pub(crate) fn new(retains_all_lines: bool) -> Self {
        Self { hash: 0xcbf2_9ce4_8422_2325, lines: Default::default(), retains_all_lines }
    }

    pub(crate) fn add_line(&mut self, now: u64, node: u64, text: String) {
        let line = format!("{now:>6} n{} {text}", node_number_from_raft_id(node));
        for byte in line.bytes() {
            self.hash = (self.hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
        if !self.retains_all_lines && self.lines.len() == TRACE_TAIL_LINE_COUNT {
            self.lines.pop_front();
        }
        self.lines.push_back(line);
    }
}
