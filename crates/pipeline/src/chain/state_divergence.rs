//! Reports that this node's state has diverged from the committed chain. The node saves the
//! evidence and exits, so that it does not serve, lead or work for others until its state is
//! repaired.

use crate::error::ChainError;
use alloy_primitives::hex;
use blockraft_storage::Store;
use tokio::sync::watch;

/// Records and publishes the first error that shows this node's state to be wrong.
#[derive(Debug)]
pub struct StateDivergenceReporter {
    store: Store,
    first_error: watch::Sender<Option<String>>,
}

/// The log entry that a node was applying when it found its state wrong.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FailedLogEntry<'a> {
    pub(crate) index: u64,
    pub(crate) bytes: &'a [u8],
}

impl StateDivergenceReporter {
    pub(crate) fn new(store: Store) -> Self {
        Self { store, first_error: watch::Sender::new(None) }
    }

    /// Returns a receiver that gets the error's message once a wrong state is detected.
    pub fn subscribe(&self) -> watch::Receiver<Option<String>> {
        self.first_error.subscribe()
    }

    /// Reports the first error that indicates a wrong state on this node; ignores all others.
    pub(crate) fn report_if_wrong_state(
        &self,
        error: &ChainError,
        entry: Option<FailedLogEntry<'_>>,
    ) {
        if !error.is_state_divergence() || self.first_error.borrow().is_some() {
            return;
        }
        let head = self.store.head();
        let mut text = format!(
            "{error}\nhead {} {}\nstate root {}\n",
            head.number,
            head.hash(),
            head.state_root
        );
        let mut name = format!("block-{}.txt", head.number);
        if let Some(FailedLogEntry { index, bytes }) = entry {
            text.push_str(&format!("log entry {index} {}\n", hex::encode_prefixed(bytes)));
            name = format!("entry-{index}.txt");
        }
        let saved = self.store.write_evidence_file(&name, &text);
        let location = saved.map(|path| path.map_or_else(String::new, |p| p.display().to_string()));
        let evidence = location.unwrap_or_else(|error| format!("not saved: {error}"));
        tracing::error!(
            %error, head = head.number, evidence,
            "THIS NODE'S STATE IS WRONG: it does not match the committed chain, so the node stops serving; keep the \
             evidence file, and check this machine's disk and memory"
        );
        metrics::gauge!("blockraft_state_damaged").set(1.0);
        self.first_error.send_replace(Some(error.to_string()));
    }
}
