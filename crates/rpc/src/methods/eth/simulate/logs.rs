//! The logs of a simulated call, including its ether transfers.

use alloy_primitives::{Address, B256, Log, U256, address, b256};
use revm::{
    Inspector,
    context::JournalTr,
    context_interface::ContextTr,
    interpreter::{CallInputs, CallOutcome, CreateInputs, CreateOutcome},
};

/// The address that stands for ether in transfer logs (ERC-7528).
const ETHER_TOKEN_ADDRESS: Address = address!("eeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeee");

/// The topic of the event `Transfer(address,address,uint256)`.
const TRANSFER_EVENT_TOPIC: B256 =
    b256!("ddf252ad1be2c89b69c2b068fc378daa952ba7f163c4a11628f55a4df523b3ef");

/// The logs of a call. As in geth, reverted logs still consume their indexes, which leaves gaps in
/// `logIndex`.
#[derive(Debug, Default)]
pub(super) struct IndexedCallLogs {
    /// The logs that were not reverted, each with its index in the call.
    pub(super) retained: Vec<(usize, Log)>,
    /// Number of logs emitted, including reverted ones.
    pub(super) emitted_count: usize,
}

impl IndexedCallLogs {
    /// Assigns consecutive indexes to the logs of a receipt.
    pub(super) fn from_receipt_logs(logs: &[Log]) -> Self {
        Self { retained: logs.iter().cloned().enumerate().collect(), emitted_count: logs.len() }
    }

    fn push(&mut self, log: Log) {
        self.retained.push((self.emitted_count, log));
        self.emitted_count += 1;
    }
}

/// An inspector that collects logs in order. A frame that fails discards its logs and those of its
/// subcalls.
#[derive(Debug, Default)]
pub(super) struct CallLogInspector {
    traces_transfers: bool,
    logs: IndexedCallLogs,
    /// The number of retained logs at the start of each active frame.
    frame_starts: Vec<usize>,
}

impl CallLogInspector {
    pub(super) fn new(traces_transfers: bool) -> Self {
        Self { traces_transfers, ..Self::default() }
    }

    pub(super) fn into_logs(self) -> IndexedCallLogs {
        self.logs
    }

    fn record_value_transfer(&mut self, from: Address, to: Address, value: U256) {
        if self.traces_transfers && !value.is_zero() {
            let topics = vec![TRANSFER_EVENT_TOPIC, from.into_word(), to.into_word()];
            let data = value.to_be_bytes_vec().into();
            self.logs.push(Log::new_unchecked(ETHER_TOKEN_ADDRESS, topics, data));
        }
    }

    fn exit_frame(&mut self, succeeded: bool) {
        let frame_start = self.frame_starts.pop().unwrap_or_default();
        if !succeeded {
            self.logs.retained.truncate(frame_start);
        }
    }
}

impl<CTX: ContextTr> Inspector<CTX> for CallLogInspector {
    fn log(&mut self, _: &mut CTX, log: Log) {
        self.logs.push(log);
    }

    fn call(&mut self, _: &mut CTX, inputs: &mut CallInputs) -> Option<CallOutcome> {
        self.frame_starts.push(self.logs.retained.len());
        if let Some(value) = inputs.transfer_value() {
            self.record_value_transfer(inputs.transfer_from(), inputs.transfer_to(), value);
        }
        None
    }

    fn call_end(&mut self, _: &mut CTX, _: &CallInputs, outcome: &mut CallOutcome) {
        self.exit_frame(outcome.result.result.is_ok());
    }

    fn create(&mut self, context: &mut CTX, inputs: &mut CreateInputs) -> Option<CreateOutcome> {
        self.frame_starts.push(self.logs.retained.len());
        // A failed state read aborts the call, and the logs are then unused.
        if let Ok(creator) = context.journal_mut().load_account(inputs.caller()) {
            let created = inputs.created_address(creator.data.info.nonce);
            self.record_value_transfer(inputs.caller(), created, inputs.value());
        }
        None
    }

    fn create_end(&mut self, _: &mut CTX, _: &CreateInputs, outcome: &mut CreateOutcome) {
        self.exit_frame(outcome.result.result.is_ok());
    }

    fn selfdestruct(&mut self, contract: Address, target: Address, value: U256) {
        self.record_value_transfer(contract, target, value);
    }
}
