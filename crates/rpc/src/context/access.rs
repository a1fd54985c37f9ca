//! Decides which groups of methods a client may call, from its key, its address and its origin.
//!
//! [`AccessControl::authorize`] is the only source of a client's [`ClientGrant`]. It runs for each
//! HTTP request and each WebSocket message, so a change of the keys applies to open connections.

mod call_rate;
mod grant;
mod policy;

pub(crate) use grant::{AccessRefusal, ClientGrant};

use super::{
    allowed_hosts::{is_local_origin, is_same_host},
    config::RpcConfig,
};
use alloy_primitives::B256;
use blockraft_api::{ClusterStatus, RpcBackend, RpcContext};
use blockraft_primitives::{AccessGroup, AccessKey, IpNetwork, limits::NO_LEADER_TIMEOUT_MS};
use blockraft_rpc_transport::{
    client_address::is_client_within,
    connections::{ClientConnection, ClientCredentials},
};
use blockraft_storage::Store;
use http::{
    HeaderMap,
    header::{AUTHORIZATION, HOST, ORIGIN},
};
use parking_lot::{Mutex, RwLock};
use policy::{AccessPolicy, MemberAccessRules};
use std::{mem::take, net::IpAddr, sync::Arc, time::Duration};
use tokio::{
    sync::{Notify, watch},
    time::{sleep, timeout},
};

/// The interval at which an idle member looks for a change of the keys.
const KEY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a request waits at a new member that has not learned the keys.
const NEW_MEMBER_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval at which a waiting request checks whether the member has learned the keys.
const NEW_MEMBER_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The access rules of a member's public port, which follow the replicated key table.
pub(crate) struct AccessControl {
    store: Store,
    backend: Arc<dyn RpcBackend>,
    rules: MemberAccessRules,
    operator_networks: Vec<IpNetwork>,
    /// The address at which the member listens. Unless it is a wildcard, programs on this machine
    /// connect from it, and not from loopback.
    listen_ip: IpAddr,
    /// The names of `--http-vhosts`.
    host_names: Vec<String>,
    cluster_status: watch::Receiver<ClusterStatus>,
    policy: RwLock<Arc<AccessPolicy>>,
    /// The hashes of revoked keys whose filters have not been removed yet.
    revoked: Mutex<Vec<B256>>,
    policy_changed: Notify,
}

impl AccessControl {
    pub(crate) fn new(config: &RpcConfig, node: &RpcContext) -> Self {
        let settings = node.store.settings();
        let rules = MemberAccessRules {
            options: config.access.clone(),
            test_key: config.test_method_key.map(|key| key.hash()),
            admin_key: config.admin.as_ref().map(|admin| admin.key.0.hash()),
            serves_guests: node.dev_chain_backend.is_some()
                || config.builds_test_blocks
                || settings.default_options().development
                || !config.namespaces.is_empty(),
        };
        let record = settings.stored_form();
        Self {
            store: node.store.clone(),
            backend: node.backend.clone(),
            policy: RwLock::new(Arc::new(AccessPolicy::new(&rules, record, None))),
            rules,
            operator_networks: config.access.operator_networks.clone(),
            listen_ip: config.listen.ip().to_canonical(),
            host_names: config.allowed_hosts.clone(),
            cluster_status: node.cluster_status.clone(),
            revoked: Mutex::default(),
            policy_changed: Notify::new(),
        }
    }

    /// Reads a request's credentials. `path_secret` is the hash of the key in its path.
    pub(crate) fn credentials(
        &self,
        headers: &HeaderMap,
        connection: &ClientConnection,
        path_secret: Option<B256>,
    ) -> ClientCredentials {
        let origin = headers.get(ORIGIN).map(|origin| origin.to_str().unwrap_or("null"));
        let has_local_origin = origin.is_none_or(is_local_origin);
        let is_local = has_local_origin
            && is_client_within(headers, connection, |address| address.is_loopback());
        let is_operator = is_local
            || (is_client_within(headers, connection, |ip| self.is_operator_address(ip))
                && (has_local_origin || origin.is_some_and(|it| self.is_own_page(it, headers))));

        ClientCredentials {
            secrets: [bearer_token(headers).map(AccessKey::hash_secret), path_secret],
            origin: origin.map(str::to_owned),
            is_local,
            is_operator,
        }
    }

    /// Returns the rights that the current keys give to a client.
    pub(crate) fn authorize(
        &self,
        credentials: &ClientCredentials,
    ) -> Result<ClientGrant, AccessRefusal> {
        let knows_keys = self.backend.knows_keys();
        self.policy().authorize(credentials, knows_keys)
    }

