//! Derives a devnet's configuration from its flags and its directory, and writes its nodes' files.

use super::{listen_addresses, reference_member::reference_datadir};
use crate::{
    accounts,
    cli::{AuthRpcArgs, BlockRetention, ClusterMemberArg, DevChainArgs, DevnetArgs, TeamArgs},
    commands::{
        certificates::{self, MemberTlsFiles},
        engine_api, init,
        last_run_settings::LastRunSettings,
        load_generator,
        node::warn_of_shared_chain_id,
    },
    development::{
        fork::PersistentForkSetup,
        open_chain::{self, OpenedDevChain},
        seeding::SeededMember,
        single_node::allowed_virtual_hosts,
    },
    system::{
        datadir::devnet_node_dirs,
        logging,
        ports::{self, locally_reachable_address},
        terminal_output,
    },
};
use alloy_primitives::utils::format_ether;
use anyhow::Context;
use blockraft_node::{ExecutionDistributionPolicy, PersistentForkOptions};
use blockraft_primitives::{ClusterGenesis, ClusterOptions, NodeId};
use blockraft_storage::datadir_has_chain;
use clap::ValueEnum;
use serde::Serialize;
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::{Path, PathBuf},
};

/// The block time in milliseconds if neither a flag nor a genesis file sets one. It is short, but
/// individual blocks remain visible.
const BLOCK_TIME_DEFAULT_MS: u64 = 250;

/// The genesis, accounts and nodes of a devnet.
pub(super) struct DevnetLaunchPlan {
    pub(super) root_dir: PathBuf,
    pub(super) genesis: ClusterGenesis,
    /// The name of the cluster, for a node whose directory is empty.
    cluster_name: String,
    pub(super) accounts: Vec<accounts::DevAccount>,
    pub(super) mnemonic: String,
    pub(super) nodes: Vec<DevnetNodePlan>,
    /// The nodes' `--block-time`. If it is `None`, the followed chain's block time applies once the
    /// cluster takes over block production.
    pub(super) block_time_ms: Option<u64>,
    /// Whether `--block-time` is given for an existing chain, whose settings may override it.
    pub(super) warns_if_block_time_ignored: bool,
    pub(super) last_run: LastRunSettings,
    /// The hosts of the upstreams given with `--follow`.
    pub(super) followed_hosts: Vec<String>,
    pub(super) state_retention: BlockRetention,
    pub(super) block_retention: Option<BlockRetention>,
    pub(super) distribution: ExecutionDistributionPolicy,
    pub(super) client_name: Option<String>,
    virtual_hosts: Vec<String>,
    /// The banner's line about the forked chain.
    pub(super) fork_summary: Option<String>,
    pub(super) fork_options: PersistentForkOptions,
    /// The nodes' environment variables. They carry the settings that contain secrets, which must
    /// stay out of the configuration files.
    pub(super) env_vars: Vec<(&'static str, String)>,
    pub(super) test_key: Option<String>,
    /// The rate of `--load`, in transactions per second.
    pub(super) load_tps: Option<u32>,
    pub(super) team: TeamArgs,
    pub(super) restarts_members: bool,
    /// Whether the directory had no chain before this run. Founding one takes every node.
    pub(super) is_new: bool,
    pub(super) exit_with_parent: bool,
    /// Whether the cluster address divides requests among the members.
    pub(super) balances: bool,
    /// Whether reads at the cluster address may go back while no member is ready.
    pub(super) allows_stale_reads: bool,
}

pub(super) struct DevnetNodePlan {
    pub(super) id: NodeId,
    pub(super) datadir: PathBuf,
    pub(super) raft_addr: SocketAddr,
    pub(super) rpc_addr: SocketAddr,
    pub(super) authrpc: AuthRpcArgs,
}

impl DevnetNodePlan {
    pub(super) fn rpc_url(&self) -> String {
        format!("http://{}", locally_reachable_address(self.rpc_addr))
    }

