//! Runs blocks on the members of a development chain, which get each block with the state that it
//! reads.

use super::{blocks::PreparedBlock, chain};
use crate::{
    commands::node::runtime,
    system::{output, ports},
};
use alloy_consensus::Header;
use alloy_genesis::ChainConfig;
use alloy_primitives::{Address, B256, Bytes, keccak256};
use anyhow::{Context, bail};
use blockraft_api::{ReplayBlock, ReplayRound};
use blockraft_primitives::{
    AccountChange, AccountDiff, MemoryState, SlotChange, StateDiff, Variant, encode_transactions,
};
use blockraft_upstream::{ForkError, Upstream, UpstreamOptions};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    process::{Child, Command, Stdio},
};
use tempfile::TempDir;
use tokio::runtime::Runtime;

/// Size of one upload chunk. Encoded as hexadecimal, a chunk fits into one RPC request.
const PIECE_BYTES: usize = 2 << 20;
/// Ports for a temporary devnet. They lie above the kernel's range of ephemeral ports.
const PORTS: std::ops::Range<u16> = 61_000..65_000;
/// Number of consecutive ports reserved for one devnet.
const PORT_COUNT: u16 = 32;

/// A client of the cluster member through which blocks are replayed.
#[derive(Debug)]
pub(super) struct Cluster {
    member: Upstream,
    runtime: Runtime,
    /// Genesis JSON with the configuration of the replayed chain.
    genesis: Bytes,
    _devnet: Option<Devnet>,
}

/// A devnet in a child process, which stops when this value is dropped or this process exits.
#[derive(Debug)]
struct Devnet {
    process: Child,
    _datadir: TempDir,
}

impl Drop for Devnet {
    fn drop(&mut self) {
        // Waiting closes its standard input. An error means that it has already exited.
        let _ = self.process.wait();
    }
}

impl Cluster {
    /// Connects to the cluster member at `url`.
    pub(super) fn at(url: &str, config: &ChainConfig) -> anyhow::Result<Self> {
        // Requests are not retried, because a repeated chunk would not match the upload's offset.
        let options =
            UpstreamOptions { retries: 0, uses_proxy: false, ..UpstreamOptions::default() };
        let member =
            Upstream::new(vec![url.parse().context("--cluster is not a valid URL")?], options)?;
        let genesis = json!({ "config": chain::to_json(config), "gasLimit": 0 })
            .to_string()
            .into_bytes()
            .into();
        Ok(Self { member, runtime: runtime()?, genesis, _devnet: None })
    }

    /// Starts a devnet, and connects to its leader.
    pub(super) fn start(nodes: u16, config: &ChainConfig) -> anyhow::Result<Self> {
        let datadir = tempfile::tempdir()?;
        let port = free_ports()?;
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args(["devnet", "--exit-with-parent", "--block-time", "0", "-o", "json", "--datadir"])
            .arg(datadir.path());
        for (flag, value) in
            [("--nodes", nodes), ("--port", port), ("--raft-port", port + PORT_COUNT / 2)]
        {
            command.args([flag, &value.to_string()]);
        }
        // These variables configure the user's own nodes, and must not affect this devnet.
        for (name, _) in std::env::vars_os()
            .filter(|(name, _)| name.as_encoded_bytes().starts_with(b"BLOCKRAFT_"))
        {
            command.env_remove(name);
        }
        let process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot start a devnet")?;
        let mut devnet = Devnet { process, _datadir: datadir };
        let printed = serde_json::Deserializer::from_reader(
            devnet.process.stdout.as_mut().expect("it is a pipe"),
        );
        let banner: Value = printed.into_iter().next().and_then(Result::ok).unwrap_or_default();
        let leader = banner["nodes"]
            .as_array()
            .into_iter()
            .flatten()
            .find(|node| node["id"] == banner["leader"]);
        let url = leader.and_then(|node| node["rpc"].as_str()).context(
            "the devnet for the replay did not start: use an existing cluster with --cluster",
        )?;
        output::progress(&format!("node {} leads, at {url}", banner["leader"]));
        Ok(Self { _devnet: Some(devnet), ..Self::at(url, config)? })
    }

    /// Uploads a block with its pre-state, and returns the hash that identifies the upload.
    pub(super) fn upload(
        &self,
        block: &PreparedBlock,
        header: &Header,
        variant: Option<&Variant>,
    ) -> anyhow::Result<B256> {
        let state = block.state.known();
        let ancestor_numbers = (0..header.number).rev().take(256);
        let rlp = alloy_rlp::encode(ReplayBlock {
            genesis: self.genesis.clone(),
            header: header.clone(),
            transactions: encode_transactions(&block.transactions).into(),
            withdrawals: block.withdrawals.clone(),
            state: as_diff(state),
            block_hashes: ancestor_numbers
                .map(|number| state.block_hashes.get(&number).copied().unwrap_or_default())
                .collect(),
            variant: variant.map(serde_json::to_vec).transpose()?.map(Bytes::from),
        });
        for (index, chunk) in rlp.chunks(PIECE_BYTES).enumerate() {
            let params = json!([index * PIECE_BYTES, Bytes::copy_from_slice(chunk)]);
            match self.request::<()>("blockraft_replayUpload", params) {
                Err(error) if error.remote().is_some_and(|error| error.code == -32601) => {
                    bail!(
                        "{} has no test methods: specify a member of a development chain, or use --nodes",
                        self.member.host()
                    )
                }
                sent => sent?,
            }
        }
        Ok(keccak256(rlp))
    }

    /// Executes the most recently uploaded block once on the cluster's members.
    pub(super) fn round(&self, hash: B256) -> Result<ReplayRound, ForkError> {
        self.request("blockraft_replayBlock", json!([hash]))
    }

    fn request<T: DeserializeOwned>(&self, method: &str, params: Value) -> Result<T, ForkError> {
        self.runtime.block_on(self.member.request(method, params))
    }
}

/// Returns the first of [`PORT_COUNT`] free ports. The search starts at an offset derived from the
/// process id, so that concurrent commands seldom collide.
fn free_ports() -> anyhow::Result<u16> {
    let is_free =
        |port| ports::loopback(port, 0).is_ok_and(|address| ports::check_free(address, "").is_ok());
    let range_starts = PORTS.step_by(PORT_COUNT.into());
    let count = range_starts.len();
    let mut range_starts =
        range_starts.cycle().skip(std::process::id() as usize % count).take(count);
    range_starts
        .find(|first| (*first..first + PORT_COUNT).all(is_free))
        .context("no free ports for a devnet: use an existing cluster with --cluster")
}

/// Returns the diff that turns the empty state into `state`.
fn as_diff(state: &MemoryState) -> StateDiff {
    let account = |address: &Address| {
        let slots = state.storage.get(address).into_iter().flatten();
        AccountDiff {
            address: *address,
            change: state
                .accounts
                .get(address)
                .map_or(AccountChange::Unchanged, |account| AccountChange::Set(*account)),
            storage_wiped: false,
            storage: slots.map(|(slot, value)| SlotChange { slot: *slot, value: *value }).collect(),
        }
    };
    let addresses: BTreeSet<_> = state.accounts.keys().chain(state.storage.keys()).collect();
    StateDiff {
        accounts: addresses.into_iter().map(account).collect(),
        codes: state.codes.values().cloned().collect(),
    }
}
