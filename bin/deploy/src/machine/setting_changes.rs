//! The old and the new value of each setting that an installation changes, without any secret.

use crate::{
    bucket_access::BUCKET_PROXY_PREFIX,
    bundle::{BACKUP_FILE, FIREWALL_FILE, FORWARDER_FILE, HAPROXY_FILE, NODE_FILE},
    cluster_folder::{flatten_options, option_key},
    https_certificate::CertificateChain,
    protocol::SettingChange,
    variables::parse_variables,
};
use blockraft_host::{rpc_client::redact_url, text_file::parse_toml};
use blockraft_options::{BucketUrl, Cli};
use clap::{Command, CommandFactory};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

const HIDDEN: &str = "(hidden)";
const UNSET: &str = "(not set)";
/// The bucket's variables whose values are shown as they are.
const PLAIN_BUCKET_VARIABLES: [&str; 5] =
    ["AWS_REGION", "AWS_DEFAULT_REGION", "AWS_S3_ADDRESSING_STYLE", "AWS_CA_BUNDLE", "NO_PROXY"];

static PROGRAM: LazyLock<Command> = LazyLock::new(Cli::command);

/// A setting's value, and the text that may be shown for it.
struct SettingValue {
    exact: String,
    shown: String,
}

/// Compares two texts of a machine's file. That of a missing file is empty.
pub(super) fn compare(file: &str, old: &str, new: &str) -> Vec<SettingChange> {
    let [old, new] = [old, new].map(|text| settings_in(file, text));
    let mut changes = Vec::new();
    for name in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
        let values = [old.get(name), new.get(name)];
        if values[0].map(|value| &value.exact) != values[1].map(|value| &value.exact) {
            let [old, new] = values.map(|value| value.map_or(UNSET, |it| &it.shown).to_owned());
            changes.push(SettingChange { name: name.clone(), old, new });
        }
    }
    changes
}

fn settings_in(file: &str, text: &str) -> BTreeMap<String, SettingValue> {
    let mut settings = BTreeMap::new();
    let mut add = |name: String, exact: &str, shown: Option<String>| {
        let shown = shown.unwrap_or_else(|| HIDDEN.to_owned());
        settings.insert(name, SettingValue { exact: exact.to_owned(), shown });
    };

    match file {
        NODE_FILE => {
            for (key, value) in flatten_options(&parse_toml(text).unwrap_or_default()) {
                // A URL that is refused may have a password.
                let is_public = is_public_option("node", &key)
                    && (key != "backup-url"
                        || value.as_str().is_some_and(|url| url.parse::<BucketUrl>().is_ok()));
                add(key, &value.to_string(), is_public.then(|| value.to_string()));
            }
        }
        FORWARDER_FILE => {
            for (name, value) in parse_variables(text) {
                let key = option_key(&name);
                let shown = is_public_option("forward", &key).then(|| value.clone());
                add(format!("the forwarder's {key}"), &value, shown);
            }
        }
        BACKUP_FILE => {
            for (name, value) in parse_variables(text) {
                let name = name.trim_start_matches(BUCKET_PROXY_PREFIX);
                add(format!("the bucket's {name}"), &value, show_bucket_variable(name, &value));
            }
        }
        FIREWALL_FILE => {
            for (group, sources) in admitted_sources(text) {
                let sources = Vec::from_iter(sources).join(" ");
                add(format!("the firewall's rule for {group}"), &sources, Some(sources.clone()));
            }
        }
        HAPROXY_FILE => {
            if let Some(words) = text.lines().find_map(|line| line.trim().strip_prefix("bind ")) {
                add("HAProxy's bind".to_owned(), words, Some(words.to_owned()));
            }
        }
        _ if file.ends_with(".pem") && !text.is_empty() => {
            add(file.to_owned(), text, CertificateChain::from_pem(text).summary());
        }
        _ => {}
    }
    settings
}

