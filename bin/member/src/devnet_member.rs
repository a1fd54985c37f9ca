//! The part of `blockraft node` that applies only to a member of a devnet.
//!
//! The member attaches to its running devnet, which then reports its exit and stops it at Ctrl-C.
//! If the devnet has a test key, the member requires it even when it is not given.

use crate::{
    devnet_control_socket::{self, DevnetAttachResponse, DevnetRequest},
    last_run_settings::LastRunSettings,
};
use blockraft_api::DevConsoleLine;
use blockraft_options::NodeArgs;
use blockraft_primitives::NodeId;
use blockraft_terminal::terminal_output;
use std::{
    io::Write,
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::sync::mpsc;

/// How long a starting member waits for the devnet's supervisor process, which may be suspended,
/// before it continues unattached.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of output lines about chain activity that are queued for the devnet's terminal.
/// Further lines are dropped.
const ACTIVITY_QUEUE_LEN_MAX: usize = 1_024;

/// A member's socket connection to the devnet's supervisor process. When it closes, the devnet
/// treats the member as exited.
#[derive(Default)]
pub(super) struct DevnetConnection {
    _stream: Option<UnixStream>,
    /// The devnet's directory; `None` if the node is not a member of a devnet.
    pub(super) root_dir: Option<PathBuf>,
    /// Sends lines to the devnet's terminal, if it has one.
    pub(super) activity_sender: Option<mpsc::Sender<DevConsoleLine>>,
    /// Sends warnings to the devnet's standard error.
    pub(super) warning_sender: Option<mpsc::Sender<DevConsoleLine>>,
}

/// Attaches to the running devnet if `args` describe one of its members, and applies the devnet's
/// accounts and test key requirement to `args`.
pub(super) fn attach_to_devnet(args: &mut NodeArgs) -> anyhow::Result<DevnetConnection> {
    unlock_devnet_accounts(args)?;
    let Some((root, id)) = args.datadir.as_deref().and_then(parse_devnet_member_dir) else {
        return Ok(DevnetConnection::default());
    };
    let attached = devnet_control_socket::send_devnet_request(
        &root,
        &DevnetRequest::Attach(id),
        ATTACH_TIMEOUT,
    )
    .unwrap_or_else(|error| {
        terminal_output::print_warning(&format!(
            "cannot attach to the devnet, so stopping it with Ctrl-C will not stop this node: {error:#}"
        ));
        None
    });
    let (attachment, stream): (Option<DevnetAttachResponse>, _) = attached.unzip();
    let is_guarded = match &attachment {
        Some(attachment) => attachment.has_test_key,
        None => LastRunSettings::may_have_had_test_key(&root),
    };
    let key = &args.shared.key;
    if is_guarded && key.test_key.is_none() && !key.open_test_methods && has_test_methods(args)? {
        terminal_output::print_warning(&format!(
            "this node was started without its devnet's --test-key, so test methods need the key \
             that the chain has recorded; give --test-key, or start it with: {}",
            member_restart_command(&root, id)
        ));
        args.shared.key.had_test_key = true;
    }
    let writer = stream.as_ref().map(|stream| spawn_activity_writer(stream.try_clone()?));
    let warning_sender = writer.transpose()?;
    let prints_activity = attachment.is_some_and(|attachment| attachment.prints_activity);
    let activity_sender = warning_sender.clone().filter(|_| prints_activity);
    Ok(DevnetConnection { _stream: stream, root_dir: Some(root), activity_sender, warning_sender })
}

/// Returns the command that starts a stopped member of the devnet on `root`.
pub fn member_restart_command(root: &Path, id: NodeId) -> String {
    let root = std::path::absolute(root).unwrap_or_else(|_| root.to_owned());
    format!("blockraft devnet restart {id} --datadir {}", terminal_output::shell_quote(root))
}

/// Fails with a remedy if `config` is the missing `node.toml` of a running devnet's member, as
/// after its directory was emptied.
pub(super) fn check_config_exists(config: &Path) -> anyhow::Result<()> {
    if !config.exists()
        && let Some((root, id)) = config.parent().and_then(parse_devnet_member_dir)
        && devnet_control_socket::is_devnet_running(&root)
    {
        anyhow::bail!(
            "{} does not exist; have the running devnet create it again with: {}",
            config.display(),
            member_restart_command(&root, id)
        );
    }
    Ok(())
}

/// Returns the directory of the `dev` or `devnet` to which a node's data directory belongs.
pub fn development_root(datadir: &Path) -> Option<PathBuf> {
    let devnet = parse_devnet_member_dir(datadir).map(|(root, _)| root);
    devnet.or_else(|| LastRunSettings::exists(datadir).then(|| datadir.to_owned()))
}

/// Returns the devnet's directory and the member's id, if `datadir` is `node-ID` of a devnet.
pub fn parse_devnet_member_dir(datadir: &Path) -> Option<(PathBuf, NodeId)> {
    // The member's directory may be a link to another disk, or be reached through a link.
    [std::path::absolute(datadir), datadir.canonicalize()].into_iter().flatten().find_map(|path| {
        let id = path.file_name()?.to_str()?.strip_prefix("node-")?.parse().ok()?;
        let root = path.parent()?;
        let is_devnet = LastRunSettings::exists(root)
            || root.join(devnet_control_socket::DEVNET_SOCKET_NAME).exists();
        is_devnet.then(|| (root.to_owned(), id))
    })
}

/// Returns whether the node will serve development RPC methods, such as `anvil_*`. Other nodes
/// refuse to start with a test key, the secret that protects those methods.
fn has_test_methods(args: &NodeArgs) -> anyhow::Result<bool> {
    if args.shared.authrpc.is_enabled() || args.follow.is_enabled() {
        return Ok(false);
    }
    let genesis = args.datadir.as_deref().map(blockraft_storage::read_stored_rules).transpose()?;
    Ok(genesis.flatten().is_none_or(|it| it.options.development && !it.options.engine))
}

/// Returns the directory of the devnet that `--devnet-accounts` names, or whose `node.toml` the
/// member is started with.
fn devnet_with_accounts(args: &NodeArgs) -> anyhow::Result<Option<PathBuf>> {
    if let Some(root) = &args.devnet_accounts {
        anyhow::ensure!(
            LastRunSettings::exists(root),
            "{} is not the directory of a devnet: correct or remove --devnet-accounts",
            root.display()
        );
        return Ok(Some(root.clone()));
    }

    let Some((config, id)) = args.config.as_ref().zip(args.node_id) else { return Ok(None) };
    let config = std::path::absolute(config)?;
    if !config.ends_with(format!("node-{id}/node.toml")) {
        return Ok(None);
    }
    Ok(config.ancestors().nth(2).filter(|root| LastRunSettings::exists(root)).map(Path::to_owned))
}

/// Unlocks the accounts of a devnet on a member that is started by hand.
fn unlock_devnet_accounts(args: &mut NodeArgs) -> anyhow::Result<()> {
    // A following node has no pool to take the nonces of its own transactions from.
    if args.devnet_keys.is_none()
        && !args.follow.is_enabled()
        && let Some(root) = devnet_with_accounts(args)?
    {
        let run = LastRunSettings::read(&root);
        let accounts = run.accessible_accounts(args.shared.key.test_key.is_some());
        let signers = accounts.iter().take(run.unlocked_count).map(|account| account.signer());
        args.devnet_keys = Some(signers.collect::<Result<_, _>>()?);
    }
    Ok(())
}

/// Starts a thread that writes lines to the devnet, so that a slow terminal cannot stall the node.
fn spawn_activity_writer(mut stream: UnixStream) -> std::io::Result<mpsc::Sender<DevConsoleLine>> {
    let (lines, mut queue) = mpsc::channel::<DevConsoleLine>(ACTIVITY_QUEUE_LEN_MAX);
    std::thread::Builder::new().name("activity".to_owned()).spawn(move || {
        while let Some(line) = queue.blocking_recv() {
            // Timed blocks and `--load` would bury the lines of a user's contracts.
            if line.kind.is_diagnostic()
                && stream.write_all(&devnet_control_socket::encode_json_line(&line)).is_err()
            {
                return;
            }
        }
    })?;
    Ok(lines)
}
