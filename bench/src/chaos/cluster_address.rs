//! The cluster address of a chaos run: a forwarder whose links to the voters can stall.

use super::{
    fault_plan::AddressFault,
    network_proxies::{NetworkConditions, NetworkFaultProxies, ProxiedPort},
};
use crate::{
    child_process::ChildProcess, http_client::HttpEndpoint, node_launcher::NodeLauncher,
    rpc::JsonRpcClient,
};
use serde_json::{Value, json};
use std::{
    path::Path,
    time::{Duration, Instant},
};
use tokio::sync::watch;

/// Distance from the members' RPC ports to the ports of their proxies. The forwarder's port follows
/// those.
const RPC_PROXY_PORT_OFFSET: u16 = 300;
/// How long the forwarder may take to name its current member.
const CURRENT_MEMBER_TIMEOUT: Duration = Duration::from_millis(300);

/// A running forwarder, with the proxies through which it reaches the voters.
#[derive(Debug)]
pub(crate) struct ClusterAddress {
    pub(crate) endpoint: HttpEndpoint,
    /// The periods in which the forwarder was suspended, which do not count as a client's wait.
    pub(crate) pauses: watch::Sender<Vec<ForwarderPause>>,
    forwarder: ChildProcess,
    links: NetworkFaultProxies,
    voter_count: u64,
    /// The member that the forwarder has last named as its current one.
    current_member: u64,
}

/// A period in which the forwarder was suspended.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ForwarderPause {
    pub(crate) from: Instant,
    /// The end of the pause; `None` while it lasts.
    pub(crate) until: Option<Instant>,
}

impl ClusterAddress {
    /// Starts a forwarder for the voters, whose RPC ports begin at `first_rpc_port`.
    pub(crate) async fn start(
        binary: &Path,
        dir: &Path,
        voter_count: u16,
        first_rpc_port: u16,
        masks_positions: bool,
    ) -> anyhow::Result<Self> {
        let first_link_port = first_rpc_port + RPC_PROXY_PORT_OFFSET;
        let port = first_link_port + voter_count;
        let links = NetworkFaultProxies::open(
            if masks_positions { ProxiedPort::RpcWithoutPositions } else { ProxiedPort::Rpc },
            voter_count,
            first_link_port,
            first_rpc_port,
        )
        .await?;
        let launcher = NodeLauncher::forwarder(binary, first_link_port..port);
        let launched = launcher.launch(&dir.join("forwarder.log")).await?;
        Ok(Self {
            endpoint: HttpEndpoint::localhost(port),
            pauses: watch::Sender::default(),
            forwarder: launched.process,
            links,
            voter_count: voter_count.into(),
            current_member: 1,
        })
    }

    pub(crate) async fn inject_fault(&mut self, fault: AddressFault) -> anyhow::Result<()> {
        let stalled = match fault {
            AddressFault::StalledLink => [self.find_current_member().await].into(),
            AddressFault::StalledLinks => (1..=self.voter_count).collect(),
            AddressFault::ForwarderPause => {
                let pause = ForwarderPause { from: Instant::now(), until: None };
                self.pauses.send_modify(|pauses| pauses.push(pause));
                return self.forwarder.send_signal("STOP");
            }
        };
        self.links.set_conditions(NetworkConditions {
            inbound_blocked_members: stalled,
            ..NetworkConditions::default()
        });
        Ok(())
    }

    /// Ends a fault, and fails if the forwarder has exited.
    pub(crate) fn remove_fault(&mut self, fault: AddressFault) -> anyhow::Result<()> {
        self.links.set_conditions(NetworkConditions::default());
        if fault == AddressFault::ForwarderPause {
            self.forwarder.send_signal("CONT")?;
            self.pauses.send_modify(|pauses| {
                pauses.last_mut().expect("the pause was recorded").until = Some(Instant::now());
            });
        }
        self.forwarder.ensure_running()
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
