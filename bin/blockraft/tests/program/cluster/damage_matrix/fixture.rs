//! An intact data directory with its backups, older copies of both, and the RPC results that its
//! node must return.

use super::damage_cases::{copy_tree, is_segment, list_files};
use crate::cluster::harness::{
    blockraft_command, http_client, rpc_call, sign_transaction, wait_for_receipt,
};
use alloy_consensus::TxEip1559;
use alloy_primitives::{B256, TxKind, hex};
use alloy_signer_local::PrivateKeySigner;
use blockraft_test_support::{NodeProcess, RpcClient};
use serde_json::{Value, json};
use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};
use tempfile::TempDir;
use tokio::runtime::Runtime;

const POLL_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The member list of every node: a single member whose ports the operating system chooses.
const SINGLE_MEMBER_SPEC: &str = "1=127.0.0.1:0/127.0.0.1:0";
/// Init code that sets a slot and emits a log.
const SMALL_LOG_INIT_CODE: [u8; 10] = hex!("600160015560075f5fa1");
/// Init code that emits a log of 128 KiB, so that its block is sealed in slices.
const LARGE_LOG_INIT_CODE: [u8; 13] = hex!("60016001556007620200005fa1");
/// The nonce of the only large creation. Its block is in the second segment.
const LARGE_LOG_NONCE: u64 = 4;
/// The genesis file size from which a data directory records that it has checked the file.
const LARGE_GENESIS_BYTES: usize = 1 << 20;

/// The intact files that each case of the damage matrix copies, with their expected RPC results.
pub(super) struct DamageFixture {
    dir: TempDir,
    runtime: Runtime,
    key: PrivateKeySigner,
    /// The hashes of the chain's transactions, one per block.
    transactions: Vec<B256>,
    /// RPC methods and parameters, each with its expected result.
    expected_results: Vec<(&'static str, Vec<Value>, Value)>,
    /// The head block number of the older copies.
    older_head: usize,
}

/// A running node, which is killed when this is dropped.
pub(super) struct FixtureNode {
    process: NodeProcess,
    url: String,
}

impl DamageFixture {
    /// Builds a restored directory with a segment of each format, and with blocks that are not
    /// sealed.
    pub(super) fn new() -> Self {
        let mut fixture = Self {
            dir: tempfile::tempdir().unwrap(),
            runtime: Runtime::new().unwrap(),
            key: PrivateKeySigner::from_bytes(&B256::repeat_byte(1)).unwrap(),
            transactions: Vec::new(),
            expected_results: Vec::new(),
            older_head: 0,
        };
        let first = fixture.path("first");
        let seed = fixture.path("seed");
        let data = fixture.datadir();
        fixture.write_genesis();
        let node =
            fixture.start_node_with_flags(&first, &["--members", SINGLE_MEMBER_SPEC]).unwrap();
        fixture.add_blocks(&node);
        super::save_backup(&seed, &first).unwrap();
        restore_backup(&seed, &data).unwrap();
        drop(node);

        fs::create_dir_all(fixture.backups().join("folder")).unwrap();
        for round in 0..3 {
            let node = fixture.start_node(&data).unwrap();
            fixture.add_blocks(&node);
            let file = fixture.backups().join("chain.snap");
            if round > 0 {
                fs::remove_file(&file).unwrap();
            }
            super::save_backup(&file, &data).unwrap();
            super::save_backup(&fixture.backups().join("folder"), &data).unwrap();
            fixture.record_expected_results(&node);
            node.stop().unwrap();
            if round < 2 {
                run_command_on_path(&["db", "compact", "--datadir"], &data).unwrap();
            }
            if round == 0 {
                fixture.older_head = fixture.transactions.len();
                copy_tree(&data, &fixture.older_datadir());
                copy_tree(&fixture.backups(), &fixture.older_backups());
            }
        }
        let segments = list_files(&data).into_iter().filter(|file| is_segment(file));
        let formats: Vec<_> = segments.map(|file| segment_format(&data.join(file))).collect();
        assert_eq!(formats, [Some(1), Some(2)]);
        fixture
    }

    pub(super) fn datadir(&self) -> PathBuf {
        self.path("data")
    }

    pub(super) fn older_datadir(&self) -> PathBuf {
        self.path("older-data")
    }

    pub(super) fn backups(&self) -> PathBuf {
        self.path("backups")
    }