    pub(super) fn log_path(&self) -> PathBuf {
        self.datadir.join("node.log")
    }
}

impl DevnetLaunchPlan {
    pub(super) async fn new(args: &DevnetArgs, root_dir: PathBuf) -> anyhow::Result<Self> {
        init::check_dev_datadir_layout(&root_dir, true)?;
        anyhow::ensure!(
            !args.follow.is_enabled()
                || (args.load.is_none()
                    && !args.fork.upstream.has_url()
                    && !args.authrpc.is_enabled()),
            "with --follow, the devnet imports all blocks from the upstream and builds none: remove --load, \
             --fork-url and --authrpc.*"
        );
        let has_test_methods = !args.follow.is_enabled() && !args.authrpc.is_enabled();
        anyhow::ensure!(
            has_test_methods
                || (args.team.faucet_balance().is_none() && args.team.artifacts.is_none()),
            "--faucet and --artifacts need test methods, which a devnet with --follow or --authrpc.* \
             does not have: remove them"
        );
        if args.follow.follow_lag.is_some() && !args.follow.is_enabled() {
            terminal_output::print_warning("--follow-lag is ignored without --follow");
        }
        let existing: Vec<_> = devnet_node_dirs(&root_dir).collect();
        let first_datadir =
            reference_datadir(&existing).cloned().unwrap_or_else(|| root_dir.join("node-1"));
        let OpenedDevChain { genesis, mut accounts, mnemonic, mut last_run } =
            open_chain::open_or_create_chain(
                &root_dir,
                &first_datadir,
                &args.chain,
                &args.key,
                |accounts| new_genesis(args, accounts),
            )?;
        let configured = existing.iter().rfind(|(_, datadir)| node_config_path(datadir).exists());
        let initial = configured.map(|(id, _)| *id).or(args.nodes);
        let recorded_count = last_run
            .node_count
            .filter(|count| *count > 0)
            .or(initial)
            .unwrap_or(DevnetArgs::NODE_COUNT_DEFAULT);
        last_run.node_count = Some(recorded_count);
        last_run.set_artifact_dirs(args.team.artifacts.as_deref());
        let local_addr = SocketAddr::new(args.host, args.first_rpc_port());
        let chain = PersistentForkSetup::for_development_chain(
            &args.fork,
            &args.chain,
            genesis,
            &accounts,
            &first_datadir,
            local_addr,
        )
        .await?;
        let fork_summary = chain.summary();
        let genesis = chain.genesis;
        warn_of_shared_chain_id(&genesis, local_addr);
        let test_key = args.key.parse_test_key()?.and_then(|_| args.key.test_key.clone());
        let mut env_vars = args.fork.upstream.to_env_vars();
        env_vars.extend(args.key.test_key.clone().map(|key| ("BLOCKRAFT_TEST_KEY", key)));
        args.key.parse_admin_key()?;
        env_vars.extend(args.key.admin_key.clone().map(|key| ("BLOCKRAFT_ADMIN_KEY", key)));
        let keys: Vec<_> = accounts.iter().map(|account| account.private_key.to_string()).collect();
        // A following node has no pool to take the nonces of its own transactions from.
        let has_signers = !args.follow.is_enabled() && !keys.is_empty();
        env_vars.extend(has_signers.then(|| ("BLOCKRAFT_DEVNET_KEYS", keys.join(","))));
        env_vars.extend(args.follow.to_env_vars());
        // The option is global, so members would otherwise inherit its variable.
        env_vars.push(("BLOCKRAFT_LOG_JSON", logging::is_json_format().to_string()));
        // Earlier releases would refuse these keys in `node.toml`.
        env_vars.extend(args.team.rpc_gascap.map(|gas| ("BLOCKRAFT_RPC_GASCAP", gas.to_string())));
        let audit = args.audit.and_then(|mode| mode.to_possible_value());
        env_vars.extend(audit.map(|mode| ("BLOCKRAFT_AUDIT", mode.get_name().to_owned())));
        env_vars
            .extend(args.raft_election_ms.map(|ms| ("BLOCKRAFT_RAFT_ELECTION_MS", ms.to_string())));
        let followed_hosts =
            args.follow.to_options(local_addr)?.upstreams.iter().map(|it| it.host()).collect();
        accounts::read_genesis_balances(&genesis.accounts, &mut accounts);
        let authrpc = engine_api::shared_devnet_authrpc_args(&args.authrpc, &root_dir)?;
        let nodes: Vec<_> = (0..)
            .zip(listen_addresses::choose_node_ports(args, args.nodes.unwrap_or(recorded_count))?)
            .map(|(offset, (rpc_port, raft_port)): (u16, _)| {
                let id = NodeId::from(offset) + 1;
                Ok(DevnetNodePlan {
                    id,
                    datadir: root_dir.join(format!("node-{id}")),
                    raft_addr: ports::loopback_address(raft_port, 0)?,
                    rpc_addr: SocketAddr::new(args.host, rpc_port),
                    authrpc: engine_api::authrpc_args_for_node(&authrpc, offset)?,
                })
            })
            .collect::<anyhow::Result<_>>()?;
        let block_time_ms = args.chain.block_time.map(|time| time.0);
        let block_time_ms = block_time_ms
            .or_else(|| (!args.follow.is_enabled()).then_some(genesis.options.block_time_ms));
        let builds_blocks = !args.authrpc.is_enabled() && !args.follow.is_enabled();
        // The block interval hides the round trip to the partition owners.
        let has_block_time = builds_blocks && block_time_ms > Some(0);
        let default = if has_block_time {
            ExecutionDistributionPolicy::Always
        } else {
            ExecutionDistributionPolicy::Auto
        };
        let budget = blockraft_storage::ResourceBudget::current().divided_among(nodes.len());
        env_vars.extend(crate::cli::ResourceArgs::env_vars_for(budget));
        Ok(Self {
            block_time_ms,
            warns_if_block_time_ignored: builds_blocks
                && args.chain.block_time.is_some()
                && !existing.is_empty(),
            last_run,
            followed_hosts,
            root_dir,
            genesis,
            cluster_name: init::read_cluster_name(&first_datadir),
            accounts,
            mnemonic,
            nodes,
            state_retention: BlockRetention::resolve_state_history(
                args.chain.history,
                args.chain.blocks,
                BlockRetention::Full,
            )?,
            block_retention: args.chain.blocks,
            distribution: args.distribution.map_or(default, ExecutionDistributionPolicy::from),
            client_name: args.client_name.clone(),
            virtual_hosts: allowed_virtual_hosts(args.host, args.http_vhosts.as_deref()),
            fork_summary,
            fork_options: chain.options,
            env_vars,
            test_key,
            load_tps: args.load,
            team: args.team.clone(),
            restarts_members: args.restart_members,
            is_new: existing.is_empty(),
            exit_with_parent: args.exit_with_parent,
            balances: !args.no_balance,
            allows_stale_reads: args.allow_stale_reads,
        })
    }

