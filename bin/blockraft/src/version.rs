//! The version information that this program reports.

/// The first eight digits of the commit that this program was built from; empty if the build did
/// not know it.
pub(crate) const GIT_COMMIT: &str = env!("BLOCKRAFT_COMMIT");

/// The version, with the commit if it is known: `0.2.0 (1a2b3c4d)`.
pub(crate) const VERSION: &str = env!("BLOCKRAFT_VERSION");

/// Returns the result of `web3_clientVersion`, such as `blockraft/v0.2.0-1a2b3c4d`, prefixed with
/// `name/` if a name is given.
pub(crate) fn client_version(name: Option<&str>) -> String {
    let prefix = name.map_or_else(String::new, |name| format!("{name}/"));
    let version = format!("{prefix}blockraft/v{}", env!("CARGO_PKG_VERSION"));
    if GIT_COMMIT.is_empty() { version } else { format!("{version}-{GIT_COMMIT}") }
}
