//! Finds the options of a member that have no effect.

use crate::{cluster_folder::variable_name, variables::Variables};
use blockraft_primitives::{AccessGroups, SettingsChange};
use toml::{Table, Value};

/// Options, and the option without which they do nothing.
const DEPENDENT_OPTIONS: [(&[&str], &str); 3] = [
    (&["backup-interval", "backup-keep"], "backup-url"),
    (&["follow-lag"], "follow"),
    (
        &["timeout", "retries", "fork-retry-backoff", "compute-units-per-second", "no-rate-limit"],
        "fork-url",
    ),
];
/// Options, and the option that takes precedence over them.
const SHADOWED_OPTIONS: [(&str, &str); 3] =
    [("host", "rpc-addr"), ("raft-insecure", "raft-tls-cert"), ("open-test-methods", "test-key")];
const DEVELOPMENT_OPTIONS: [&str; 4] = ["development", "faucet", "artifacts", "open-test-methods"];
const BLOCK_TIME_OPTIONS: [&str; 2] = ["block-time", "empty-block-time"];
/// The options over which a value of `blockraft settings` takes precedence.
pub(super) const SETTING_OPTIONS: [&str; 3] = ["block-time", "empty-block-time", "fee-recipient"];

/// The facts besides a member's options that decide whether those have an effect.
#[derive(Default)]
pub(super) struct OptionContext {
    /// The values of `blockraft settings set`.
    pub(super) settings: SettingsChange,
    /// The groups of `blockraft key public`.
    pub(super) public_groups: Option<AccessGroups>,
    /// Whether the member has a chain, and that has no test methods.
    pub(super) is_production_chain: bool,
    /// The variables of `/etc/default/blockraft`.
    pub(super) variables: Variables,
}

/// Returns a warning for each option that has no effect. `options` has plain keys.
pub(super) fn warnings(options: &Table, context: &OptionContext) -> Vec<String> {
    let given = options.iter().filter(|(_, value)| **value != Value::Boolean(false));
    given
        .filter_map(|(key, _)| {
            let reason = reason_for(key, options, context)?;
            Some(format!("the option `{key}` has no effect, because {reason}"))
        })
        .collect()
}

/// Returns whether the description chooses the public's groups, which otherwise are the wallets'.
pub(super) fn has_own_public_groups(options: &Table) -> bool {
    options.get("public-groups").is_some_and(|groups| *groups != Value::from(vec!["read", "send"]))
}

fn reason_for(key: &str, options: &Table, context: &OptionContext) -> Option<String> {
    let has_variable =
        |key: &str| context.variables.get(&variable_name(key)).is_some_and(|it| !it.is_empty());
    let is_given = |key: &str| options.contains_key(key) || has_variable(key);

    let is_set = match key {
        "block-time" => context.settings.block_time_ms.is_some(),
        "empty-block-time" => context.settings.empty_block_time_ms.is_some(),
        "fee-recipient" => context.settings.fee_recipient.is_some(),
        _ => false,
    };
    if is_set {
        return Some(format!(
            "the cluster's setting takes precedence: remove it, and use `settings set --{key}`"
        ));
    }
    if key == "public-groups"
        && let Some(groups) = context.public_groups.filter(|_| has_own_public_groups(options))
    {
        return Some(format!("`key public` allows {groups}: run `key public --reset`"));
    }
    if has_variable(key) {
        return Some(format!("/etc/default/blockraft sets {}", variable_name(key)));
    }

    if let Some((_, needed)) = DEPENDENT_OPTIONS.iter().find(|(keys, _)| keys.contains(&key))
        && !is_given(needed)
    {
        return Some(format!("`{needed}` is not set"));
    }
    if let Some((_, other)) = SHADOWED_OPTIONS.iter().find(|(shadowed, _)| *shadowed == key)
        && is_given(other)
    {
        return Some(format!("`{other}` takes precedence"));
    }
    if BLOCK_TIME_OPTIONS.contains(&key) && options.keys().any(|it| it.starts_with("authrpc-")) {
        return Some("the consensus client decides when blocks are made".to_owned());
    }
    (context.is_production_chain && DEVELOPMENT_OPTIONS.contains(&key))
        .then(|| "this is no development chain".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn option_gets_a_warning_only_if_it_has_no_effect() {
        let context = OptionContext {
            settings: SettingsChange { block_time_ms: Some(1000), ..SettingsChange::default() },
            public_groups: Some(AccessGroups::NONE),
            is_production_chain: true,
            variables: [("BLOCKRAFT_HISTORY".to_owned(), "5".to_owned())].into(),
        };
        for (options, cause) in [
            ("block-time = 5", Some("use `settings set --block-time`")),
            ("empty-block-time = 5", None),
            ("empty-block-time = 5\nauthrpc-port = 8551", Some("the consensus client")),
            ("public-groups = ['read', 'send']", None),
            ("public-groups = ['read']", Some("`key public --reset`")),
            ("history = 6", Some("sets BLOCKRAFT_HISTORY")),
            ("backup-keep = 6", Some("`backup-url` is not set")),
            ("backup-keep = 6\nbackup-url = 's3://a'", None),
            ("host = '::'\nrpc-addr = '0.0.0.0:8545'", Some("`rpc-addr` takes precedence")),
            ("faucet = true", Some("no development chain")),
            ("faucet = false", None),
        ] {
            let found = warnings(&options.parse().unwrap(), &context);
            assert_eq!(found.len(), usize::from(cause.is_some()), "{options}: {found:?}");
            assert!(found.concat().contains(cause.unwrap_or_default()), "{options}: {found:?}");
        }
    }
}