    pub(super) fn node(&self, id: NodeId) -> Option<&DevnetNodePlan> {
        self.nodes.iter().find(|node| node.id == id)
    }

    pub(super) fn seeded_members(&self) -> Vec<SeededMember> {
        let member = |node: &DevnetNodePlan| SeededMember {
            id: node.id,
            datadir: node.datadir.clone(),
            raft_addr: node.raft_addr,
            rpc_addr: node.rpc_addr,
        };
        self.nodes.iter().map(member).collect()
    }

    /// Returns the paths of the nodes' log files, separated by commas.
    pub(super) fn log_paths(&self) -> String {
        let paths = self.nodes.iter().map(|node| node.log_path().display().to_string());
        paths.collect::<Vec<_>>().join(", ")
    }

    /// Returns the command that starts a node without the devnet's help. Secrets are placeholders.
    pub(super) fn manual_start_command(&self, node: &DevnetNodePlan) -> String {
        let config = terminal_output::shell_quote(node_config_path(&node.datadir));
        let mut command = format!("blockraft node --config {config}");
        for (variable, flag) in [
            ("BLOCKRAFT_TEST_KEY", " --test-key KEY"),
            ("BLOCKRAFT_ADMIN_KEY", " --admin-key KEY"),
            ("BLOCKRAFT_FOLLOW", " --follow URL"),
            ("BLOCKRAFT_FORK_URL", " --fork-url URL"),
        ] {
            if self.env_vars.iter().any(|(name, _)| *name == variable) {
                command.push_str(flag);
            }
        }
        command
    }

