//! Runs the systems under test side by side. They have the same accounts and contracts, and receive
//! the same signed transactions for each block.

use super::{
    Plan,
    hosts::Hosts,
    nodes::Nodes,
    progress::Progress,
    reference::Reference,
    system::{Detail, Sample, System},
};
use crate::{
    cluster::ClusterPlan,
    generate::{
        Call,
        conflicts::{Conflicts, Pattern, Transfer},
        contracts::Variant,
        sign_all,
    },
    genesis::{CHAIN_ID, without_blobs},
    output::Format,
    scenario::{self, cgroup::Groups},
    workload::SignedTx,
};
use alloy_primitives::{Address, B256, U64, U256, keccak256};
use alloy_signer_local::PrivateKeySigner;
use anyhow::Context;
use rayon::prelude::*;
use serde_json::json;
use std::{fs, path::Path};
use tempfile::TempDir;

/// The name of the baseline: one node with one thread.
pub(super) const SERIAL: &str = "serial";
/// Wei that each holder gets for fees.
const BALANCE: u128 = 1_000_000 * 1_000_000_000_000_000_000;
/// Offset by which the range of sending accounts shifts from one block to the next.
const HOLDER_STRIDE: usize = 37;

/// The resources that all experiments share.
pub(super) struct Lab<'a> {
    pub(super) plan: &'a Plan,
    pub(super) progress: &'a Progress,
    pub(super) format: Format,
    /// The control groups for CPU quotas; `None` if quotas are unavailable or switched off.
    pub(super) groups: Option<Groups>,
    pub(super) hosts: Option<&'a Hosts>,
    /// Parent of all data directories.
    pub(super) dir: &'a Path,
    /// Folder for the logs of a session that fails.
    pub(super) logs: &'a Path,
    /// Number of processes that were started, which names their control groups.
    pub(super) started: usize,
}

/// The configuration of a system under test: a single node or a cluster.
#[derive(Clone, Debug)]
pub(super) struct Setup {
    pub(super) name: String,
    /// Number of processes; `None` stands for the cluster of `--hosts`.
    pub(super) members: Option<u16>,
    /// Execution threads of each member.
    pub(super) threads: usize,
    /// The value of `--distribution`.
    pub(super) distribution: &'static str,
}

/// The options that apply to all systems of an experiment session.
#[derive(Clone, Copy, Debug)]
pub(super) struct Conditions<'a> {
    pub(super) variants: &'a [Variant],
    /// Percent of a core that each process has while it is timed.
    pub(super) quota: Option<u64>,
    /// Whether members are killed, in which case the default election timeout applies. Otherwise
    /// the timeout is long, so that a busy member is not replaced.
    pub(super) has_crashes: bool,
}

/// The workload variant, transaction count and conflict level of a measured block.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shape {
    pub(super) variant: Variant,
    pub(super) count: usize,
    pub(super) percent: u8,
}

/// The samples of all systems for one block shape, which make one point of a plot.
#[derive(Debug)]
pub(super) struct Point {
    pub(super) shape: Shape,
    pub(super) has_quota: bool,
    /// Statistics of the transaction conflicts in each repetition's block.
    pub(super) conflicts: Vec<Conflicts>,
    /// The name and the samples of each system.
    pub(super) samples: Vec<(String, Vec<Sample>)>,
}

/// The running systems of an experiment, and the accounts that send to them. Dropping it kills
/// their processes and removes their data.
pub(super) struct Session {
    pub(super) systems: Vec<System>,
    signers: Vec<PrivateKeySigner>,
    holders: Vec<Address>,
    nonces: Vec<u64>,
    contracts: Vec<(Variant, Address)>,
    chain_id: u64,
    /// The seed of the last block.
    seed: u64,
    /// Parent of the systems' data directories. It is declared after the systems, so that it is
    /// removed after they have exited.
    dir: TempDir,
}

impl Setup {
    /// Returns the configuration of a single node.
    pub(super) fn node(name: &str, threads: usize) -> Self {
        Self { name: name.to_owned(), members: Some(1), threads, distribution: "auto" }
    }

    /// Returns the configuration of a cluster that distributes the execution of every block, and
    /// whose members have one thread each.
    pub(super) fn cluster(name: &str, members: Option<u16>) -> Self {
        Self { name: name.to_owned(), members, threads: 1, distribution: "always" }
    }

    /// Returns the configuration of the serial baseline: one node with one thread, and no planning
    /// or work sharing.
    pub(super) fn serial() -> Self {
        Self { distribution: "off", ..Self::node(SERIAL, 1) }
    }
}

