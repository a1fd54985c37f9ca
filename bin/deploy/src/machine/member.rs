//! Asks the member and the forwarder that run on this machine.

use super::{
    catch_up::{CatchUpDistances, CatchUpProgress},
    system::POLL_INTERVAL,
};
use crate::{
    bundle::{RPC_PORT, installed_datadir},
    deadline::Deadline,
    https_certificate::CertificateChain,
};
use alloy_primitives::U64;
use anyhow::{Context, bail};
use blockraft_api::{ClusterStatus, NodeStatus};
use blockraft_host::{
    rpc_client::{RpcEndpoint, fetch_server_certificates},
    runtimes::{Runtime, create_standalone_runtime},
};
use blockraft_node::{
    membership::MembershipCommand,
    operator_api::{change_members, query_node_status, send_key_command, send_settings_command},
    settings::ClusterSettingsCommand,
};
use blockraft_options::CLUSTER_PORT_DEFAULT;
use blockraft_primitives::{AccessGroups, NodeId, SettingsChange};
use blockraft_rollout::{ObservedMember, ObservedMembership};
use blockraft_rpc_transport::protocol::FORWARDER_STATUS_PATH;
use jsonrpsee::{
    core::{client::ClientT, params::ArrayParams},
    rpc_params,
};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::{cell::RefCell, net::Ipv4Addr, thread, time::Duration};
use tokio::time::timeout;

/// A member that takes longer to respond counts as not ready.
const RESPONSE_WAIT: Duration = Duration::from_secs(3);
/// The time for which a check of the majority outlasts an election.
const ELECTION_WAIT: Duration = Duration::from_secs(4);
const COMMAND_WAIT: Duration = Duration::from_secs(60);

pub(super) struct LocalMember {
    runtime: Runtime,
    catch_up: RefCell<CatchUpProgress>,
}

impl LocalMember {
    pub(super) fn new() -> anyhow::Result<Self> {
        Ok(Self { runtime: create_standalone_runtime()?, catch_up: RefCell::default() })
    }

    /// Returns the member's own view, if it responds.
    pub(super) fn status(&self) -> Option<ClusterStatus> {
        self.within(RESPONSE_WAIT, query_node_status(&installed_datadir()))?.ok()
    }

    /// Returns the member's head and release, if it serves them.
    pub(super) fn node_status(&self) -> Option<NodeStatus> {
        self.call("blockraft_status", rpc_params![])
    }

    /// Returns a number that grows while the member gets closer to its leader, or `None` if it is
    /// not catching up.
    pub(super) fn catch_up_progress(&self, status: &ClusterStatus) -> Option<u64> {
        let stored_blocks = || (self.first_block(), self.node_status().map(|it| it.block_number));
        let distances = CatchUpDistances::measure(status, stored_blocks)?;
        Some(self.catch_up.borrow_mut().record(distances))
    }

    /// Prepares for a start of the member, after which it falls behind again.
    pub(super) fn forget_catch_up(&self) {
        self.catch_up.borrow_mut().restart();
    }

    /// Returns the values of `blockraft settings set`.
    pub(super) fn settings_of_operators(&self) -> Option<SettingsChange> {
        let datadir = installed_datadir();
        let shown = send_settings_command(&datadir, ClusterSettingsCommand::Show);
        Some(self.within(RESPONSE_WAIT, shown)?.ok()?.set)
    }

    /// Returns the groups of `blockraft key public`, if that has set any.
    pub(super) fn public_groups(&self) -> Option<AccessGroups> {
        self.within(RESPONSE_WAIT, send_key_command(&installed_datadir(), None))?.ok()?.table.public
    }

    /// Returns the certificates that the forwarder or the balancer presents for a host name.
    pub(super) fn served_certificates(&self, name: Option<&str>) -> Option<CertificateChain> {
        let address = (Ipv4Addr::LOCALHOST, CLUSTER_PORT_DEFAULT).into();
        self.within(RESPONSE_WAIT, fetch_server_certificates(address, name))?
            .ok()
            .map(CertificateChain)
    }