    /// Prepares the nodes' data directories, and writes their certificates, their `node.toml` files
    /// and this run's settings. Returns the errors of the nodes that an existing devnet must start
    /// without.
    pub(super) fn write_files(&self) -> anyhow::Result<BTreeMap<NodeId, anyhow::Error>> {
        let (stored, empty): (Vec<_>, Vec<_>) =
            self.nodes.iter().partition(|node| datadir_has_chain(&node.datadir));
        let failure = |node: &&DevnetNodePlan| Some((node.id, self.write_node_files(node).err()?));
        let mut failures: BTreeMap<_, _> = stored.iter().filter_map(failure).collect();
        // A genesis that no stored chain accepts must not reach an empty directory.
        if failures.len() == stored.len()
            && let Some((_, error)) = failures.pop_first()
        {
            return Err(error);
        }

        if self.is_new {
            empty.iter().try_for_each(|node| self.prepare_directory(node))?;
            self.last_run.write(&self.root_dir);
            empty.iter().try_for_each(|node| self.configure_node(node))?;
        } else {
            failures.extend(empty.iter().filter_map(failure));
            self.last_run.write(&self.root_dir);
        }
        Ok(failures)
    }

    /// Prepares one node's data directory, certificate and `node.toml`.
    pub(super) fn write_node_files(&self, node: &DevnetNodePlan) -> anyhow::Result<()> {
        self.prepare_directory(node)?;
        self.configure_node(node)
    }

    fn configure_node(&self, node: &DevnetNodePlan) -> anyhow::Result<()> {
        write_node_config(node, &self.ensure_certificates(&[node.id])?[0], self)
    }

    /// Creates the files that a stopped node lacks. After its directory was emptied, it joins with
    /// the genesis and downloads the chain from the others.
    pub(super) fn recreate_missing_files(&self, node: &DevnetNodePlan) -> anyhow::Result<()> {
        if !datadir_has_chain(&node.datadir) {
            self.prepare_directory(node)?;
        }
        let files = self.ensure_certificates(&[node.id])?;
        if !node_config_path(&node.datadir).exists() {
            write_node_config(node, &files[0], self)?;
        }
        Ok(())
    }

    fn prepare_directory(&self, node: &DevnetNodePlan) -> anyhow::Result<()> {
        let recorded =
            datadir_has_chain(&node.datadir).then(|| init::read_cluster_name(&node.datadir));
        let name = recorded.as_ref().unwrap_or(&self.cluster_name);
        open_chain::prepare_dev_datadir(&node.datadir, &self.genesis, node.id, name)
    }