    /// Like [`Self::authorize`], but first applies a key that is on its way to this member.
    pub(crate) async fn authorize_after_catch_up(
        &self,
        credentials: &ClientCredentials,
    ) -> Result<ClientGrant, AccessRefusal> {
        match self.authorize(credentials) {
            Err(AccessRefusal::KeysNotLearned) => {
                Box::pin(self.wait_for_keys(NEW_MEMBER_TIMEOUT)).await;
            }
            Err(AccessRefusal::UnknownKey) if self.backend.has_unapplied_entries() => {
                self.backend.apply_logged_entries().await;
            }
            decision => return decision,
        }
        self.authorize(credentials)
    }

    /// Returns the rights of a local client without a key, once this member has learned whether
    /// the chain has a test key. It waits as long as a write waits for a leader.
    pub(crate) async fn settled_local_grant(&self) -> ClientGrant {
        self.wait_for_keys(Duration::from_millis(NO_LEADER_TIMEOUT_MS)).await;
        let local = ClientCredentials { is_local: true, is_operator: true, ..Default::default() };
        self.authorize(&local).unwrap_or_else(ClientGrant::refused)
    }

    /// Completes when a client is refused, or has lost a group that it may have subscribed in.
    pub(crate) async fn wait_until_withdrawn(&self, credentials: &ClientCredentials) {
        let mut had_groups = Vec::new();
        loop {
            let changed = self.policy_changed.notified();
            let Ok(grant) = self.authorize(credentials) else { return };
            if had_groups.iter().any(|group| !grant.allows(*group)) {
                return;
            }

            had_groups = vec![AccessGroup::Read, AccessGroup::Inspect];
            had_groups.retain(|group| grant.allows(*group));
            changed.await;
        }
    }

    /// Returns whether the chain has keys, so that a path may begin with one.
    pub(crate) fn has_keys(&self) -> bool {
        self.policy().has_keys
    }

    /// Returns whether local clients need a key for the test methods.
    pub(crate) fn has_test_key(&self) -> bool {
        self.policy().has_test_key
    }

    /// Returns whether a key lists this origin.
    pub(crate) fn is_origin_of_a_key(&self, origin: &str) -> bool {
        self.policy().is_origin_of_a_key(origin)
    }

    /// Returns the hashes of the keys that were revoked since the last call.
    pub(crate) fn take_revoked_keys(&self) -> Vec<B256> {
        self.policy();
        take(&mut self.revoked.lock())
    }

    /// Notices changes of the keys while no request arrives. Never returns.
    pub(crate) async fn watch_keys(&self) {
        loop {
            sleep(KEY_CHECK_INTERVAL).await;
            self.policy();
        }
    }

    /// Returns whether an address belongs to this machine or to the operators' networks.
    /// Returns whether an address is this machine's, or in `--operator-networks`.
    pub(crate) fn is_operator_address(&self, address: IpAddr) -> bool {
        address.is_loopback()
            || address == self.listen_ip
            || self.operator_networks.iter().any(|network| network.contains(address))
    }

    /// Returns whether a page comes from this cluster, as the live page does. Any other page that
    /// an operator opens must not read what operators may.
    fn is_own_page(&self, origin: &str, headers: &HeaderMap) -> bool {
        let Some((_, page_host)) = origin.split_once("://") else { return false };
        let cluster = self.cluster_status.borrow();
        let requested = headers.get(HOST).and_then(|host| host.to_str().ok());
        let members = cluster.members.iter().map(|member| member.rpc_addr.as_str());
        let mut hosts = members.chain(requested).chain(self.host_names.iter().map(String::as_str));
        hosts.any(|host| is_same_host(host, page_host))
    }

    /// Returns the policy for the current settings.
    fn policy(&self) -> Arc<AccessPolicy> {
        let policy = self.policy.read().clone();
        if policy.settings_index == self.store.settings().stored_form().index {
            return policy;
        }

        // The settings are read under the lock, so that no thread puts older ones back.
        let mut current = self.policy.write();
        let settings = self.store.settings();
        let next = Arc::new(AccessPolicy::new(&self.rules, settings.stored_form(), Some(&current)));
        self.revoked.lock().extend(current.keys_missing_in(&next));
        *current = next.clone();
        drop(current);

        self.policy_changed.notify_waiters();
        next
    }

    async fn wait_for_keys(&self, time_limit: Duration) {
        let learned = async {
            while !self.backend.knows_keys() {
                sleep(NEW_MEMBER_POLL_INTERVAL).await;
            }
        };
        let _elapsed = timeout(time_limit, learned).await;
    }
}

fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}
