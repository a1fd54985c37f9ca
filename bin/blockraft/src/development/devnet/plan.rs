//! Derives a devnet's configuration from its flags and its directory, and writes its nodes' files.

use super::addresses;
use crate::{
    accounts,
    cli::{AuthRpcArgs, ChainArgs, DevnetArgs, History, MemberArg},
    commands::{
        certificates::{self, MemberFiles},
        engine_api, init,
        last_run::LastRun,
        load,
        node::warn_of_replays,
    },
    development::{
        dev::virtual_hosts,
        fork::LastingFork,
        reopen::{self, OpenedChain},
    },
    system::{
        datadir::devnet_nodes,
        output,
        ports::{self, reachable},
    },
};
use anyhow::Context;
use blockraft_node::Distribution;
use blockraft_primitives::{ClusterGenesis, ClusterOptions, NodeId};
use blockraft_storage::has_chain;
use serde::Serialize;
use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
};

/// The block time in milliseconds if neither a flag nor a genesis file sets one. It is short, but
/// individual blocks remain visible.
const BLOCK_TIME_DEFAULT_MS: u64 = 250;

/// The genesis, accounts and nodes of a devnet.
pub(super) struct Plan {
    pub(super) root: PathBuf,
    pub(super) genesis: ClusterGenesis,
    /// The name of the cluster, for a node whose directory is empty.
    cluster_name: String,
    pub(super) accounts: Vec<accounts::DevAccount>,
    pub(super) mnemonic: String,
    pub(super) nodes: Vec<PlannedNode>,
    /// The nodes' `--block-time`. If it is `None`, the followed chain's block time applies after a
    /// take-over.
    pub(super) block_time_ms: Option<u64>,
    /// Whether `--block-time` is given for an existing chain, whose settings may override it.
    pub(super) checks_block_time: bool,
    pub(super) run: LastRun,
    /// The hosts of the upstreams given with `--follow`.
    pub(super) follows: Vec<String>,
    pub(super) history: History,
    pub(super) blocks: Option<History>,
    pub(super) distribution: Distribution,
    pub(super) client_name: Option<String>,
    virtual_hosts: Vec<String>,
    /// The banner's line about the forked chain.
    pub(super) fork: Option<String>,
    /// The nodes' environment variables. They carry the settings that contain secrets, which must
    /// stay out of the configuration files.
    pub(super) variables: Vec<(&'static str, String)>,
    pub(super) test_key: Option<String>,
    /// The rate of `--load`, in transactions per second.
    pub(super) load: Option<u32>,
    pub(super) exit_with_parent: bool,
}

pub(super) struct PlannedNode {
    pub(super) id: NodeId,
    pub(super) datadir: PathBuf,
    pub(super) raft_addr: SocketAddr,
    pub(super) rpc_addr: SocketAddr,
    pub(super) authrpc: AuthRpcArgs,
}

impl PlannedNode {
    pub(super) fn url(&self) -> String {
        format!("http://{}", reachable(self.rpc_addr))
    }