impl Point {
    /// Returns the samples of a system; none if it did not run.
    pub(super) fn of(&self, system: &str) -> &[Sample] {
        self.samples.iter().find(|(name, _)| name == system).map_or(&[], |(_, samples)| samples)
    }
}

impl Lab<'_> {
    /// Starts systems, runs an experiment on them, and stops them. The logs of a failed experiment
    /// are kept.
    pub(super) async fn with_session<T>(
        &mut self,
        configs: &[Setup],
        options: Conditions<'_>,
        experiment: impl AsyncFnOnce(&mut Session) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let mut session = self.new_session().await?;
        let result = match self.start(&mut session, configs, options).await {
            Ok(()) => experiment(&mut session).await,
            Err(error) => Err(error),
        };
        if result.is_err() && copy_logs(session.dir.path(), self.logs).is_ok() {
            self.format.note(format_args!("the logs of the nodes are in {}", self.logs.display()));
        }
        result
    }

    async fn new_session(&self) -> anyhow::Result<Session> {
        // The holders are new to a running chain, so that their nonces start at zero in all
        // systems.
        let (salt, chain_id) = match self.hosts {
            Some(hosts) => (hosts.connect().await?.leader().await?.block_hash, hosts.chain_id),
            None => (B256::ZERO, CHAIN_ID),
        };
        let signer = |index: usize| {
            let key = keccak256([b"blockraft paper", &salt[..], &index.to_be_bytes()].concat());
            PrivateKeySigner::from_bytes(&key)
        };
        let signers: Vec<_> =
            (0..self.plan.holders()).into_par_iter().map(signer).collect::<Result<_, _>>()?;
        Ok(Session {
            systems: Vec::new(),
            holders: signers.iter().map(PrivateKeySigner::address).collect(),
            nonces: vec![0; signers.len()],
            signers,
            contracts: Vec::new(),
            chain_id,
            seed: self.plan.seed,
            dir: TempDir::new_in(self.dir)?,
        })
    }

    /// Starts the systems, deploys the contracts, and runs one block of each so that no measured
    /// block is the first.
    async fn start(
        &mut self,
        session: &mut Session,
        configs: &[Setup],
        options: Conditions<'_>,
    ) -> anyhow::Result<()> {
        let deployments: Vec<_> = options.variants.iter().map(|v| session.deploy(*v)).collect();
        let mut port = self.plan.port;
        for config in configs {
            let prepared = async {
                let mut nodes = match (config.members, self.hosts) {
                    (Some(count), _) => {
                        self.start_nodes(session, config, count, port, options).await?
                    }
                    (None, hosts) => hosts.context("this measurement needs an external cluster: specify its members with --hosts")?.connect().await?,
                };
                let reference = prepare(&mut nodes, &session.holders, &deployments).await?;
                anyhow::Ok((nodes, reference))
            };
            let name = config.name.clone();
            let (nodes, reference) =
                prepared.await.with_context(|| format!("cannot start {name}"))?;
            session.systems.push(System { name, nodes, reference, quota: options.quota });
            port += config.members.unwrap_or(0);
        }
        for &variant in options.variants {
            session.measure("warm-up", self.plan.shape(variant), 1, Detail::Time).await?;
        }
        Ok(())
    }

    async fn start_nodes(
        &mut self,
        session: &Session,
        config: &Setup,
        count: u16,
        port: u16,
        options: Conditions<'_>,
    ) -> anyhow::Result<Nodes> {
        let dir = session.dir.path().join(config.name.replace(' ', "-"));
        fs::create_dir(&dir)?;
        let mut genesis_json = without_blobs(include_str!("../../../genesis/dev.json"));
        genesis_json["config"]["chainId"] = json!(session.chain_id);
        genesis_json["config"]["blockraft"]["development"] = json!(true);
        // Blocks stay below the gas target, so the base fee does not rise.
        genesis_json["gasLimit"] = json!(U64::from(2 * self.plan.block_gas()));
        let genesis = dir.join("genesis.json");
        fs::write(&genesis, genesis_json.to_string())?;
        let Setup { threads, distribution, .. } = config;
        let mut settings = format!("distribution = \"{distribution}\"\nthreads = {threads}\n");
        settings.extend((!options.has_crashes).then_some(scenario::SETTINGS));
        let mut groups = Vec::new();
        if let Some(all) = self.groups.as_mut().filter(|_| options.quota.is_some()) {
            for _ in 0..count {
                self.started += 1;
                groups.push(all.make(&format!("node{}", self.started))?);
            }
        }
        let plan = ClusterPlan {
            binary: &self.plan.binary,
            genesis: &genesis,
            dir: &dir,
            count,
            port,
            raft_proxy: None,
            env: Vec::new(),
            settings: &settings,
            join: groups.iter().map(|group| vec![group.procs()]).collect(),
        };
        Nodes::start(&plan, groups).await
    }
}

