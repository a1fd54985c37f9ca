//! Runs the systems under test side by side. They have the same accounts and contracts, and receive
//! the same signed transactions for each block.

use super::{
    ExperimentPlan,
    cluster_members::ClusterMembers,
    external_cluster::ExternalCluster,
    remaining_time::ExperimentProgress,
    serial_reference::SerialExecutionOracle,
    system_under_test::{BlockMeasurement, BlockMeasurementLevel, SystemUnderTest},
};
use alloy_primitives::{Address, B256, U64, U256, keccak256};
use alloy_signer_local::PrivateKeySigner;
use anyhow::Context;
use blockraft_harness::{
    cluster_harness::{self, cgroup::CgroupTree},
    genesis::{CHAIN_ID, genesis_without_blobs},
    local_cluster::LocalClusterConfig,
    stdout::BenchOutputFormat,
    workload_file::SignedTx,
    workload_generator::{
        UnsignedCall,
        conflict_patterns::{TokenHolderTransfer, TransferConflictParams, TxConflictStatistics},
        sign_calls,
        wallet_voting_calls::WorkloadContractVariant,
    },
};
use rayon::prelude::*;
use serde_json::json;
use std::{fs, path::Path};
use tempfile::TempDir;

/// The name of the baseline: one node with one thread.
pub(super) const SERIAL_SYSTEM_NAME: &str = "serial";
/// Balance that each sending account (holder) gets to pay fees, in wei.
const HOLDER_BALANCE_WEI: u128 = 1_000_000 * 1_000_000_000_000_000_000;
/// Offset by which the range of sending accounts shifts from one block to the next.
const HOLDER_STRIDE: usize = 37;

/// The resources that all experiments share.
pub(super) struct ExperimentContext<'a> {
    pub(super) plan: &'a ExperimentPlan,
    pub(super) progress: &'a ExperimentProgress,
    pub(super) format: BenchOutputFormat,
    /// The control groups for CPU quotas; `None` if quotas are unavailable or switched off.
    pub(super) cgroups: Option<CgroupTree>,
    pub(super) hosts: Option<&'a ExternalCluster>,
    /// Parent of all data directories.
    pub(super) dir: &'a Path,
    /// Folder to which the nodes' logs are copied if an experiment fails.
    pub(super) failure_log_dir: &'a Path,
    /// Number of node processes started so far, from which their cgroups get unique names.
    pub(super) started_process_count: usize,
}

/// The configuration of a system under test: a single node or a cluster.
#[derive(Clone, Debug)]
pub(super) struct SystemUnderTestConfig {
    pub(super) name: String,
    /// Number of node processes; `None` stands for the external cluster given with `--hosts`.
    pub(super) members: Option<u16>,
    /// Execution threads of each member.
    pub(super) threads: usize,
    /// The nodes' `--distribution` flag, which selects when the leader shares execution with other
    /// members.
    pub(super) distribution: &'static str,
}

/// The options that apply to all systems of an experiment session.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExperimentSessionOptions<'a> {
    pub(super) variants: &'a [WorkloadContractVariant],
    /// CPU quota of each node during a measurement, in percent of a core.
    pub(super) cpu_quota_percent: Option<u64>,
    /// Whether members are killed, in which case the default election timeout applies. Otherwise
    /// the timeout is long, so that a busy member is not replaced.
    pub(super) has_crashes: bool,
}

/// The workload variant, transaction count and conflict level of a measured block.
#[derive(Clone, Copy, Debug)]
pub(super) struct BenchmarkBlockParams {
    pub(super) variant: WorkloadContractVariant,
    pub(super) tx_count: usize,
    pub(super) conflict_percent: u8,
}

/// The block measurements of all compared systems for one workload, block size and conflict level.
/// They make one point of a plot.
#[derive(Debug)]
pub(super) struct PlotPointSamples {
    pub(super) shape: BenchmarkBlockParams,
    pub(super) has_quota: bool,
    /// Statistics of the transaction conflicts in each repetition's block.
    pub(super) conflicts: Vec<TxConflictStatistics>,
    /// The name and the block measurements of each system under test.
    pub(super) samples: Vec<(String, Vec<BlockMeasurement>)>,
}

/// The running nodes and clusters that an experiment compares, and the accounts that send to them.
/// Dropping it kills their processes and removes their data.
pub(super) struct ExperimentSession {
    pub(super) systems: Vec<SystemUnderTest>,
    signers: Vec<PrivateKeySigner>,
    holders: Vec<Address>,
    nonces: Vec<u64>,
    contracts: Vec<(WorkloadContractVariant, Address)>,
    chain_id: u64,
    /// The random seed from which the last block's transfers were generated.
    seed: u64,
    /// Parent of the systems' data directories. It is declared after the systems, so that it is
    /// removed after they have exited.
    dir: TempDir,
}