    pub(super) fn log_path(&self) -> PathBuf {
        self.datadir.join("node.log")
    }
}

impl Plan {
    pub(super) async fn new(args: &DevnetArgs, root: PathBuf) -> anyhow::Result<Self> {
        init::check_kind(&root, true)?;
        anyhow::ensure!(
            !args.follow.is_on()
                || (args.load.is_none() && !args.fork.upstream.has_url() && !args.authrpc.is_on()),
            "with --follow, the devnet imports all blocks from the upstream and builds none: remove --load, \
             --fork-url and --authrpc.*"
        );
        if args.follow.follow_lag.is_some() && !args.follow.is_on() {
            output::warning("--follow-lag is ignored without --follow");
        }
        let existing: Vec<_> = devnet_nodes(&root).collect();
        let first_datadir =
            existing.first().map_or_else(|| root.join("node-1"), |(_, path)| path.clone());
        let OpenedChain { genesis, mut accounts, mnemonic, run: mut last_run } =
            reopen::open(&root, &first_datadir, &args.chain, &args.key, |accounts| {
                new_genesis(args, accounts)
            })?;
        let configured = existing.iter().rfind(|(_, datadir)| config_path(datadir).exists());
        let initial = configured.map(|(id, _)| *id).or(args.nodes);
        let recorded_count = last_run
            .node_count
            .filter(|count| *count > 0)
            .or(initial)
            .unwrap_or(DevnetArgs::NODE_COUNT_DEFAULT);
        last_run.node_count = Some(recorded_count);
        let local_addr = SocketAddr::new(args.host, args.first_port());
        let chain = LastingFork::of_development(
            &args.fork,
            &args.chain,
            genesis,
            &accounts,
            &first_datadir,
            local_addr,
        )
        .await?;
        let fork = chain.summary();
        let genesis = chain.genesis;
        warn_of_replays(&genesis, local_addr);
        let test_key = args.key.parse()?.and_then(|_| args.key.test_key.clone());
        let mut variables = args.fork.upstream.variables();
        variables.extend(args.key.test_key.clone().map(|key| ("BLOCKRAFT_TEST_KEY", key)));
        args.key.parse_admin_key()?;
        variables.extend(args.key.admin_key.clone().map(|key| ("BLOCKRAFT_ADMIN_KEY", key)));
        let keys: Vec<_> = accounts.iter().map(|account| account.private_key.to_string()).collect();
        // A following node has no pool to take the nonces of its own transactions from.
        let has_signers = !args.follow.is_on() && !keys.is_empty();
        variables.extend(has_signers.then(|| ("BLOCKRAFT_DEVNET_KEYS", keys.join(","))));
        variables.extend(args.follow.variables());
        // An inherited variable would override the flag, which is in the nodes' files.
        let hosts = args.http_vhosts.as_ref().map(|hosts| hosts.join(","));
        variables.extend(hosts.map(|hosts| ("BLOCKRAFT_HTTP_VHOSTS", hosts)));
        let follows =
            args.follow.options(local_addr)?.upstreams.iter().map(|it| it.host()).collect();
        accounts::read_balances(&genesis.accounts, &mut accounts);
        let authrpc = engine_api::shared(&args.authrpc, &root)?;
        let nodes = (0..)
            .zip(addresses::node_ports(args, args.nodes.unwrap_or(recorded_count))?)
            .map(|(offset, (rpc_port, raft_port)): (u16, _)| {
                let id = NodeId::from(offset) + 1;
                Ok(PlannedNode {
                    id,
                    datadir: root.join(format!("node-{id}")),
                    raft_addr: ports::loopback(raft_port, 0)?,
                    rpc_addr: SocketAddr::new(args.host, rpc_port),
                    authrpc: engine_api::of_node(&authrpc, offset)?,
                })
            })
            .collect::<anyhow::Result<_>>()?;
        let block_time_ms = args.chain.block_time.map(|time| time.0);
        let block_time_ms = block_time_ms
            .or_else(|| (!args.follow.is_on()).then_some(genesis.options.block_time_ms));
        let builds_blocks = !args.authrpc.is_on() && !args.follow.is_on();
        // The block interval hides the round trip to the partition owners.
        let has_block_time = builds_blocks && block_time_ms > Some(0);
        let default = if has_block_time { Distribution::Always } else { Distribution::Auto };
        Ok(Self {
            block_time_ms,
            checks_block_time: builds_blocks
                && args.chain.block_time.is_some()
                && !existing.is_empty(),
            run: last_run,
            follows,
            root,
            genesis,
            cluster_name: init::cluster_name(&first_datadir),
            accounts,
            mnemonic,
            nodes,
            history: History::within(args.chain.history, args.chain.blocks, History::Full)?,
            blocks: args.chain.blocks,
            distribution: args.distribution.map_or(default, Distribution::from),
            client_name: args.client_name.clone(),
            virtual_hosts: virtual_hosts(args.host, args.http_vhosts.as_deref()),
            fork,
            variables,
            test_key,
            load: args.load,
            exit_with_parent: args.exit_with_parent,
        })
    }

    pub(super) fn node(&self, id: NodeId) -> Option<&PlannedNode> {
        self.nodes.iter().find(|node| node.id == id)
    }

    /// Returns the paths of the nodes' log files, separated by commas.
    pub(super) fn log_paths(&self) -> String {
        let paths = self.nodes.iter().map(|node| node.log_path().display().to_string());
        paths.collect::<Vec<_>>().join(", ")
    }

