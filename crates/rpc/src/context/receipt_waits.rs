//! Lets a synchronous send notify its batch when its transaction is admitted and the wait for the
//! receipt begins.

use alloy_primitives::Bytes;
use tokio::sync::mpsc;

tokio::task_local! {
    static LISTENER: ReceiptWaitListener;
}

/// The notification that a call of a batch waits for a receipt.
#[derive(Debug)]
pub(crate) struct ReceiptWait {
    /// The call's position in its batch.
    pub(crate) index: usize,
    pub(crate) raw_transaction: Bytes,
}

/// The destination of one call's [`ReceiptWait`].
#[derive(Debug)]
pub(crate) struct ReceiptWaitListener {
    /// The call's position in its batch.
    pub(crate) index: usize,
    /// The batch holds the receiver, with room for one notification from each call.
    pub(crate) sender: mpsc::Sender<ReceiptWait>,
}

impl ReceiptWaitListener {
    /// Runs a call, and passes its notification on.
    pub(crate) fn scope<F: Future>(self, call: F) -> impl Future<Output = F::Output> {
        LISTENER.scope(self, call)
    }
}

/// Reports that the running call now waits for the receipt of this transaction. It has no effect
/// outside a batch.
pub(crate) fn report_receipt_wait(raw_transaction: Bytes) {
    let _ = LISTENER.try_with(|listener| {
        listener.sender.try_send(ReceiptWait { index: listener.index, raw_transaction })
    });
}
