//! The logs of a simulated call, including its ether transfers.

use alloy_primitives::{Address, B256, Log, U256, address, b256};
use revm::{
    Inspector,
    context::JournalTr,
    context_interface::ContextTr,
    interpreter::{CallInputs, CallOutcome, CreateInputs, CreateOutcome},
};

/// The address that stands for ether in transfer logs (ERC-7528).
const ETHER: Address = address!("eeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeee");

/// The topic of the event `Transfer(address,address,uint256)`.
const TRANSFER: B256 = b256!("ddf252ad1be2c89b69c2b068fc378daa952ba7f163c4a11628f55a4df523b3ef");

/// The logs of a call. As in geth, reverted logs still consume their indexes, which leaves gaps in
/// `logIndex`.
#[derive(Debug, Default)]
pub(super) struct NumberedLogs {
    /// The logs that were not reverted, each with its index in the call.
    pub(super) kept: Vec<(usize, Log)>,
    /// Number of logs emitted, including reverted ones.
    pub(super) count: usize,
}

impl NumberedLogs {
    /// Numbers the logs of a receipt.
    pub(super) fn of_receipt(logs: &[Log]) -> Self {
        Self { kept: logs.iter().cloned().enumerate().collect(), count: logs.len() }
    }

    fn push(&mut self, log: Log) {
        self.kept.push((self.count, log));
        self.count += 1;
    }
}

/// An inspector that collects logs in order. A frame that fails discards its logs and those of its
/// subcalls.
#[derive(Debug, Default)]
pub(super) struct CallLogs {
    with_transfers: bool,
    logs: NumberedLogs,
    /// The number of retained logs at the start of each active frame.
    begins: Vec<usize>,
}

impl CallLogs {
    pub(super) fn new(with_transfers: bool) -> Self {
        Self { with_transfers, ..Self::default() }
    }

    pub(super) fn into_logs(self) -> NumberedLogs {
        self.logs
    }

    fn transfer(&mut self, from: Address, to: Address, value: U256) {
        if self.with_transfers && !value.is_zero() {
            let topics = vec![TRANSFER, from.into_word(), to.into_word()];
            let data = value.to_be_bytes_vec().into();
            self.logs.push(Log::new_unchecked(ETHER, topics, data));
        }
    }

    fn end(&mut self, succeeded: bool) {
        let frame_start = self.begins.pop().unwrap_or_default();
        if !succeeded {
            self.logs.kept.truncate(frame_start);
        }
    }
}

impl<CTX: ContextTr> Inspector<CTX> for CallLogs {
    fn log(&mut self, _: &mut CTX, log: Log) {
        self.logs.push(log);
    }

    fn call(&mut self, _: &mut CTX, inputs: &mut CallInputs) -> Option<CallOutcome> {
        self.begins.push(self.logs.kept.len());
        if let Some(value) = inputs.transfer_value() {
            self.transfer(inputs.transfer_from(), inputs.transfer_to(), value);
        }
        None
    }

    fn call_end(&mut self, _: &mut CTX, _: &CallInputs, outcome: &mut CallOutcome) {
        self.end(outcome.result.result.is_ok());
    }

    fn create(&mut self, context: &mut CTX, inputs: &mut CreateInputs) -> Option<CreateOutcome> {
        self.begins.push(self.logs.kept.len());
        // A failed state read aborts the call, and the logs are then unused.
        if let Ok(creator) = context.journal_mut().load_account(inputs.caller()) {
            let created = inputs.created_address(creator.data.info.nonce);
            self.transfer(inputs.caller(), created, inputs.value());
        }
        None
    }

    fn create_end(&mut self, _: &mut CTX, _: &CreateInputs, outcome: &mut CreateOutcome) {
        self.end(outcome.result.result.is_ok());
    }

    fn selfdestruct(&mut self, contract: Address, target: Address, value: U256) {
        self.transfer(contract, target, value);
    }
}