    /// Returns the command that starts a node without the devnet's help. Secrets are placeholders.
    pub(super) fn manual_command(&self, node: &PlannedNode) -> String {
        let config = output::shell_word(config_path(&node.datadir));
        let mut command = format!("blockraft node --config {config}");
        for (variable, flag) in [
            ("BLOCKRAFT_TEST_KEY", " --test-key KEY"),
            ("BLOCKRAFT_ADMIN_KEY", " --admin-key KEY"),
            ("BLOCKRAFT_FOLLOW", " --follow URL"),
            ("BLOCKRAFT_FORK_URL", " --fork-url URL"),
        ] {
            if self.variables.iter().any(|(name, _)| *name == variable) {
                command.push_str(flag);
            }
        }
        command
    }

    /// Prepares the nodes' directories, and writes the files of this run.
    pub(super) fn write_files(&self) -> anyhow::Result<()> {
        self.nodes.iter().try_for_each(|node| self.prepare_directory(node))?;
        self.run.write(&self.root);
        let ids: Vec<NodeId> = self.nodes.iter().map(|node| node.id).collect();
        for (node, files) in self.nodes.iter().zip(&self.certificates(&ids)?) {
            write_config(node, files, self)?;
        }
        Ok(())
    }

    /// Creates the files that a stopped node lacks. After its directory was emptied, it joins with
    /// the genesis and downloads the chain from the others.
    pub(super) fn restore_files(&self, node: &PlannedNode) -> anyhow::Result<()> {
        if !has_chain(&node.datadir) {
            self.prepare_directory(node)?;
        }
        let files = self.certificates(&[node.id])?;
        if !config_path(&node.datadir).exists() {
            write_config(node, &files[0], self)?;
        }
        Ok(())
    }

    fn prepare_directory(&self, node: &PlannedNode) -> anyhow::Result<()> {
        let recorded = has_chain(&node.datadir).then(|| init::cluster_name(&node.datadir));
        let name = recorded.as_ref().unwrap_or(&self.cluster_name);
        reopen::prepare(&node.datadir, &self.genesis, node.id, name)
    }

    fn certificates(&self, ids: &[NodeId]) -> anyhow::Result<Vec<MemberFiles>> {
        certificates::make_missing(&self.root.join("certificates"), ids, certificates::DAYS_LONG)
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
    let faucet = (args.load.is_some() && accounts::are_public(accounts)).then(load::faucet);
    let funded: Vec<_> = accounts.iter().cloned().chain(faucet).collect();
    if args.follow.is_on() {
        followed_genesis(args, &funded, block_time_ms)
    } else {
        init::development_genesis(&args.chain, &funded, block_time_ms)
    }
}

/// Returns the genesis of a devnet with `--follow`: the named file as it is, or that of `dev`
/// without the development mode.
fn followed_genesis(
    args: &DevnetArgs,
    funded: &[accounts::DevAccount],
    block_time_ms: Option<u64>,
) -> anyhow::Result<ClusterGenesis> {
    let ChainArgs { genesis: file, hardfork, chain_id, gas_limit, .. } = &args.chain;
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
struct ConfigFile<'a> {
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
    history: History,
    blocks: Option<History>,
    distribution: &'a str,
    members: Vec<MemberArg>,
    client_name: Option<&'a str>,
    /// The allowed CORS origins. A development chain allows all.
    http_corsdomain: [&'a str; 1],
    #[serde(skip_serializing_if = "Vec::is_empty")]
    http_vhosts: Vec<String>,
    /// Whether the node serves the cluster's live page.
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

fn write_config(node: &PlannedNode, files: &MemberFiles, plan: &Plan) -> anyhow::Result<()> {
    let member = |n: &PlannedNode| MemberArg {
        id: n.id,
        raft_addr: n.raft_addr.to_string(),
        rpc_addr: reachable(n.rpc_addr).to_string(),
    };
    let config = ConfigFile {
        datadir: &node.datadir,
        node_id: node.id,
        raft_addr: node.raft_addr,
        raft_tls_ca: &files.ca,
        raft_tls_cert: &files.cert,
        raft_tls_key: &files.key,
        raft_tls_optional: true,
        rpc_addr: node.rpc_addr,
        block_time: plan.block_time_ms.map(|ms| ms as f64 / 1000.0),
        history: plan.history,
        blocks: plan.blocks,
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
    let path = config_path(&node.datadir);
    let text = toml::to_string(&config).context("cannot serialise a node's configuration")?;
    blockraft_storage::write_file(&path, text.as_bytes())
        .with_context(|| format!("cannot write {}", path.display()))
}

pub(super) fn config_path(datadir: &Path) -> PathBuf {
    datadir.join("node.toml")
}