impl SystemUnderTestConfig {
    /// Returns the configuration of a single node.
    pub(super) fn single_node(name: &str, threads: usize) -> Self {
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
        Self { distribution: "off", ..Self::single_node(SERIAL_SYSTEM_NAME, 1) }
    }
}

impl PlotPointSamples {
    /// Returns the block measurements of the named system under test; none if it did not run.
    pub(super) fn system_samples(&self, system: &str) -> &[BlockMeasurement] {
        self.samples.iter().find(|(name, _)| name == system).map_or(&[], |(_, samples)| samples)
    }
}

impl ExperimentContext<'_> {
    /// Starts the systems under test, runs an experiment on them, and stops them. The logs of a
    /// failed experiment are kept.
    pub(super) async fn with_session<T>(
        &mut self,
        configs: &[SystemUnderTestConfig],
        options: ExperimentSessionOptions<'_>,
        experiment: impl AsyncFnOnce(&mut ExperimentSession) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let mut session = self.new_session().await?;
        let result = match self.start_systems(&mut session, configs, options).await {
            Ok(()) => experiment(&mut session).await,
            Err(error) => Err(error),
        };
        if result.is_err() && copy_logs(session.dir.path(), self.failure_log_dir).is_ok() {
            self.format.print_progress(format_args!(
                "the logs of the nodes are in {}",
                self.failure_log_dir.display()
            ));
        }
        result
    }

    async fn new_session(&self) -> anyhow::Result<ExperimentSession> {
        // The holders are new to a running chain, so that their nonces start at zero in all
        // systems.
        let (salt, chain_id) = match self.hosts {
            Some(hosts) => {
                (hosts.connect().await?.wait_for_leader().await?.block_hash, hosts.chain_id)
            }
            None => (B256::ZERO, CHAIN_ID),
        };
        let signer = |index: usize| {
            let key = keccak256([b"blockraft paper", &salt[..], &index.to_be_bytes()].concat());
            PrivateKeySigner::from_bytes(&key)
        };
        let signers: Vec<_> =
            (0..self.plan.holder_count()).into_par_iter().map(signer).collect::<Result<_, _>>()?;
        Ok(ExperimentSession {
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

    /// Starts the systems under test, deploys the contracts, and runs one warm-up block for each
    /// workload variant.
    async fn start_systems(
        &mut self,
        session: &mut ExperimentSession,
        configs: &[SystemUnderTestConfig],
        options: ExperimentSessionOptions<'_>,
    ) -> anyhow::Result<()> {
        let deployments: Vec<_> =
            options.variants.iter().map(|v| session.sign_deployment(*v)).collect();
        let mut port = self.plan.port;
        for config in configs {
            let prepared = async {
                let mut nodes = match (config.members, self.hosts) {
                    (Some(count), _) => {
                        self.start_nodes(session, config, count, port, options).await?
                    }
                    (None, hosts) => hosts.context("this measurement needs an external cluster: specify its members with --hosts")?.connect().await?,
                };
                let reference = prepare_chain(&mut nodes, &session.holders, &deployments).await?;
                anyhow::Ok((nodes, reference))
            };
            let name = config.name.clone();
            let (nodes, reference) =
                prepared.await.with_context(|| format!("cannot start {name}"))?;
            session.systems.push(SystemUnderTest {
                name,
                nodes,
                reference,
                cpu_quota_percent: options.cpu_quota_percent,
            });
            port += config.members.unwrap_or(0);
        }
        for &variant in options.variants {
            session
                .measure_point(
                    "warm-up",
                    self.plan.default_block_shape(variant),
                    1,
                    BlockMeasurementLevel::BlockTime,
                )
                .await?;
        }
        Ok(())
    }

    async fn start_nodes(
        &mut self,
        session: &ExperimentSession,
        config: &SystemUnderTestConfig,
        voter_count: u16,
        first_rpc_port: u16,
        options: ExperimentSessionOptions<'_>,
    ) -> anyhow::Result<ClusterMembers> {
        let dir = session.dir.path().join(config.name.replace(' ', "-"));
        fs::create_dir(&dir)?;
        let mut genesis_json = genesis_without_blobs(include_str!("../../../genesis/dev.json"));
        genesis_json["config"]["chainId"] = json!(session.chain_id);
        genesis_json["config"]["blockraft"]["development"] = json!(true);
        // Blocks stay below the gas target, so the base fee does not rise.
        genesis_json["gasLimit"] = json!(U64::from(2 * self.plan.largest_block_gas()));
        let genesis = dir.join("genesis.json");
        fs::write(&genesis, genesis_json.to_string())?;
        let SystemUnderTestConfig { threads, distribution, .. } = config;
        let mut settings = format!("distribution = \"{distribution}\"\nthreads = {threads}\n");
        settings.extend((!options.has_crashes).then_some(cluster_harness::SLOW_ELECTION_SETTINGS));
        let mut groups = Vec::new();
        if let Some(all) = self.cgroups.as_mut().filter(|_| options.cpu_quota_percent.is_some()) {
            for _ in 0..voter_count {
                self.started_process_count += 1;
                groups.push(all.create_child(&format!("node{}", self.started_process_count))?);
            }
        }
        let plan = LocalClusterConfig {
            binary: &self.plan.binary,
            genesis: &genesis,
            dir: &dir,
            voter_count,
            first_rpc_port,
            first_raft_proxy_port: None,
            member_envs: Vec::new(),
            extra_settings: &settings,
            cgroup_files: groups.iter().map(|group| vec![group.procs_file()]).collect(),
        };
        ClusterMembers::start(&plan, groups).await
    }
}

impl ExperimentSession {
    /// Signs the transactions of the next block. Each block has different transfers, and every
    /// system must receive it.
    pub(super) fn sign_next_block(
        &mut self,
        shape: BenchmarkBlockParams,
    ) -> anyhow::Result<(Vec<SignedTx>, TxConflictStatistics)> {
        let BenchmarkBlockParams { variant, tx_count, conflict_percent } = shape;
        self.seed = self.seed.wrapping_add(1);
        let holder_count_max = self.holders.len();
        let seed = self.seed;
        let transfers = TransferConflictParams {
            transfer_count: tx_count,
            conflict_percent,
            group_count: None,
            holder_count_max,
            seed,
        }
        .generate_transfers()?;
        let contract = self.contracts.iter().find(|(deployed, _)| *deployed == variant);
        let (_, address) = contract.expect("the session has deployed its variants");
        // A high conflict level uses few holders. With the same ones in every block, their
        // partitions would decide the whole point.
        let first = (seed % holder_count_max as u64) as usize * HOLDER_STRIDE;
        let shift = |index: usize| (first + index) % holder_count_max;
        let shifted =
            |t: &TokenHolderTransfer| TokenHolderTransfer { from: shift(t.from), to: shift(t.to) };
        let transfers: Vec<_> = transfers.iter().map(shifted).collect();
        let calls = variant.measured_calls(*address, &self.holders, &transfers);
        Ok((self.sign(calls), TxConflictStatistics::from_transfers(&transfers)))
    }

    /// Measures one plot point on all systems under test. In each repetition they get the same
    /// block, and a different system goes first. Errors name the point.
    pub(super) async fn measure_point(
        &mut self,
        label: &str,
        shape: BenchmarkBlockParams,
        repeats: usize,
        detail: BlockMeasurementLevel,
    ) -> anyhow::Result<PlotPointSamples> {
        let samples = self.systems.iter().map(|system| (system.name.clone(), Vec::new()));
        let has_quota = self.systems.iter().any(|system| system.cpu_quota_percent.is_some());
        let mut point = PlotPointSamples {
            shape,
            has_quota,
            conflicts: Vec::new(),
            samples: samples.collect(),
        };
        for repetition in 0..repeats {
            let (txs, conflicts) = self.sign_next_block(shape)?;
            point.conflicts.push(conflicts);
            for offset in 0..self.systems.len() {
                let index = (repetition + offset) % self.systems.len();
                let sample = self.systems[index].measure_block(&txs, detail).await;
                let (name, samples) = &mut point.samples[index];
                let describe_sample = || {
                    format!("{label} ({}), {name}, repetition {}", shape.variant, repetition + 1)
                };
                samples.push(sample.with_context(describe_sample)?);
            }
        }
        Ok(point)
    }

    /// Signs the transactions that deploy a workload contract and give all accounts (holders) their
    /// initial balance in it.
    fn sign_deployment(&mut self, variant: WorkloadContractVariant) -> Vec<SignedTx> {
        let address = self.holders[0].create(self.nonces[0]);
        self.contracts.push((variant, address));
        self.sign(variant.setup_calls(address, &self.holders))
    }

    fn sign(&mut self, calls: Vec<UnsignedCall>) -> Vec<SignedTx> {
        sign_calls(&self.signers, &mut self.nonces, self.chain_id, calls)
    }
}

/// Pauses mining, funds the sending accounts and mines the contract deployments. Returns the serial
/// executor on the resulting state.
async fn prepare_chain(
    nodes: &mut ClusterMembers,
    holders: &[Address],
    deployments: &[Vec<SignedTx>],
) -> anyhow::Result<SerialExecutionOracle> {
    nodes.call_leader_with_retries("evm_setIntervalMining", json!([0])).await?;
    nodes
        .call_leader_with_retries(
            "anvil_setBalance",
            json!([holders, U256::from(HOLDER_BALANCE_WEI)]),
        )
        .await?;
    let leader = nodes.wait_for_leader().await?.node_id;
    for txs in deployments {
        nodes.fill_pool(leader, txs).await?;
        nodes.call_leader_with_retries("evm_mine", json!([])).await?;
        nodes.wait_for_head().await?;
    }
    SerialExecutionOracle::download(nodes.client(leader)).await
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