    fn ensure_certificates(&self, ids: &[NodeId]) -> anyhow::Result<Vec<MemberTlsFiles>> {
        certificates::create_missing_certificates(
            &self.root_dir.join("certificates"),
            ids,
            certificates::AUTO_CERT_VALIDITY_DAYS,
        )
    }
}

/// Returns the genesis that the flags describe.
fn new_genesis(
    args: &DevnetArgs,
    accounts: &[accounts::DevAccount],
) -> anyhow::Result<ClusterGenesis> {
    let default = args.chain.genesis.is_none().then_some(BLOCK_TIME_DEFAULT_MS);
    let block_time_ms = args.chain.block_time.map(|time| time.0).or(default);
    // The faucet's key is public. Without it, the load funds its senders by a test method.
    let faucet = (args.load.is_some() && accounts::are_public_test_accounts(accounts))
        .then(load_generator::load_faucet_account);
    let funded: Vec<_> = accounts.iter().cloned().chain(faucet).collect();
    if args.follow.is_enabled() {
        followed_chain_genesis(args, &funded, block_time_ms)
    } else {
        init::development_genesis(&args.chain, &funded, block_time_ms)
    }
}

/// Returns the genesis of a devnet with `--follow`: the named file as it is, or that of `dev`
/// without the development mode.
fn followed_chain_genesis(
    args: &DevnetArgs,
    funded: &[accounts::DevAccount],
    block_time_ms: Option<u64>,
) -> anyhow::Result<ClusterGenesis> {
    let DevChainArgs { genesis: file, hardfork, chain_id, gas_limit, .. } = &args.chain;
    if let Some(file) = file {
        anyhow::ensure!(
            hardfork.is_none() && chain_id.is_none() && gas_limit.is_none(),
            "--follow uses the genesis file unchanged: remove --hardfork, --chain-id and --gas-limit"
        );
        return init::read_genesis(file);
    }
    let development = init::development_genesis(&args.chain, funded, block_time_ms)?;
    let mut genesis = development.to_genesis();
    let options = ClusterOptions { development: false, ..development.options };
    genesis.config.extra_fields.insert_value("blockraft".to_owned(), options)?;
    Ok(ClusterGenesis::new(genesis)?)
}

/// The content of a devnet node's `node.toml`, in the format that an operator would write by hand.
#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct NodeConfigFile<'a> {
    datadir: &'a Path,
    node_id: NodeId,
    raft_addr: SocketAddr,
    raft_tls_ca: &'a Path,
    raft_tls_cert: &'a Path,
    raft_tls_key: &'a Path,
    /// Always set, so that a node that is added by hand needs no certificate.
    raft_tls_optional: bool,
    rpc_addr: SocketAddr,
    /// The block time in seconds. The data directory may have been created with a different one.
    block_time: Option<f64>,
    empty_block_time: Option<f64>,
    artifacts: Option<&'a [PathBuf]>,
    /// The faucet's amount in ether.
    faucet: Option<String>,
    history: BlockRetention,
    blocks: Option<BlockRetention>,
    distribution: &'a str,
    members: Vec<ClusterMemberArg>,
    client_name: Option<&'a str>,
    /// The allowed CORS origins. A development chain allows all.
    http_corsdomain: [&'a str; 1],
    #[serde(skip_serializing_if = "Vec::is_empty")]
    http_vhosts: Vec<String>,
    /// Whether the node serves the cluster's live web dashboard.
    ui: bool,
    /// Always set, so that presigned deployments without replay protection are accepted.
    rpc_allow_unprotected_txs: bool,
    /// The transaction fee cap. It is 0 for no cap, because a transaction may use the gas of a
    /// whole block.
    rpc_txfeecap: u8,
    /// The drain time before shutdown, in seconds. It is 0, because no load balancer has to notice
    /// that a devnet's node stops.
    drain: u8,
    authrpc: &'a AuthRpcArgs,
}

fn write_node_config(
    node: &DevnetNodePlan,
    files: &MemberTlsFiles,
    plan: &DevnetLaunchPlan,
) -> anyhow::Result<()> {
    let member = |n: &DevnetNodePlan| ClusterMemberArg {
        id: n.id,
        raft_addr: n.raft_addr.to_string(),
        rpc_addr: locally_reachable_address(n.rpc_addr).to_string(),
    };
    let config = NodeConfigFile {
        datadir: &node.datadir,
        node_id: node.id,
        raft_addr: node.raft_addr,
        raft_tls_ca: &files.ca,
        raft_tls_cert: &files.cert,
        raft_tls_key: &files.key,
        raft_tls_optional: true,
        rpc_addr: node.rpc_addr,
        block_time: plan.block_time_ms.map(|ms| ms as f64 / 1000.0),
        empty_block_time: plan.team.empty_block_time.map(|time| time.0 as f64 / 1000.0),
        artifacts: plan.team.artifacts.as_deref(),
        faucet: plan.team.faucet_balance().map(format_ether),
        history: plan.state_retention,
        blocks: plan.block_retention,
        distribution: plan.distribution.name(),
        client_name: plan.client_name.as_deref(),
        members: plan.nodes.iter().map(member).collect(),
        http_corsdomain: ["*"],
        http_vhosts: plan.virtual_hosts.clone(),
        ui: true,
        rpc_allow_unprotected_txs: true,
        rpc_txfeecap: 0,
        drain: 0,
        authrpc: &node.authrpc,
    };
    let path = node_config_path(&node.datadir);
    let text = toml::to_string(&config).context("cannot serialise a node's configuration")?;
    blockraft_storage::write_file_durably(&path, text.as_bytes())
        .with_context(|| format!("cannot write {}", path.display()))
}

pub(super) fn node_config_path(datadir: &Path) -> PathBuf {
    datadir.join("node.toml")
}