    /// Returns the leader's view, if the member knows a leader.
    pub(super) fn membership(&self) -> Option<ObservedMembership> {
        self.status()?.leader?;
        let datadir = installed_datadir();
        let cluster =
            self.within(RESPONSE_WAIT, change_members(&datadir, MembershipCommand::List))?.ok()?;

        let mut membership = ObservedMembership {
            term: cluster.term,
            leader: cluster.leader?,
            ..Default::default()
        };
        for listed in &cluster.members {
            // A member that has lost its log is listed twice until it votes again.
            if listed.voter || !membership.members.contains_key(&listed.id) {
                let member =
                    ObservedMember { is_voter: listed.voter, is_ready: listed.ready == Some(true) };
                membership.members.insert(listed.id, member);
            }
        }
        Some(membership)
    }

    pub(super) fn change_members(&self, command: MembershipCommand) -> anyhow::Result<()> {
        let changed = self.within(COMMAND_WAIT, change_members(&installed_datadir(), command));
        changed.context("the member does not respond")??;
        Ok(())
    }

    /// Fails if the majority needs this member. Without a leader, there is no majority to lose.
    pub(super) fn ensure_may_stop(&self, id: NodeId, allows_pause: bool) -> anyhow::Result<()> {
        let deadline = Deadline::after(ELECTION_WAIT);
        loop {
            let verdict = self.membership().map(|members| members.missing_voters(id, allows_pause));
            match verdict {
                Some(None) => return Ok(()),
                Some(Some(missing)) if missing.is_empty() => bail!(
                    "the member must restart, and a cluster of one or two voters pauses meanwhile: \
                     accept that with --allow-pause"
                ),
                _ if !deadline.has_passed() => thread::sleep(POLL_INTERVAL),
                Some(Some(missing)) => {
                    let names: Vec<_> = missing.iter().map(|id| format!("node {id}")).collect();
                    bail!(
                        "the member must restart, but the majority needs it while these are not \
                         ready: {}. Start or replace them first",
                        names.join(", ")
                    )
                }
                None if self.status().is_some_and(|status| status.leader.is_some()) => {
                    bail!("the leader does not say which members are ready: repeat this command")
                }
                None => return Ok(()),
            }
        }
    }

    /// Returns why the service on a port is not ready for clients; empty if it is.
    pub(super) fn unready_reasons(&self, port: u16) -> Vec<String> {
        let probe = |scheme| {
            self.within(RESPONSE_WAIT, local_endpoint(scheme, port).probe_readiness())?.ok()?
        };
        // HAProxy with a certificate closes a plain connection without the alert that reveals TLS.
        match probe("http").or_else(|| probe("https")) {
            Some(response) if response.ready => Vec::new(),
            Some(response) if !response.reasons.is_empty() => response.reasons,
            _ => vec![format!("port {port} does not serve")],
        }
    }

    /// Returns whether this machine's forwarder can send requests to a member. It dials as the
    /// other forwarders do.
    pub(super) fn is_reached_by_forwarder(&self, id: NodeId) -> bool {
        let page = self.within(RESPONSE_WAIT, async {
            let mut endpoint = local_endpoint("http", CLUSTER_PORT_DEFAULT);
            endpoint.detect_tls().await;
            endpoint.request_page::<Value>(FORWARDER_STATUS_PATH).await.ok()?
        });
        let page = page.flatten().unwrap_or_default();
        let mut members = page["members"].as_array().into_iter().flatten();
        members.any(|member| {
            member["id"] == id && member["running"] == true && member["ready"] == true
        })
    }

    fn first_block(&self) -> Option<u64> {
        let block: Value = self.call("eth_getBlockByNumber", rpc_params!["earliest", false])?;
        Some(block["number"].as_str()?.parse::<U64>().ok()?.to())
    }

    fn call<T: DeserializeOwned>(&self, method: &str, params: ArrayParams) -> Option<T> {
        self.within(RESPONSE_WAIT, async {
            let mut endpoint = local_endpoint("http", RPC_PORT);
            endpoint.detect_tls().await;
            endpoint.rpc_client(RESPONSE_WAIT).ok()?.request(method, params).await.ok()
        })?
    }

    pub(super) fn within<T>(&self, wait: Duration, request: impl Future<Output = T>) -> Option<T> {
        self.runtime.block_on(async { timeout(wait, request).await.ok() })
    }
}

pub(super) fn local_endpoint(scheme: &str, port: u16) -> RpcEndpoint {
    RpcEndpoint::without_certificate_check(&format!("{scheme}://127.0.0.1:{port}"))
        .expect("the address is valid")
}
