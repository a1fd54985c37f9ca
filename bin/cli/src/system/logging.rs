//! Sets up the log on standard error.

use super::startup_notes::LabellingStderr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tracing_subscriber::{EnvFilter, filter::filter_fn, prelude::*};

/// The default of `RUST_LOG`. openraft logs every unanswered heartbeat, and errors for work that a
/// shutdown cancels. Our own crates already log the leader, unreachable members and the reason why
/// Raft stopped. jsonrpsee-core would log an error for each response that exceeds its limit, which
/// any client can cause.
const DEFAULT_LOG_FILTER: &str = "info,openraft=off,jsonrpsee=warn,jsonrpsee-core=off,hyper=warn";

/// Targets in `RUST_LOG` that also select the lines of another crate, because earlier releases
/// logged those lines under them.
const LOG_TARGET_ALIASES: [(&str, &str); 11] = [
    ("blockraft_fork", "blockraft_upstream"),
    ("blockraft_node", "blockraft_pipeline"),
    ("blockraft_node", "blockraft_cluster"),
    ("blockraft_node", "blockraft_external_blocks"),
    ("blockraft_node", "blockraft_launch"),
    ("blockraft_rpc", "blockraft_forwarder"),
    ("blockraft_rpc::methods", "blockraft_rpc_dev"),
    ("blockraft_rpc::methods::development", "blockraft_rpc_dev"),
    ("blockraft_rpc::transport", "blockraft_rpc_transport"),
    ("blockraft_rpc::transport", "blockraft_forwarder"),
    ("blockraft_rpc::transport::forwarder", "blockraft_forwarder"),
];

static WRITES_JSON: AtomicBool = AtomicBool::new(false);

/// Applies `--log-json` to the log that is started afterwards.
pub(crate) fn set_json_format(log_json: Option<bool>) {
    WRITES_JSON.store(log_json.unwrap_or(false), Relaxed);
}

/// Returns whether `--log-json` or its variable has selected JSON.
pub(crate) fn is_json_format() -> bool {
    WRITES_JSON.load(Relaxed)
}

/// Starts logging to standard error, filtered by `RUST_LOG`.
pub(crate) fn start_logging() {
    init_tracing_subscriber(DEFAULT_LOG_FILTER);
}

/// Logs only warnings and errors, for a node that prints its transactions to the terminal.
pub(crate) fn start_quiet_logging() {
    init_tracing_subscriber("warn,openraft=off,jsonrpsee-core=off");
}

/// Logs only the lines of a devnet's forwarder. Its members have log files of their own.
pub(crate) fn start_forwarder_logging() {
    init_tracing_subscriber("off,blockraft_rpc=info,blockraft_forwarder=info");
}

/// Logs only the progress of a migration and of reading a genesis, for commands that run no node.
pub(crate) fn start_progress_logging() {
    init_tracing_subscriber("off,blockraft_storage::migrate=info,blockraft_storage::genesis=info");
}

fn init_tracing_subscriber(default: &str) {
    let configured = std::env::var(EnvFilter::DEFAULT_ENV).ok();
    let filter = configured
        .and_then(|directives| EnvFilter::try_new(expand_log_target_aliases(&directives)).ok())
        .unwrap_or_else(|| EnvFilter::new(default));
    let lines = tracing_subscriber::fmt().with_env_filter(filter).with_writer(|| LabellingStderr);
    // A second call (a test, say) keeps the first subscriber.
    let _ = if is_json_format() {
        lines.json().finish().with(filter_fn(is_safe_to_log)).try_init()
    } else {
        lines.with_ansi(false).finish().with(filter_fn(is_safe_to_log)).try_init()
    };
}

/// Extends `RUST_LOG` directives: each one whose target is in [`LOG_TARGET_ALIASES`] is repeated
/// for the aliased target. The added directives come first, so that an explicit one for the same
/// target overrides them.
fn expand_log_target_aliases(directives: &str) -> String {
    let aliased = directives.split(',').flat_map(|directive| {
        LOG_TARGET_ALIASES.iter().filter_map(move |(alias, target)| {
            let rest = directive.trim().strip_prefix(alias)?;
            Some(format!("{target}{rest},"))
        })
    });
    aliased.collect::<String>() + directives
}

/// Returns whether a log line is safe at any `RUST_LOG`. Below `info`, the HTTP and RPC libraries
/// log whole URLs, headers and requests, which hold keys.
fn is_safe_to_log(line: &tracing::Metadata<'_>) -> bool {
    const LIBRARIES: [&str; 6] = ["h2", "hyper", "jsonrpsee", "reqwest", "rustls", "soketto"];
    *line.level() <= tracing::Level::INFO
        || !LIBRARIES.iter().any(|library| line.target().starts_with(library))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn former_targets_select_their_former_lines() {
        for (directives, expanded) in [
            ("", ""),
            ("info,openraft=off", "info,openraft=off"),
            ("blockraft_fork", "blockraft_upstream,blockraft_fork"),
            ("blockraft_rpc=info", "blockraft_forwarder=info,blockraft_rpc=info"),
            (
                "blockraft_node=info",
                "blockraft_pipeline=info,blockraft_cluster=info,blockraft_external_blocks=info,\
                 blockraft_launch=info,blockraft_node=info",
            ),
            ("warn,blockraft_fork=debug", "blockraft_upstream=debug,warn,blockraft_fork=debug"),
        ] {
            assert_eq!(expand_log_target_aliases(directives), expanded);
        }
    }
}
