//! The cluster address of a chaos run: a forwarder that is paused and restarted, and whose links to
//! the members can stall.

use super::{
    address_history::AddressHistory,
    fault_plan::AddressFault,
    network_proxies::{NetworkConditions, NetworkFaultProxies, ProxiedPort},
    timeline::RunCondition,
};
use anyhow::ensure;
use blockraft_harness::{
    child_process::{ChildProcess, ensure_port_free},
    cluster_harness::{CLUSTER_SETTLE_TIMEOUT, metrics_scraper::fetch_page},
    http_client::HttpEndpoint,
    rpc::JsonRpcClient,
};
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    ops::Range,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};
use tokio::{sync::watch, time::sleep};

/// How long the forwarder may take to name its current member.
const CURRENT_MEMBER_TIMEOUT: Duration = Duration::from_millis(300);
const START_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long the forwarder may drain before it is killed. Without a leader it could take a minute.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The time in which the forwarder passes on a response, or notices a closed connection.
const DELIVERY_TIME: Duration = Duration::from_secs(1);

/// A running forwarder, with the proxies through which it reaches the members.
#[derive(Debug)]
pub(crate) struct ClusterAddress {
    pub(crate) endpoint: HttpEndpoint,
    /// The record to which the clients add their responses, and the faults their periods.
    pub(crate) history: watch::Sender<AddressHistory>,
    /// Whether the forwarder runs with `--discover`, and so uses the replicas too.
    pub(crate) discovers: bool,
    binary: PathBuf,
    log: PathBuf,
    forwarder: Option<ChildProcess>,
    links: NetworkFaultProxies,
    /// The ports of the links. The forwarder's port follows them.
    pub(crate) link_ports: Range<u16>,
    voter_count: usize,
    /// The member that the forwarder has last named as its current one.
    current_member: u64,
}

impl ClusterAddress {
    /// Starts a forwarder that is given the voters, and discovers the replicas. The `link_ports`
    /// lead to the members' RPC ports, which begin at `first_rpc_port`.
    pub(crate) async fn start(
        binary: &Path,
        dir: &Path,
        voter_count: usize,
        link_ports: Range<u16>,
        first_rpc_port: u16,
        masks_positions: bool,
    ) -> anyhow::Result<Self> {
        ensure_port_free(link_ports.end)?;
        let links = NetworkFaultProxies::open(
            if masks_positions { ProxiedPort::RpcWithoutPositions } else { ProxiedPort::Rpc },
            link_ports.end - link_ports.start,
            link_ports.start,
            first_rpc_port,
        )
        .await?;

        let mut address = Self {
            endpoint: HttpEndpoint::localhost(link_ports.end),
            history: watch::Sender::default(),
            discovers: true,
            binary: binary.to_owned(),
            log: dir.join("forwarder.log"),
            forwarder: None,
            links,
            link_ports,
            voter_count,
            current_member: 1,
        };
        address.start_forwarder().await?;
        Ok(address)
    }

    /// Records that conditions hold from now on.
    pub(crate) fn begin(&self, conditions: &[RunCondition]) {
        self.begin_at(conditions, Instant::now());
    }

    /// Records that conditions have held since `from`.
    pub(crate) fn begin_at(&self, conditions: &[RunCondition], from: Instant) {
        self.history.send_modify(|history| history.timeline.begin(conditions, from));
    }

    /// Records that conditions no longer hold.
    pub(crate) fn end(&self, conditions: &[RunCondition]) {
        self.history.send_modify(|history| history.timeline.end(conditions, Instant::now()));
    }

    pub(crate) async fn inject_fault(&mut self, fault: AddressFault) -> anyhow::Result<()> {
        match fault {
            AddressFault::StalledLink => {
                let member = self.find_current_member().await;
                self.stall_links([member].into());
            }
            AddressFault::StalledLinks => {
                self.stall_links((1..=self.link_ports.len() as u64).collect());
                self.abandon_polls().await;
            }
            AddressFault::ForwarderPause => {
                self.begin(&[RunCondition::ForwarderPaused]);
                self.forwarder().send_signal("STOP")?;
            }
            AddressFault::ForwarderRestart => self.restart("TERM").await?,
            AddressFault::ForwarderCrash => self.restart("KILL").await?,
        }
        Ok(())
    }

    /// Ends all faults, and fails if the forwarder has exited.
    pub(crate) fn remove_faults(&mut self) -> anyhow::Result<()> {
        self.stall_links(BTreeSet::new());
        self.forwarder().ensure_running()?;
        self.forwarder().send_signal("CONT")?;
        self.end(&[RunCondition::ForwarderPaused]);
        Ok(())
    }

    /// Stalls the links to exactly these members.
    pub(crate) fn stall_links(&self, members: BTreeSet<u64>) {
        self.links.set_conditions(NetworkConditions {
            inbound_blocked_members: members,
            ..NetworkConditions::default()
        });
    }

    /// Makes the impatient listeners leave their polls. No member may be reachable meanwhile.
    pub(crate) async fn abandon_polls(&self) {
        sleep(DELIVERY_TIME).await;
        self.begin(&[RunCondition::Unreachable]);
        self.end(&[RunCondition::Unreachable]);
        sleep(DELIVERY_TIME).await;
    }

    /// Replaces the forwarder. Every second one runs without `--discover`.
    async fn restart(&mut self, signal: &str) -> anyhow::Result<()> {
        let mut process = self.forwarder.take().expect("the forwarder runs");
        process.ensure_running()?;
        self.begin(&[RunCondition::ForwarderExiting]);
        process.send_signal(signal)?;
        if process.wait(DRAIN_TIMEOUT).await.is_err() {
            process.kill()?;
        }
        // The clients read the last notifications.
        sleep(START_POLL_INTERVAL).await;
        self.end(&[RunCondition::ForwarderExiting]);
        let now = Instant::now();
        self.history.send_modify(|history| history.samples.forwarder.push(now..now, None));

        self.discovers = !self.discovers;
        self.start_forwarder().await
    }

    /// Starts the forwarder, and waits until it listens. All members may be down.
    async fn start_forwarder(&mut self) -> anyhow::Result<()> {
        let mut command = Command::new(&self.binary);
        command.args(["forward", "--cluster-port", &self.link_ports.end.to_string()]);
        command.args(
            self.link_ports.clone().take(self.voter_count).map(|port| format!("127.0.0.1:{port}")),
        );
        if self.discovers {
            command.arg("--discover");
        }
        self.forwarder = Some(ChildProcess::start(&mut command, &self.log)?);

        let deadline = Instant::now() + CLUSTER_SETTLE_TIMEOUT;
        while fetch_page(&self.endpoint, "/forwarder/status").await.is_err() {
            self.forwarder().ensure_running()?;
            ensure!(Instant::now() < deadline, "the forwarder did not start; see forwarder.log");
            sleep(START_POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn forwarder(&mut self) -> &mut ChildProcess {
        self.forwarder.as_mut().expect("the forwarder runs")
    }

    /// Returns the forwarder's current member. During a failover, it is the last known one.
    async fn find_current_member(&mut self) -> u64 {
        let mut client = JsonRpcClient::new(self.endpoint.clone());
        let status = client.call::<Value>("blockraft_status", json!([]));
        if let Ok(Ok(status)) = tokio::time::timeout(CURRENT_MEMBER_TIMEOUT, status).await
            && let Some(id) = status["nodeId"].as_u64()
        {
            self.current_member = id;
        }
        self.current_member
    }
}
