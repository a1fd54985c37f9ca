//! Checks a machine's new settings, and the files that they name, before any is installed.

use super::{files::ManagedFile, system};
use crate::{
    bucket_access::BucketAccess,
    bundle::{
        BACKUP_FILE, CONFIG_DIR, FIREWALL_FILE, FORWARDER_FILE, HAPROXY_FILE, IDENTITY_FILE,
        MachineBundle, NODE_FILE, RAFT_PORT, RPC_PORT,
    },
    deadline::Deadline,
    variables::{Variables, parse_variables},
};
use anyhow::{Context, bail, ensure};
use blockraft_member::{node::build_node_config, tls_certificate::certificate_source_from_files};
use blockraft_options::{
    CLUSTER_PORT_DEFAULT, Cli, CliCommand, config_file::merge_config_file, parse_command_line,
};
use blockraft_rpc_transport::tls::ReloadingTlsAcceptor;
use clap::{CommandFactory, FromArgMatches};
use std::{
    collections::BTreeMap,
    env,
    ffi::OsString,
    fs::{self, Permissions},
    net::{Ipv4Addr, SocketAddr},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

/// The file of further variables that the package's member reads.
const DEFAULTS_FILE: &str = "/etc/default/blockraft";
/// The variable of `machine.env` that is set if the cluster has a balancer.
const BALANCER_SCHEME_VARIABLE: &str = "MACHINE_BALANCER_SCHEME";
/// This is well within the time after which a silent machine counts as hung.
const BUCKET_WAIT: Duration = Duration::from_secs(20);

/// The depth to which a bucket is checked.
#[derive(Clone, Copy)]
pub(super) enum BucketCheck {
    /// The prefix is only listed, because the command changes nothing.
    Read,
    /// A trial object is written, read and deleted.
    Write,
}

/// Writes the files into a temporary directory, and has each program check its own there. This
/// program does that as the services' user.
pub(super) fn check_files(files: &[ManagedFile]) -> anyhow::Result<()> {
    let staging = tempfile::Builder::new().prefix("blockraft-check-").tempdir_in("/run")?;
    fs::set_permissions(&staging, Permissions::from_mode(0o755))?;
    let dir = staging.path().to_string_lossy().into_owned();

    let mut texts = BTreeMap::new();
    for file in files {
        let Some(mut text) = file.effective_text()? else { continue };
        for named in files.iter().filter(|named| named.content.is_some()) {
            text = text.replace(&*named.target.to_string_lossy(), &format!("{dir}/{}", named.name));
        }
        file.write(&staging.path().join(&file.name), text.as_bytes())?;
        texts.insert(file.name.as_str(), text);
    }
    check_staged(&dir, &texts)
        .map_err(|error| anyhow::anyhow!(format!("{error:#}").replace(&dir, CONFIG_DIR)))
}

/// Fails unless the member could use the bucket with the folder's credentials. With the `datadir`
/// of a running member, its cluster must also be allowed to save to the prefix.
pub(super) fn check_bucket(
    url: &str,
    bundle: &MachineBundle,
    check: BucketCheck,
    datadir: Option<&Path>,
) -> anyhow::Result<()> {
    let mut command = system::command_as_service(Path::new("timeout"));
    command.arg(BUCKET_WAIT.as_secs().to_string()).arg(env::current_exe()?).arg("snapshot");
    match (check, datadir) {
        (BucketCheck::Read, _) => command.arg("list"),
        (BucketCheck::Write, None) => command.arg("check"),
        (BucketCheck::Write, Some(datadir)) => command.args(["check", "--datadir"]).arg(datadir),
    };
    // The package's variables may name a data directory that has no running member yet.
    command.args(["--", url]).envs(default_variables()).env_remove("BLOCKRAFT_DATADIR");
    let _authority = BucketAccess::from_bundle(bundle).lend_to(&mut command)?;

    let deadline = Deadline::after(BUCKET_WAIT);
    let mut result = system::output_of(&mut command, &|_| {}).map(drop);
    if result.is_err() && deadline.has_passed() {
        result = Err(anyhow::anyhow!("it has not responded in {} s", BUCKET_WAIT.as_secs()));
    }
    result.context("the member cannot use the bucket of [backup] in cluster.toml")
}

/// Checks the options of `node` with this file, or without one, those of `forward`. Both read this
/// process's variables.
pub(super) fn check_in_process(config: Option<PathBuf>) -> anyhow::Result<()> {
    let command = if config.is_some() { "node" } else { "forward" };
    let matches = parse_command_line(["blockraft", command].map(OsString::from).into());
    let matches = matches.map_err(|error| {
        anyhow::anyhow!(
            "{}",
            error.to_string().lines().next().unwrap_or_default().replace("error: ", "")
        )
    })?;

    if let CliCommand::Forward(args) = Cli::from_arg_matches(&matches)?.command {
        let address = SocketAddr::new(args.host, args.cluster_port);
        // Without a balancer, a proxy on this machine may be the only way to the forwarder.
        let is_behind_proxy = address == (Ipv4Addr::LOCALHOST, CLUSTER_PORT_DEFAULT).into()
            && env::var_os(BALANCER_SCHEME_VARIABLE).is_none();
        if !is_behind_proxy {
            ensure_expected_address("`host` and `cluster-port`", address, CLUSTER_PORT_DEFAULT)?;
        }
        let certificate = certificate_source_from_files(args.http_tls_cert, args.http_tls_key)?;
        certificate.map(ReloadingTlsAcceptor::new).transpose()?;
        return Ok(());
    }
    let (_, given) = matches.subcommand().expect("a command is given");
    let mut args = merge_config_file(config.as_deref(), given)?;
    ensure_expected_address("`rpc-addr`", args.rpc_addr(), RPC_PORT)?;
    ensure!(
        args.raft_addr
            .is_some_and(|address| address.port() == RAFT_PORT && !address.ip().is_loopback()),
        "the other members could not reach this `raft-addr` at port {RAFT_PORT}: remove it from the \
         options. The firewall limits the access"
    );

    // The member's directory is in use, so this is a start without a chain.
    let scratch = tempfile::tempdir()?;
    args.datadir = Some(scratch.path().to_owned());
    args.genesis = None;
    args.development = None;
    let node = build_node_config(args)?;
    node.rpc.certificate.map(ReloadingTlsAcceptor::new).transpose()?;
    Ok(())
}

/// Fails for an address at which the other machines or an installation would not find a service.
fn ensure_expected_address(options: &str, address: SocketAddr, port: u16) -> anyhow::Result<()> {
    ensure!(
        address.port() == port && address.ip().is_unspecified(),
        "it must listen on port {port} of all addresses, and not at {address}: remove {options} \
         from its options. The firewall limits the access"
    );
    Ok(())
}

fn check_staged(dir: &str, texts: &BTreeMap<&str, String>) -> anyhow::Result<()> {
    let path = |name: &str| format!("{dir}/{name}");
    system::run("nft", &["--check", "-f", &path(FIREWALL_FILE)])
        .context("nft does not accept firewall.nft")?;
    if texts.contains_key(HAPROXY_FILE) {
        let checked = system::run("haproxy", &["-c", "-f", &path(HAPROXY_FILE)]);
        return checked.map(drop).context("HAProxy does not accept haproxy.cfg");
    }

    let variables = |name: &str| parse_variables(texts.get(name).map_or("", String::as_str));
    let identity = variables(IDENTITY_FILE);
    let check = || -> anyhow::Result<_> {
        let mut command = system::command_as_service(&env::current_exe()?);
        command.args(["cluster", "machine", "check"]);
        Ok(command)
    };

    let mut member = check()?;
    member
        .arg(Path::new(&path(NODE_FILE)))
        .envs(default_variables())
        .envs(&identity)
        .envs(variables(BACKUP_FILE));
    system::output_of(&mut member, &|_| {})
        .context("the member would not work with the options of cluster.toml")?;

    let own = variables(FORWARDER_FILE);
    ensure_known_forwarder_variables(own.keys())?;
    ensure!(
        identity.get(BALANCER_SCHEME_VARIABLE).is_none_or(|scheme| {
            (scheme == "https") == own.contains_key("BLOCKRAFT_HTTP_TLS_CERT")
        }),
        "the balancer could not reach a forwarder with this forward.env: HTTPS is set for both \
         under [https] in cluster.toml"
    );
    system::output_of(check()?.envs(own).envs(&identity), &|_| {})
        .context("the forwarder would not work with the options of cluster.toml")?;
    Ok(())
}

/// Returns the further variables that the package's member reads.
pub(super) fn default_variables() -> Variables {
    parse_variables(&fs::read_to_string(DEFAULTS_FILE).unwrap_or_default())
}

/// Fails for a misspelt variable, which the forwarder would ignore.
fn ensure_known_forwarder_variables<'a>(
    names: impl Iterator<Item = &'a String>,
) -> anyhow::Result<()> {
    let program = Cli::command();
    let forward = program.find_subcommand("forward").expect("the command exists");
    for name in names.filter(|name| name.starts_with("BLOCKRAFT_")) {
        let mut options = forward.get_arguments().chain(program.get_arguments());
        if !options.any(|option| option.get_env().is_some_and(|known| known == name.as_str())) {
            bail!(
                "unknown option `{}` of the forwarder ({name}): `blockraft forward --help` lists \
                 the valid ones",
                name["BLOCKRAFT_".len()..].to_lowercase().replace('_', "-")
            );
        }
    }
    Ok(())
}
