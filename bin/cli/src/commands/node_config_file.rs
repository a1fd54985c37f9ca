//! The `node.toml` that `devnet` and `cluster init` write for a member.

use super::certificates::MemberTlsFiles;
use crate::cli::{AuthRpcArgs, ClusterMemberArg};
use anyhow::Context;
use blockraft_primitives::NodeId;
use serde::Serialize;
use std::{net::SocketAddr, path::Path};

/// The content of a member's `node.toml`, in the format that an operator would write by hand.
#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct NodeConfigFile<'a> {
    pub(crate) datadir: &'a Path,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) node_id: Option<NodeId>,
    pub(crate) raft_addr: SocketAddr,
    #[serde(flatten)]
    pub(crate) tls_files: &'a MemberTlsFiles,
    pub(crate) raft_tls_optional: bool,
    pub(crate) rpc_addr: SocketAddr,
    #[serde(flatten)]
    pub(crate) options: toml::Table,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) members: Option<Vec<ClusterMemberArg>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) authrpc: Option<&'a AuthRpcArgs>,
}

impl NodeConfigFile<'_> {
    pub(crate) fn to_toml(&self) -> anyhow::Result<String> {
        toml::to_string(self).context("cannot serialise a node's configuration")
    }
}
