//! `blockraft node`: runs one member of a cluster.

use crate::{
    artifact_store::ArtifactDirectories, development_member, devnet_member, engine_api,
    founding_check, genesis_check_cache, init, tls_certificate,
};
use anyhow::Context;
use blockraft_genesis::ClusterGenesis;
use blockraft_host::{
    datadir, datadir_owner::DatadirOwnerGuard, ports, running_program, runtimes, signals,
    thread_count, version,
};
use blockraft_launch::{LaunchedNode, NodeConfig, RpcOptions, RpcRuntime};
use blockraft_node::{
    BlockProductionOptions, ChainAbandoned, MemberAddresses, NodeError, PersistentForkOptions,
    RaftOptions, StorageOptions, is_new_or_single_member, is_read_only_chain, offline,
};
use blockraft_options::{
    BackupScheduleArgs, BlockRetention, ClusterMemberArg, NodeArgs, config_file,
};
use blockraft_primitives::{AccessGroups, node_number_from_raft_id};
use blockraft_rpc::{AccessOptions, DevChainRpcOptions, ShutdownDrainPolicy};
use blockraft_storage::StoreOptions;
use blockraft_terminal::{logging, terminal_output};
use blockraft_upstream::UpstreamClient;
use clap::ArgMatches;
use std::{
    net::SocketAddr,
    num::NonZeroU64,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

/// A node exits if its chain diverges from the cluster's again within this time after rejoining.
const REJOIN_INTERVAL_MIN: Duration = Duration::from_secs(60);

/// Runs `blockraft node`, one member of a cluster. `args` were parsed from `given`.
/// `continue_fork` checks the upstream of a forked chain, and returns the options that continue it.
/// `schedule_backups` starts the scheduled backups of a data directory.
pub fn run(
    args: &NodeArgs,
    given: &ArgMatches,
    continue_fork: impl AsyncFnOnce(
        &ClusterGenesis,
        &Path,
        Arc<UpstreamClient>,
    ) -> anyhow::Result<PersistentForkOptions>,
    schedule_backups: fn(&Path, BackupScheduleArgs) -> anyhow::Result<()>,
) -> anyhow::Result<ExitCode> {
    args.config.as_deref().map(devnet_member::check_config_exists).transpose()?;
    let mut args = config_file::merge_config_file(args.config.as_deref(), given)?;
    let mut devnet = devnet_member::attach_to_devnet(&mut args)?;
    // `main` guards only a directory given by `--datadir`, not one from the configuration file.
    let _owner = args.datadir.as_deref().and_then(DatadirOwnerGuard::for_datadir);
    logging::set_json_format(args.log_json);
    logging::start_logging();
    runtimes::install_budget(args.resources.budget())?;
    let exit_with_parent = args.exit_with_parent;
    let artifact_roots = args.shared.artifacts.take();
    let backups = args.backup.clone();
    let mut config = build_node_config(args)?;
    schedule_backups(&config.datadir, backups)?;
    if artifact_roots.is_some() || devnet.root_dir.is_some() {
        let roots = artifact_roots.unwrap_or_default();
        let directories = ArtifactDirectories::open(roots, devnet.root_dir.as_deref());
        config.rpc.dev_chain.artifacts = Some(Arc::new(directories));
    }
    config.rpc.activity_log = devnet.activity_sender.take();
    config.rpc.dev_chain.has_load_state_flag = devnet.root_dir.is_some();
    config.rpc.dev_chain.warning_sender = devnet.warning_sender.take();
    warn_of_unauthenticated_raft_port(&config, devnet.root_dir.is_some());
    let (runtime, rpc_runtime) = runtimes::create_member_runtimes()?;
    config.rpc.runtime = RpcRuntime::Dedicated(rpc_runtime.handle().clone());
    if let Some(upstream) = config.fork.upstream.clone()
        && let Some(genesis) = blockraft_storage::read_stored_rules(&config.datadir)?
    {
        config.fork = runtime.block_on(continue_fork(&genesis, &config.datadir, upstream))?;
    }
    runtime.block_on(serve_with_auto_repair(config, exit_with_parent))
}

/// Fails if other machines could connect to the Raft port without a certificate, unless the
/// operator has allowed that.
fn ensure_protected_raft_port(args: &NodeArgs) -> anyhow::Result<()> {
    let Some(address) = args.raft_addr else { return Ok(()) };
    anyhow::ensure!(
        address.ip().to_canonical().is_loopback()
            || args.raft_tls.has_files()
            || args.raft_insecure == Some(true),
        "without certificates, any machine that reaches the Raft port {address} could join this \
         cluster: create them with `blockraft cluster ca` and `blockraft cluster cert`, and set \
         --raft-tls-ca, --raft-tls-cert and --raft-tls-key. On a network that only members can \
         reach, --raft-insecure (BLOCKRAFT_RAFT_INSECURE=true) starts without them"
    );
    Ok(())
}

/// Warns if peers can connect without a certificate. `--members` names only the bootstrap members,
/// so a single entry there does not make a node standalone. A devnet's members talk only on
/// loopback.
fn warn_of_unauthenticated_raft_port(config: &NodeConfig, is_devnet_member: bool) {
    let has_no_remote_peers = config.raft.listen_addr.ip().is_loopback()
        && (is_devnet_member || config.raft.members.len() == 1);
    if has_no_remote_peers || config.raft.security.is_tls_required() {
        return;
    }
    if config.raft.security.is_tls_enabled() {
        tracing::warn!(
            "--raft-tls-optional lets any machine connect without a certificate and ask to join: restart \
             without it once all members have certificates"
        );
    } else {
        tracing::warn!(
            "connections between members are not encrypted, and any machine can ask to join: create certificates with \
             `blockraft cluster ca` and `cert`, and set --raft-tls-ca, --raft-tls-cert and --raft-tls-key. For a new \
             cluster, `blockraft cluster init` does that"
        );
    }
}

/// Warns if a fork has its upstream's chain id and listens beyond loopback: other machines could
/// then obtain signed transactions that are also valid on the upstream chain.
pub fn warn_of_shared_chain_id(genesis: &ClusterGenesis, address: SocketAddr) {
    let has_upstream_chain_id = genesis
        .options
        .fork
        .as_ref()
        .is_some_and(|forked| forked.chain_id == genesis.spec.chain_id);
    if has_upstream_chain_id && !address.ip().is_loopback() {
        terminal_output::print_progress(
            "warning: a transaction that is signed for this fork is valid on the forked chain, too: give it another --chain-id",
        );
    }
}

/// Runs a node until it receives a stop signal or fails.
///
/// A node with an inconsistent state is repaired and restarted, once. A node whose chain has
/// diverged from its cluster's resets to genesis and rejoins.
pub(crate) async fn serve_with_auto_repair(
    mut config: NodeConfig,
    exit_with_parent: bool,
) -> anyhow::Result<ExitCode> {
    let mut diverged_at: Option<Instant> = None;
    let error = loop {
        let error = match start_and_serve(config.clone(), exit_with_parent).await {
            Ok(code) => return Ok(code),
            Err(error) => error,
        };
        let unused_at = match error.downcast_ref() {
            Some(NodeError::Abandoned(ChainAbandoned::SplitBrain { unused_at })) => {
                Some(*unused_at)
            }
            Some(NodeError::Abandoned(ChainAbandoned::MinorityChain { .. })) => {
                let last_diverged_at = diverged_at.replace(Instant::now());
                if last_diverged_at.is_some_and(|at| at.elapsed() < REJOIN_INTERVAL_MIN) {
                    return Err(error.context(
                        "this node's chain diverged from the cluster's again soon after it rejoined: check that all \
                         members use the same release and genesis file",
                    ));
                }
                None
            }
            _ => break error,
        };
        offline::reset_to_genesis(&config.datadir, unused_at).await?;
        config.raft.bootstrap = false;
        tracing::warn!(
            "this node is rejoining its cluster with an empty state and will download the chain from the other members"
        );
    };
    if !error.downcast_ref::<NodeError>().is_some_and(NodeError::is_state_divergence) {
        return Err(error);
    }
    tracing::error!(
        %error,
        "the local state is inconsistent; checking and repairing it before this node resumes service"
    );
    let repaired = tokio::select! {
        stop = signals::wait_for_stop_signal(exit_with_parent) => { stop?; return Ok(ExitCode::SUCCESS); }
        repaired = offline::auto_repair_state(config.services_config()) => repaired.context(
            "automatic repair of the state failed (see `blockraft db repair --help`). If the other members continue the chain, \
             save and then remove this data directory, and start the node again"
        )?,
    };
    tracing::warn!(shards = ?repaired.shards, "the state on disk has passed verification; restarting the node");
    start_and_serve(config, exit_with_parent).await
}

async fn start_and_serve(config: NodeConfig, exit_with_parent: bool) -> anyhow::Result<ExitCode> {
    signals::exit_on_signal_during_startup();
    let node = LaunchedNode::start(config).await?;
    serve_until_stopped(node, signals::wait_for_stop_signal(exit_with_parent)).await
}

/// Runs a started node until `stop` completes or the node fails.
pub async fn serve_until_stopped(
    mut node: LaunchedNode,
    stop: impl Future<Output = std::io::Result<()>>,
) -> anyhow::Result<ExitCode> {
    let failed = tokio::select! {
        stop = stop => { stop?; None }
        error = node.wait_for_failure() => Some(error),
    };
    let stopped = tokio::select! {
        stopped = node.shutdown() => stopped,
        interrupt = signals::wait_for_second_interrupt() => {
            interrupt?;
            return Ok(ExitCode::from(130));
        }
    };
    match failed.or_else(|| stopped.err()) {
        None => Ok(ExitCode::SUCCESS),
        Some(error) => Err(error.into()),
    }
}

/// Checks the options of `node`, reads the files that they name, and prepares the data directory.
pub fn build_node_config(mut args: NodeArgs) -> anyhow::Result<NodeConfig> {
    // Contradicting flags are refused before a directory is made.
    BlockRetention::resolve_state_history(args.history, args.blocks, BlockRetention::Full)?;
    args.submission_rules()?;
    ensure_protected_raft_port(&args)?;
    let datadir =
        args.datadir.take().context("no data directory is configured: specify --datadir")?;
    let rpc_addr = args.rpc_addr();
    let is_development = args.development.unwrap_or(false);
    let mut follow_chain = args.follow.to_options(rpc_addr)?;
    anyhow::ensure!(
        !(is_development && args.follow.is_enabled()),
        "--development cannot be combined with --follow, because a following node has no test methods: remove --development"
    );
    // A replica needs no peers.
    let is_standalone = args.raft_addr.is_none() && args.members.is_none();
    if is_standalone && args.follow.is_enabled() && !blockraft_storage::datadir_has_chain(&datadir)
    {
        args.node_id.get_or_insert(1);
    } else if is_standalone && args.node_id.is_none() {
        args.node_id = standalone_node_id(&datadir, args.follow.is_enabled())?;
    }
    founding_check::check(&args, &datadir)?;
    if let Some(genesis) = &args.genesis {
        let node_id = args.node_id.context("--genesis requires --node-id")?;
        let name = args.cluster_name.clone().unwrap_or_else(|| init::read_cluster_name(&datadir));
        let is_sole_founder = is_sole_founder(&args, node_id);
        let adapt = |mut given: ClusterGenesis| {
            if is_sole_founder {
                given = init::check_unless_initialised(&datadir, given)?;
            }
            if is_development {
                development_member::into_development_genesis(given)
            } else {
                Ok(given)
            }
        };
        let prepare = || match init::prepare_datadir_from_genesis_file(
            &datadir, genesis, adapt, node_id, &name,
        ) {
            Err(error) if args.cluster_name.is_none() => {
                init::accept_unrecorded_cluster_name(&datadir, genesis, adapt, error)
            }
            prepared => prepared.map(drop),
        };
        if let Err(error) = genesis_check_cache::prepare_unless_genesis_unchanged(
            &datadir, genesis, node_id, &name, prepare,
        ) {
            follow_chain.poa_transitions =
                init::accept_added_transitions(&datadir, genesis, node_id, &name, error)?;
        }
    }
    if is_development {
        args = development_member::development_args(args, &datadir)?;
    }
    let upstream =
        args.upstream.has_url().then(|| args.upstream.connect(Some(rpc_addr))).transpose()?;
    if let Some((_, requested_block)) = &upstream
        && let Some(genesis) = blockraft_storage::read_stored_rules(&datadir)?
    {
        warn_of_shared_chain_id(&genesis, rpc_addr);
        let number = genesis.header.number;
        let first = genesis.options.fork.as_ref().and_then(|forked| forked.first_number);
        anyhow::ensure!(
            requested_block.is_none_or(
                |requested_block| requested_block == number || Some(requested_block) == first
            ),
            "this chain was forked at block {number}: remove @BLOCK from --fork-url"
        );
    }
    let standalone_id =
        if is_standalone { standalone_node_id(&datadir, args.follow.is_enabled())? } else { None };
    let engine_api = engine_api::load_engine_api_config(&args.shared.authrpc, &datadir)?;
    let (raft_addr, members) = match standalone_id {
        Some(id) => {
            let engine_addr = engine_api.as_ref().map_or(rpc_addr, |engine| engine.listen);
            let raft_addr =
                ports::find_free_loopback_address(&[rpc_addr.port(), engine_addr.port()])?;
            let raft = raft_addr.to_string();
            let rpc = rpc_addr.to_string();
            (Some(raft_addr), vec![ClusterMemberArg { id, raft_addr: raft, rpc_addr: rpc }])
        }
        None => {
            (args.raft_addr.map(ports::with_ipv4_fallback), args.members.take().unwrap_or_default())
        }
    };
    let raft_addr = raft_addr
        .context("no listen address for peer connections is configured: specify --raft-addr")?;
    let mut listeners = vec![(rpc_addr, "--rpc-addr"), (raft_addr, "--raft-addr")];
    listeners.extend(engine_api::engine_api_listener(&args.shared.authrpc));
    ports::ensure_no_overlap(&listeners)?;
    if members.is_empty() {
        terminal_output::print_progress(
            "no members configured: this node will resume its existing cluster membership, or wait to be added to a cluster",
        );
    }
    ensure_distinct_ids("--members", &members)?;
    ensure_distinct_ids("--peers", args.peers.as_deref().unwrap_or_default())?;
    let to_member_entry = |m: ClusterMemberArg| {
        (m.id, MemberAddresses { raft_addr: m.raft_addr, rpc_addr: m.rpc_addr })
    };
    let defaults = RaftOptions::new(raft_addr, members.into_iter().map(to_member_entry).collect());
    let heartbeat_ms = args.raft_heartbeat_ms.unwrap_or(defaults.heartbeat_ms);
    let election_timeout_ms = args.raft_election_ms.unwrap_or(defaults.election_timeout_ms);
    anyhow::ensure!(
        election_timeout_ms > heartbeat_ms,
        "--raft-election-ms must exceed the heartbeat interval of {heartbeat_ms} ms: raise it"
    );
    let raft = RaftOptions {
        security: args.raft_tls.load_tls_config()?,
        peers: args.peers.take().into_iter().flatten().map(to_member_entry).collect(),
        bootstrap: args.bootstrap.unwrap_or(true),
        // A devnet's nodes are known only to each other.
        is_standalone: args.exit_with_parent || standalone_id.is_some(),
        heartbeat_ms,
        election_timeout_ms,
        snapshot_entry_interval: args
            .raft_snapshot_entries
            .map_or(defaults.snapshot_entry_interval, NonZeroU64::get),
        retained_log_entries: args.raft_log_entries_kept.unwrap_or(defaults.retained_log_entries),
        ..defaults
    };

    args.shared.key.check()?;
    let mut config = common_node_config(&args, datadir, rpc_addr, raft)?;
    config.fork.upstream = upstream.map(|(upstream, _)| upstream);
    Ok(NodeConfig { engine_api, follow_chain, ..config })
}

/// Returns whether the flags make a node without a log found a chain alone. Any other node learns
/// from its peers whether there is a chain already.
fn is_sole_founder(args: &NodeArgs, node_id: u64) -> bool {
    let mut known = args.members.iter().chain(&args.peers).flatten();
    args.members.is_some()
        && known.all(|member| member.id == node_id)
        && args.bootstrap != Some(false)
        && !args.follow.is_enabled()
}

fn ensure_distinct_ids(flag: &str, members: &[ClusterMemberArg]) -> anyhow::Result<()> {
    for (index, member) in members.iter().enumerate() {
        let is_duplicate = members[..index].iter().any(|earlier| earlier.id == member.id);
        anyhow::ensure!(
            !is_duplicate,
            "{flag} names node {} twice: give each member a unique id",
            member.id
        );
    }
    Ok(())
}

/// Converts the options of any node to its configuration, without the Engine API and upstreams.
pub fn common_node_config(
    args: &NodeArgs,
    datadir: PathBuf,
    rpc_addr: SocketAddr,
    raft: RaftOptions,
) -> anyhow::Result<NodeConfig> {
    // A node.toml from release 0.8.0 has `http-api`, which would give the public the status.
    let cluster_groups = args.forwarders.forwarder_tls.then_some(AccessGroups::WALLET);
    let forwarder_admission = tls_certificate::forwarder_admission(args, &raft.security)?;
    Ok(NodeConfig {
        node_id: args.node_id,
        raft,
        rpc: RpcOptions {
            listen: rpc_addr,
            client_version: version::client_version(args.shared.client_name.as_deref()),
            git_commit: version::git_commit().to_owned(),
            serves_ui: args.ui.unwrap_or(false),
            cors_domains: args.http_corsdomain.clone().unwrap_or_default(),
            virtual_hosts: args.shared.http_vhosts.clone().unwrap_or_default(),
            namespaces: args.http_api.clone().unwrap_or_default(),
            signers: args.devnet_keys.clone().unwrap_or_default(),
            access: AccessOptions {
                opens_test_methods: args.shared.key.open_test_methods,
                had_test_key: args.shared.key.had_test_key,
                public_groups: args
                    .public_groups
                    .clone()
                    .map(AccessGroups::from_iter)
                    .or(cluster_groups),
                operator_networks: args.operator_networks.clone().unwrap_or_default(),
            },
            test_method_key: args.shared.key.parse_test_key()?,
            admin_key: args.shared.key.parse_admin_key()?,
            certificate: tls_certificate::certificate_source_from_files(
                args.http_tls_cert.clone(),
                args.http_tls_key.clone(),
            )?,
            forwarder_admission,
            js_tracer_program: running_program::running_image_path().ok(),
            gas_cap: args.shared.rpc_gascap,
            trace_timeout: args.rpc_trace_timeout.map(|seconds| Duration::from_secs(seconds.get())),
            shutdown_drain: args
                .drain
                .map_or(ShutdownDrainPolicy::Adaptive, ShutdownDrainPolicy::Fixed),
            activity_log: None,
            dev_chain: DevChainRpcOptions {
                faucet_balance: args.shared.faucet_balance(),
                ..DevChainRpcOptions::default()
            },
            runtime: RpcRuntime::Shared,
        },
        storage: StorageOptions {
            state_history_blocks: args.history.map(BlockRetention::block_count),
            retained_blocks: args.blocks.map(BlockRetention::block_count),
            trie_memory_bytes: args.trie_memory.map(|mib| mib as usize * (1 << 20)),
            is_temporary: false,
        },
        block_production: BlockProductionOptions {
            block_time_ms: args.block_time.map(|block_time| block_time.0),
            empty_block_time_ms: args.shared.empty_block_time.map(|time| time.0),
            fee_recipient: args.fee_recipient,
            threads: args
                .threads
                .map(|count| thread_count::worker_thread_count(Some(count.into()))),
            execution_distribution: args.distribution.unwrap_or_default().into(),
            sender_recovery_policy: args.recover_at.unwrap_or_default().into(),
            submission_rules: args.submission_rules()?,
            audit: args.shared.audit.unwrap_or_default().into(),
        },
        engine_api: None,
        development: None,
        fork: PersistentForkOptions::default(),
        follow_chain: Default::default(),
        datadir,
    })
}

/// Returns the node id of a data directory whose imported or followed chain can be served without
/// peers, and `None` for any other directory.
fn standalone_node_id(datadir: &Path, has_upstream: bool) -> anyhow::Result<Option<u64>> {
    if !blockraft_storage::datadir_has_chain(datadir) {
        return Ok(None);
    }
    let store = datadir::open_store_when_unlocked(datadir, StoreOptions::default())?;
    let is_foreign = has_upstream || store.settings().logged_kind().has_followed();
    let is_standalone =
        is_read_only_chain(&store) || (is_foreign && is_new_or_single_member(&store)?);
    Ok(is_standalone.then(|| node_number_from_raft_id(store.identity().node_id)))
}
