//! Applies the replicated settings to the state machine and reports the settings in force.

use super::{Chain, Outcome, contracts};
use blockraft_primitives::{AppliedPosition, ClusterOptions, SettingsContent, SettingsEntry};
use blockraft_storage::AppliedStep;
use std::sync::Arc;

impl Chain {
    /// Returns the time of the last fork that has activated by the wall clock since `since_ms`. On a development chain, the chain's
    /// own clock must also have reached it, and blocks must be produced automatically.
    pub(crate) fn fork_begun(&self, since_ms: u64, now_ms: u64) -> Option<u64> {
        let chain_time = self.store.development().controls.timestamp(now_ms, &self.store.head(), 0);
        let begun = since_ms / 1000..=chain_time.min(now_ms / 1000);
        let times = self.store.settings().forks().into_iter();
        let times = times.filter(|(key, at)| key.ends_with("Time") && begun.contains(at));
        times.map(|(_, at)| at).max().filter(|_| !self.pace().on_demand)
    }

    pub(super) fn apply_settings(
        &self,
        applied: AppliedPosition,
        index: u64,
        entry: &SettingsEntry,
    ) -> Outcome {
        // Block building takes the same lock, so a block sees the pool and settings of the same log index.
        let pool = self.pool.write();
        let settings = match self.store.settings().apply(entry, index, &self.store.head()) {
            Ok(settings) => settings,
            Err(reason) => {
                tracing::warn!(%reason, "settings entry ignored");
                self.apply_blank(applied);
                return Outcome::Block { accepted: false };
            }
        };
        let settings = Some(Arc::new(settings.record().clone()));
        self.store.apply(AppliedStep { settings, ..AppliedStep::blank(applied) });
        drop(pool);
        match &entry.content {
            SettingsContent::Change(change) => {
                let change = serde_json::to_string(change).expect("settings are plain data");
                tracing::info!(change, "settings changed");
                if let Err(error) = contracts::warn_of_missing(&self.store) {
                    tracing::warn!(%error, "the contracts that blocks call could not be looked for");
                }
            }
            SettingsContent::Genesis(_) => self.report_settings(),
            SettingsContent::Version(version) => tracing::info!(?version, "cluster version raised"),
        }
        Outcome::Block { accepted: true }
    }

    /// Logs the settings in force and any differences from this node's genesis file and flags.
    pub(crate) fn report_settings(&self) {
        let (settings, next) = (self.store.settings(), self.store.head().number + 1);
        let (holds, set) = (settings.at(next), settings.set_at(next));
        let own = self.store.genesis().agreed_options();
        tracing::info!(
            gas_limit = holds.gas_limit,
            block_time_ms = self.pace().block_time_ms,
            empty_block_time_ms = holds.empty_block_time_ms,
            min_priority_fee = holds.min_priority_fee,
            "settings"
        );
        // A flag applies unless an operator has changed that setting.
        let mut flags = holds.clone();
        if let (Some(block_time_ms), Some(_)) = (self.options.block_time_ms, set.block_time_ms) {
            flags.block_time_ms = block_time_ms;
        }
        if let (Some(fee_recipient), Some(_)) = (self.options.fee_recipient, set.fee_recipient) {
            flags.fee_recipient = fee_recipient;
        }
        for (source, said) in [("genesis file", own), ("command line", flags)] {
            let differences = differences(&holds, &said);
            if !differences.is_empty() {
                tracing::warn!(
                    source,
                    differences,
                    "this node's settings differ from the chain's, which apply"
                );
            }
        }
    }
}

/// Describes the settings in which the chain differs from the node's configuration.
fn differences(chain: &ClusterOptions, given: &ClusterOptions) -> String {
    let values = |options: &ClusterOptions| {
        [
            ("gasLimit", options.gas_limit.unwrap_or_default().to_string()),
            ("blockTimeMs", options.block_time_ms.to_string()),
            ("emptyBlockTimeMs", options.empty_block_time_ms.to_string()),
            ("minPriorityFee", options.min_priority_fee.to_string()),
            ("feeRecipient", options.fee_recipient.to_string()),
            (
                "codeSizeLimit",
                options
                    .code_size_limit
                    .map_or_else(|| "the fork's".to_owned(), |limit| limit.to_string()),
            ),
            ("gasless", options.gasless.to_string()),
        ]
    };
    let pairs = values(chain).into_iter().zip(values(given)).filter(|(a, b)| a != b);
    let told = pairs.map(|((name, chain), (_, given))| format!("{name} is {chain}, not {given}"));
    told.collect::<Vec<_>>().join("; ")
}