    pub(super) fn older_backups(&self) -> PathBuf {
        self.path("older-backups")
    }

    /// Starts a node and waits until it is ready. If it exits instead, returns its error.
    pub(super) fn start_node(&self, datadir: &Path) -> Result<FixtureNode, String> {
        self.start_node_with_flags(datadir, &[])
    }

    /// Fails unless the node eventually returns every expected result. It may have to rebuild its
    /// index first.
    pub(super) fn expect_all_results(&self, node: &FixtureNode) -> Result<(), String> {
        let deadline = Instant::now() + POLL_TIMEOUT;
        loop {
            match self.collect_rpc_errors(node)?.pop() {
                None => return Ok(()),
                Some(error) if Instant::now() > deadline => return Err(error),
                Some(_) => std::thread::sleep(POLL_INTERVAL),
            }
        }
    }

    /// Fails if the node returns a wrong result, or an error that reveals its directory.
    pub(super) fn expect_no_wrong_result(
        &self,
        node: &FixtureNode,
        datadir: &Path,
    ) -> Result<(), String> {
        let mut errors = self.collect_rpc_errors(node)?.into_iter();
        errors.find(|error| error.contains(datadir.to_str().unwrap())).map_or(Ok(()), Err)
    }

    /// Fails unless the result of a command names the head block, or the head of the older copies
    /// if `is_older`.
    pub(super) fn expect_head(&self, result: &Value, is_older: bool) -> Result<(), String> {
        let head = if is_older { self.older_head } else { self.transactions.len() };
        if result["block"] == head && result["firstBlock"] == 1 {
            return Ok(());
        }
        Err(format!("expected blocks 1 to {head}, got {result}"))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write_genesis(&self) {
        let genesis = json!({
            "config": {
                "chainId": 1337, "homesteadBlock": 0, "eip150Block": 0, "eip155Block": 0, "eip158Block": 0,
                "byzantiumBlock": 0, "constantinopleBlock": 0, "petersburgBlock": 0, "istanbulBlock": 0,
                "berlinBlock": 0, "londonBlock": 0, "terminalTotalDifficulty": 0, "shanghaiTime": 0,
                "blockraft": { "shards": 2 },
            },
            "difficulty": "0x0",
            "gasLimit": "0x1c9c380",
            "alloc": { self.key.address().to_string(): { "balance": "0xffffffffffffffffff" } },
        });
        let text = genesis.to_string() + &" ".repeat(LARGE_GENESIS_BYTES);
        fs::write(self.path("given.json"), text).unwrap();
    }

    fn start_node_with_flags(&self, datadir: &Path, flags: &[&str]) -> Result<FixtureNode, String> {
        let mut command =
            blockraft_command(&["node", "--node-id", "1", "--drain", "0", "--genesis"]);
        command.arg(self.path("given.json")).arg("--datadir").arg(datadir).args(flags);
        command.args(["--rpc-addr", "127.0.0.1:0", "--raft-addr", "127.0.0.1:0"]);
        let mut process = NodeProcess::spawn(&mut command);
        let url = process.wait_until(|node| {
            let url = format!("http://{}", node.stderr().split_once(" rpc=")?.1.split_once(' ')?.0);
            let status = RpcClient::new(&url).try_call("blockraft_status", json!([])).ok()?;
            (status["leader"] == 1 && status["fault"].is_null() && status["syncing"].is_null())
                .then_some(url)
        });
        // Only the final error counts as the explanation, not the log before it.
        let url = url.map_err(|output| match output.rsplit_once("\nerror: ") {
            Some((_, error)) => format!("{}: {error}", process.wait_for_exit()),
            None => output,
        })?;
        Ok(FixtureNode { process, url })
    }

    fn add_blocks(&mut self, node: &FixtureNode) {
        for _ in 0..2 {
            let nonce = self.transactions.len() as u64;
            let creation = TxEip1559 {
                chain_id: 1337,
                nonce,
                gas_limit: 1_500_000,
                max_fee_per_gas: 100_000_000_000,
                max_priority_fee_per_gas: 1_000_000_000,
                to: TxKind::Create,
                input: if nonce == LARGE_LOG_NONCE {
                    LARGE_LOG_INIT_CODE.into()
                } else {
                    SMALL_LOG_INIT_CODE.into()
                },
                ..Default::default()
            };
            let (hash, raw) = sign_transaction(&self.key, creation);
            self.call(node, "eth_sendRawTransaction", vec![raw.into()]).unwrap();
            let receipt = self
                .runtime
                .block_on(async { wait_for_receipt(&http_client(&node.url), hash).await });
            assert_eq!(receipt["logs"].as_array().unwrap().len(), 1);
            self.transactions.push(hash);
        }
    }

    fn record_expected_results(&mut self, node: &FixtureNode) {
        let mut requests = vec![
            ("eth_chainId", vec![]),
            ("eth_blockNumber", vec![]),
            ("eth_getLogs", vec![json!({ "fromBlock": "0x0" })]),
        ];
        for (nonce, hash) in (0..).zip(&self.transactions) {
            let receipt = self.call(node, "eth_getTransactionReceipt", vec![json!(hash)]).unwrap();
            let number = &receipt["blockNumber"];
            let contract = self.key.address().create(nonce);
            requests.extend([
                ("eth_getTransactionReceipt", vec![json!(hash)]),
                ("eth_getBlockByHash", vec![receipt["blockHash"].clone(), json!(true)]),
                ("eth_getBlockByNumber", vec![number.clone(), json!(false)]),
                ("eth_getBalance", vec![json!(self.key.address()), number.clone()]),
                ("eth_getStorageAt", vec![json!(contract), json!("0x1"), json!("latest")]),
            ]);
        }
        let with_result = |(method, params): (&'static str, Vec<Value>)| {
            let result = self.call(node, method, params.clone()).unwrap();
            (method, params, result)
        };
        self.expected_results = requests.into_iter().map(with_result).collect();
    }

    /// Repeats the recorded calls and returns the errors among their responses. Fails on a wrong
    /// result.
    fn collect_rpc_errors(&self, node: &FixtureNode) -> Result<Vec<String>, String> {
        self.runtime.block_on(async {
            let client = http_client(&node.url);
            let mut errors = Vec::new();
            for (method, params, expected) in &self.expected_results {
                match rpc_call(&client, method, params.clone()).await {
                    Ok(got) if got == *expected => {}
                    Ok(got) => {
                        return Err(format!("{method} {params:?} gives {got}, not {expected}"));
                    }
                    Err(error) => errors.push(format!("{method} fails: {error}")),
                }
            }
            Ok(errors)
        })
    }

    fn call(&self, node: &FixtureNode, method: &str, params: Vec<Value>) -> Result<Value, String> {
        let response = self
            .runtime
            .block_on(async { rpc_call(&http_client(&node.url), method, params).await });
        response.map_err(|error| error.to_string())
    }
}

impl FixtureNode {
    pub(super) fn stop(mut self) -> Result<(), String> {
        let exit = self.process.stop("TERM");
        if exit.success() { Ok(()) } else { Err(format!("the node stops with {exit}")) }
    }
}

/// Returns a segment's format number. The checksum of its table covers the format's name, so each
/// name is tried.
fn segment_format(path: &Path) -> Option<u8> {
    let content = fs::read(path).unwrap();
    let (rest, length) = content.split_last_chunk::<4>()?;
    let trailer = &rest[rest.len() - u32::from_be_bytes(*length) as usize..];
    let (table, checksum) = trailer.split_last_chunk::<4>()?;
    (1..=2).find(|format| {
        let name = crc32c::crc32c(format!("segment {format}").as_bytes());
        crc32c::crc32c_append(name, table).to_be_bytes() == *checksum
    })
}

/// Runs a command whose last argument is `path`. Returns its JSON result, or its full output if it
/// fails.
pub(super) fn run_command_on_path(args: &[&str], path: &Path) -> Result<Value, String> {
    // The `db` commands name the next step in their text.
    let format = if args[0] == "db" { "text" } else { "json" };
    let output = blockraft_command(args).arg(path).args(["-o", format]).output().unwrap();
    if output.status.success() {
        return Ok(serde_json::from_slice(&output.stdout).unwrap_or_default());
    }
    let printed = [output.stdout, output.stderr].concat();
    Err(format!("{}: {}", output.status, String::from_utf8_lossy(&printed)))
}

pub(super) fn restore_backup(backup: &Path, datadir: &Path) -> Result<Value, String> {
    let backup = backup.to_str().unwrap();
    let flags = ["--cluster-name", "restored", "--member", SINGLE_MEMBER_SPEC, "--datadir"];
    run_command_on_path(&[&["snapshot", "restore", backup], &flags[..]].concat(), datadir)
}