/// Returns whether a command has this option, and its help may show the value. The value of an
/// unknown option may be a secret under a misspelt name.
fn is_public_option(command: &str, key: &str) -> bool {
    let command = PROGRAM.find_subcommand(command).expect("the command exists");
    command.get_arguments().any(|option| {
        option.get_long().is_some_and(|long| long.replace('.', "-") == key)
            && !option.is_hide_env_values_set()
            && !option.is_hide_set()
    })
}

fn show_bucket_variable(name: &str, value: &str) -> Option<String> {
    if PLAIN_BUCKET_VARIABLES.contains(&name) {
        return Some(value.to_owned());
    }
    let is_url = name.starts_with("AWS_ENDPOINT") || name.ends_with("_PROXY");
    (is_url && value.contains("://")).then(|| redact_url(value))
}

/// Returns the sources that a generated firewall admits, by the comments of their rules.
fn admitted_sources(firewall: &str) -> BTreeMap<&str, BTreeSet<&str>> {
    let mut groups = BTreeMap::<_, BTreeSet<_>>::new();
    for (rule, group) in firewall.lines().filter_map(|line| line.split_once(" accept # ")) {
        groups.entry(group).or_default().extend(rule.split_whitespace().nth(2));
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(file: &str, old: &str, new: &str) -> Vec<String> {
        compare(file, old, new).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn changes_have_the_old_and_the_new_value() {
        let rule = |network| format!("    ip saddr {network} tcp dport {{ 1 }} accept # clients\n");
        for (file, old, new, expected) in [
            (NODE_FILE, "history = 5\nui = true", "history = 6\nui = true", "history: 5 -> 6"),
            (NODE_FILE, "", "rpc.txfeecap = 0.5", "rpc-txfeecap: (not set) -> 0.5"),
            (
                FORWARDER_FILE,
                "BLOCKRAFT_NO_BALANCE=true",
                "",
                "the forwarder's no-balance: true -> (not set)",
            ),
            (BACKUP_FILE, "AWS_REGION=a", "AWS_REGION=b", "the bucket's AWS_REGION: a -> b"),
            (
                FIREWALL_FILE,
                rule("10.0.0.0/8").as_str(),
                rule("0.0.0.0/0").as_str(),
                "the firewall's rule for clients: 10.0.0.0/8 -> 0.0.0.0/0",
            ),
        ] {
            assert_eq!(lines(file, old, new), [expected]);
        }
    }

    #[test]
    fn changed_secret_is_named_but_not_shown() {
        for (file, line) in [
            (NODE_FILE, "admin-key = 'hunter2'"),
            (NODE_FILE, "test-key = 'hunter2'"),
            (NODE_FILE, "admin-kye = 'hunter2'"),
            (NODE_FILE, "devnet-keys = ['hunter2']"),
            (NODE_FILE, "follow = 'https://provider/hunter2'"),
            (NODE_FILE, "follow-header = 'Authorization: hunter2'"),
            (NODE_FILE, "fork-url = 'https://provider/hunter2'"),
            (NODE_FILE, "rpc.forwarder = 'https://provider/hunter2'"),
            (NODE_FILE, "backup-url = 's3://id:hunter2@backups'"),
            (FORWARDER_FILE, "TOKEN=hunter2"),
            (BACKUP_FILE, "AWS_SECRET_ACCESS_KEY=hunter2"),
            (BACKUP_FILE, "AWS_ENDPOINT_URL=https://id:hunter2@s3.example.org"),
            (BACKUP_FILE, "BLOCKRAFT_BUCKET_HTTPS_PROXY=socks5://me:hunter2@proxy:1080"),
            (BACKUP_FILE, "BLOCKRAFT_BUCKET_HTTPS_PROXY=me:hunter2@proxy:3128"),
        ] {
            let shown = lines(file, line, &line.replace("hunter2", "hunter3"));
            assert_eq!(shown.len(), 1, "{line}");
            assert!(!shown[0].contains("hunter"), "{shown:?}");
        }
    }
}
