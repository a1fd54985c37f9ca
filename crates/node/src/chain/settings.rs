//! Logs the replicated settings and their changes.

use super::{Chain, contracts};
use blockraft_primitives::{
    Allowlist, ClusterOptions, SettingsChange, SettingsContent, SourceChange,
};

impl Chain {
    /// Logs the content of a settings entry that has been applied.
    pub(super) fn log_settings_change(&self, content: &SettingsContent) {
        match content {
            SettingsContent::Change(change) => {
                if change.has_allowlists() {
                    self.log_allowlists();
                }
                // A change of an allowlist can have megabytes.
                let change = SettingsChange { senders: None, deployers: None, ..change.clone() };
                if change == SettingsChange::default() {
                    return;
                }
                let change = serde_json::to_string(&change).expect("settings are plain data");
                tracing::info!(change, "chain settings changed");
                if let Err(error) = contracts::warn_of_missing(&self.store) {
                    tracing::warn!(
                        %error,
                        "failed to check for missing system contracts; check with `blockraft settings show`"
                    );
                }
            }
            SettingsContent::Genesis(_) => self.report_settings(),
            SettingsContent::Source(SourceChange::Follow) => {
                tracing::info!(
                    "this cluster now imports its blocks from an upstream chain instead of building its own"
                );
            }
            SettingsContent::Source(SourceChange::Adopt { .. }) => {
                tracing::info!("adopted the settings of the followed chain");
            }
            SettingsContent::Source(SourceChange::TakeOver(last)) => {
                tracing::info!(
                    number = last.number, hash = %last.hash,
                    "took over the chain; this cluster now builds its blocks"
                );
            }
            SettingsContent::Source(SourceChange::Variant(first_block, variant)) => {
                tracing::info!(
                    first_block,
                    ?variant,
                    "switched to another client's variant of the consensus rules for followed blocks"
                );
            }
            SettingsContent::Source(SourceChange::Transitions(added)) => {
                tracing::info!(
                    count = added.len(),
                    "added new `config.transitions` entries from the genesis file"
                );
            }
            SettingsContent::Version(version) => tracing::info!(
                ?version,
                "all members support a newer protocol version: cluster version raised"
            ),
        }
    }

    fn log_allowlists(&self) {
        let lists = self.store.settings().effective_allowlists();
        let senders = describe(&lists.senders);
        let deployers = describe(&lists.deployers);
        tracing::info!(
            senders,
            deployers,
            "allowlists in effect for transaction senders and contract deployers"
        );
    }

    /// Logs the settings in force and any differences from this node's genesis file and flags.
    pub(crate) fn report_settings(&self) {
        let settings = self.store.settings();
        let next = self.store.head().number + 1;
        let effective = settings.at(next);
        let changed = settings.set_at(next);
        let from_genesis = self.store.genesis().agreed_options();
        tracing::info!(
            gas_limit = effective.gas_limit,
            block_time_ms = self.timing().block_time_ms,
            empty_block_time_ms = effective.empty_block_time_ms,
            min_priority_fee = effective.min_priority_fee,
            "chain settings in effect for the next block"
        );
        if !settings.effective_allowlists().is_open() {
            self.log_allowlists();
        }
        // A flag applies unless an operator has changed that setting.
        let mut flags = effective.clone();
        if let (Some(block_time_ms), Some(_)) = (self.local.block_time_ms, changed.block_time_ms) {
            flags.block_time_ms = block_time_ms;
        }
        if let (Some(fee_recipient), Some(_)) = (self.local.fee_recipient, changed.fee_recipient) {
            flags.fee_recipient = fee_recipient;
        }
        for (source, configured) in [("genesis file", from_genesis), ("command line", flags)] {
            let differences = differences(&effective, &configured);
            if !differences.is_empty() {
                tracing::warn!(
                    source,
                    differences,
                    "this node's settings differ from the chain's and are ignored; change the \
                     chain's settings with `blockraft settings set`"
                );
            }
        }
    }
}

/// Describes an allowlist by its size.
fn describe(list: &Option<Allowlist>) -> String {
    list.as_ref().map_or_else(|| "any".to_owned(), |list| format!("a list of {}", list.len()))
}

/// Describes the settings in which the chain differs from the node's configuration.
fn differences(chain: &ClusterOptions, given: &ClusterOptions) -> String {
    let pairs = chain.describe().into_iter().zip(given.describe()).filter(|(a, b)| a != b);
    let descriptions =
        pairs.map(|((name, chain), (_, given))| format!("{name} is {chain}, not {given}"));
    descriptions.collect::<Vec<_>>().join("; ")
}