impl Session {
    /// Signs the transactions of the next block. Each block has different transfers, and every
    /// system must receive it.
    pub(super) fn next_block(
        &mut self,
        shape: Shape,
    ) -> anyhow::Result<(Vec<SignedTx>, Conflicts)> {
        let Shape { variant, count, percent } = shape;
        self.seed = self.seed.wrapping_add(1);
        let holders_max = self.holders.len();
        let seed = self.seed;
        let transfers = Pattern { count, percent, groups: None, holders_max, seed }.transfers()?;
        let contract = self.contracts.iter().find(|(deployed, _)| *deployed == variant);
        let (_, address) = contract.expect("the session has deployed its variants");
        // A high conflict level uses few holders. With the same ones in every block, their
        // partitions would decide the whole point.
        let first = (seed % holders_max as u64) as usize * HOLDER_STRIDE;
        let shift = |index: usize| (first + index) % holders_max;
        let shifted = |t: &Transfer| Transfer { from: shift(t.from), to: shift(t.to) };
        let transfers: Vec<_> = transfers.iter().map(shifted).collect();
        let calls = variant.calls(*address, &self.holders, &transfers);
        Ok((self.sign(calls), Conflicts::of(&transfers)))
    }

    /// Measures one point. In each repetition all systems get the same block, and another system
    /// goes first. Errors name the point.
    pub(super) async fn measure(
        &mut self,
        label: &str,
        shape: Shape,
        repeats: usize,
        detail: Detail,
    ) -> anyhow::Result<Point> {
        let samples = self.systems.iter().map(|system| (system.name.clone(), Vec::new()));
        let has_quota = self.systems.iter().any(|system| system.quota.is_some());
        let mut point =
            Point { shape, has_quota, conflicts: Vec::new(), samples: samples.collect() };
        for repetition in 0..repeats {
            let (txs, conflicts) = self.next_block(shape)?;
            point.conflicts.push(conflicts);
            for offset in 0..self.systems.len() {
                let index = (repetition + offset) % self.systems.len();
                let sample = self.systems[index].measure(&txs, detail).await;
                let (name, samples) = &mut point.samples[index];
                let describe_sample = || {
                    format!("{label} ({}), {name}, repetition {}", shape.variant, repetition + 1)
                };
                samples.push(sample.with_context(describe_sample)?);
            }
        }
        Ok(point)
    }

    /// Signs the transactions that deploy a variant and register all holders.
    fn deploy(&mut self, variant: Variant) -> Vec<SignedTx> {
        let address = self.holders[0].create(self.nonces[0]);
        self.contracts.push((variant, address));
        self.sign(variant.setup_calls(address, &self.holders))
    }

    fn sign(&mut self, calls: Vec<Call>) -> Vec<SignedTx> {
        sign_all(&self.signers, &mut self.nonces, self.chain_id, calls)
    }
}

/// Pauses mining, funds the holders and mines the deployments. Returns the serial executor on the
/// resulting state.
async fn prepare(
    nodes: &mut Nodes,
    holders: &[Address],
    deployments: &[Vec<SignedTx>],
) -> anyhow::Result<Reference> {
    nodes.command("evm_setIntervalMining", json!([0])).await?;
    nodes.command("anvil_setBalance", json!([holders, U256::from(BALANCE)])).await?;
    let leader = nodes.leader().await?.node_id;
    for txs in deployments {
        nodes.fill_pool(leader, txs).await?;
        nodes.command("evm_mine", json!([])).await?;
        nodes.wait_for_head().await?;
    }
    Reference::download(nodes.client(leader)).await
}

/// Copies the logs of all systems of a session into one folder.
fn copy_logs(session: &Path, to: &Path) -> std::io::Result<()> {
    fs::create_dir_all(to)?;
    for system in fs::read_dir(session)? {
        let system = system?;
        for file in fs::read_dir(system.path())? {
            let file = file?;
            if file.path().extension().is_some_and(|extension| extension == "log") {
                let name =
                    format!("{}-{}", system.file_name().display(), file.file_name().display());
                fs::copy(file.path(), to.join(name))?;
            }
        }
    }
    Ok(())
}
