//! Arguments of the commands for interactive use: `top`, `completions` and `man`.

use clap::Args;
use clap_complete::Shell;
use std::path::PathBuf;

/// `blockraft top`
#[derive(Debug, Args)]
pub(crate) struct TopDashboardArgs {
    /// RPC address of any node. If it stops answering, another member is asked. If the default
    /// refuses, the cluster address at port 8544 is tried.
    #[arg(long, env = "BLOCKRAFT_RPC", default_value = "http://127.0.0.1:8545")]
    #[arg(short, visible_alias = "rpc-url")]
    pub(crate) rpc: String,
    /// PEM file with the authority of the node's HTTPS certificate. When absent, the system's
    /// authorities; on loopback, any.
    #[arg(long, env = "BLOCKRAFT_CACERT", value_name = "FILE")]
    pub(crate) cacert: Option<PathBuf>,
}

/// `blockraft completions`
#[derive(Debug, Args)]
pub(crate) struct ShellCompletionsArgs {
    /// The shell.
    #[arg(value_enum)]
    pub(crate) shell: Shell,
}

/// `blockraft man`
#[derive(Debug, Args)]
pub(crate) struct ManPageArgs {
    /// Folder for a page of every command; when absent, the main page is printed.
    pub(crate) folder: Option<PathBuf>,
}
