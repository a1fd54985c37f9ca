//! Provokes every cause that stops writes, looks for it wherever a user would, and applies its
//! remedy.

mod faulty_members;

use super::harness::{
    Devnet, blockraft_command, compile_preload_library, reserve_ports, run_on_datadir, send_signal,
};
use alloy_consensus::{Block, BlockBody, Header, TxEnvelope};
use blockraft_api::{WriteStop, WriteStopCause as Cause};
use blockraft_genesis::ClusterGenesis;
use blockraft_test_support::{NodeProcess, RpcClient, http_get, wait_for_pid_exit, wait_until};
use serde_json::{Value, json};
use std::{
    fs,
    path::{Path, PathBuf},
    thread,
};

/// The system contract of EIP-7002. No block is valid if its call fails.
const WITHDRAWAL_CONTRACT: &str = "0x00000961ef480eb55e80d19ad83579a64c007002";

#[test]
fn every_cause_that_stops_writes_is_named_everywhere_and_ends_with_its_remedy() {
    let dir = tempfile::tempdir().unwrap();
    let Some(library) = compile_preload_library(dir.path(), include_str!("write_stops/faults.c"))
    else {
        return;
    };
    thread::scope(|scope| {
        for cause in Cause::ALL {
            let folder = dir.path().join(cause.name());
            fs::create_dir(&folder).unwrap();
            let library = &library;
            let thread = thread::Builder::new().name(cause.name().to_owned());
            thread
                .spawn_scoped(scope, move || provoke_and_remedy(cause, &folder, library))
                .unwrap();
        }
    });
}

#[test]
fn founder_that_waits_for_the_others_only_lacks_a_leader() {
    let dir = tempfile::tempdir().unwrap();
    write_genesis(dir.path(), json!({"londonBlock": 0}));
    let port = reserve_ports(4);
    let [raft, rpc, peer_raft, peer_rpc] = [0, 1, 2, 3].map(|n| format!("127.0.0.1:{}", port + n));
    let line = format!(
        "node --genesis genesis.json --datadir net --drain 0 --node-id 1 --raft-addr {raft} \
         --rpc-addr {rpc} --members 1={raft}/{rpc},2={peer_raft}/{peer_rpc}"
    );
    let _founder = spawn(dir.path(), &line);

    let (_, body) = wait_until("the founder waits", || {
        http_get(&format!("http://{rpc}/readyz")).ok().filter(|it| it.1.contains("node 2 is not"))
    });
    let body: Value = serde_json::from_str(&body).unwrap();
    assert_eq!(body["writeStop"], json!(WriteStop::no_leader()));
}

#[test]
fn test_method_that_cures_failing_builds_resumes_writes_on_every_member_at_once() {
    thread::scope(|scope| {
        for (node_count, remedy) in [(3, "evm_revert"), (2, "anvil_setCode"), (1, "anvil_reset")] {
            scope.spawn(move || check_immediate_remedy(node_count, remedy));
        }
    });
}

fn check_immediate_remedy(node_count: u16, remedy: &str) {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start_nodes(node_count, dir.path(), &["--raft-election-ms", "2000"], &[]);
    let members: Vec<_> = net.nodes.iter().map(|node| RpcClient::new(&node.url)).collect();
    let first = &members[0];
    let code = first.call("eth_getCode", json!([WITHDRAWAL_CONTRACT, "latest"]));
    let params = match remedy {
        "evm_revert" => json!([first.call("evm_snapshot", json!([]))]),
        "anvil_setCode" => json!([WITHDRAWAL_CONTRACT, code]),
        _ => json!([]),
    };

    // The second call cures nothing, so the stop returns.
    for _ in 0..2 {
        wait_until("the failing code", || {
            first.try_call("anvil_setCode", json!([WITHDRAWAL_CONTRACT, "0xfe"])).ok()
        });
        wait_until("the stop", || members.iter().all(reports_failing_builds).then_some(()));
    }

    wait_until(remedy, || first.try_call(remedy, params.clone()).ok());
    assert!(!reports_failing_builds(first), "{remedy}");
    for (member, key) in members.iter().rev().zip(&net.keys) {
        member.call("eth_sendTransaction", json!([{"from": key.address(), "to": key.address()}]));
    }
    first.call("evm_mine", json!([]));
}

fn reports_failing_builds(member: &RpcClient) -> bool {
    member.call("blockraft_status", json!([])).to_string().contains(Cause::BlockBuildFailed.name())
}

fn provoke_and_remedy(cause: Cause, folder: &Path, library: &Path) {
    let start = |flags| Subject::start_devnet(folder, library, flags);
    match cause {
        Cause::NoLeader => {
            let net = start("--nodes 2");
            net.kill(2);
            net.assert_stopped(cause, 503);
            let _second = spawn(folder, "devnet restart 2 --datadir net");
            net.assert_resumed();
        }
        Cause::DiskFull => {
            let net = start("--nodes 2");
            let raw = net.sign_payment_of(1);
            let hash = net.rpc.call("eth_sendRawTransaction", json!([raw]));
            let faults = [net.inject(1, "full"), net.inject(2, "full")];
            net.assert_stopped(cause, 200);
            assert_eq!(net.rpc.call("eth_sendRawTransaction", json!([raw])), hash);
            assert!(net.rpc.try_call("evm_snapshot", json!([])).unwrap_err().contains("disk"));
            drop(faults);
            net.assert_resumed();
        }
        Cause::DiskStalled => {
            let net = start("--nodes 1 --empty-block-time 1");
            let fault = net.inject(1, "hang");
            net.assert_stopped(cause, 503);
            drop(fault);
            net.assert_resumed();
        }
        Cause::DataDirMissing => {
            let net = start("--nodes 1");
            for part in ["net", "net/node-1/log/0000000001.wal", "net/node-1/state-01"] {
                fs::rename(folder.join(part), folder.join("moved")).unwrap();
                net.assert_stopped(cause, 503);
                fs::rename(folder.join("moved"), folder.join(part)).unwrap();
                net.wait_for_readiness(&Value::Null, 200);
            }
            net.assert_resumed();
        }
        Cause::HardforkOrder => {
            write_genesis(
                folder,
                json!({"londonBlock": 1000, "mergeNetsplitBlock": 1000, "shanghaiTime": 1}),
            );
            let net = start("--nodes 1 --genesis genesis.json");
            let sender = &net.banner["accounts"][0]["address"];
            net.rpc.call("anvil_setBalance", json!([sender, "0xde0b6b3a7640000"]));
            net.assert_stopped(cause, 503);
            run_on_datadir(&net.root.join("node-1"), &["settings", "set", "--hardfork", "london"])
                .unwrap();
            net.assert_resumed();
        }
        Cause::BlockBuildFailed => {
            let net = start("--nodes 1 --empty-block-time 1");
            let code = net.rpc.call("eth_getCode", json!([WITHDRAWAL_CONTRACT, "latest"]));
            net.rpc.call("anvil_setCode", json!([WITHDRAWAL_CONTRACT, "0xfe"]));
            net.assert_stopped(cause, 503);
            assert!(net.rpc.try_call("evm_mine", json!([])).unwrap_err().contains("are stopped"));
            net.rpc.call("anvil_setCode", json!([WITHDRAWAL_CONTRACT, code]));
            net.assert_resumed();
        }
        // A wrong clock or flag stops writes only if the other member cannot lead either.
        Cause::ClockSkew => {
            let net = start("--nodes 2");
            let fault = net.inject(1, "ahead");
            let _full = net.inject(2, "full");
            net.assert_stopped(cause, 200);
            drop(fault);
            net.assert_resumed();
        }
        Cause::FollowMismatch => {
            let net = start("--nodes 2");
            net.rpc.call("evm_mine", json!([]));
            net.kill(1);
            let upstream = net.banner["nodes"][1]["rpc"].as_str().unwrap();
            let _full = net.inject(2, "full");
            let follower =
                spawn(folder, &format!("node --config net/node-1/node.toml --follow {upstream}"));
            net.assert_stopped(cause, 200);
            drop(follower);
            let _first = spawn(folder, "devnet restart 1 --datadir net");
            net.assert_resumed();
        }
        Cause::ReadOnly => {
            import_foreign_block(folder);
            let line = format!("dev -o json --datadir net --port {}", reserve_ports(1));
            Subject::new(spawn(folder, &line), folder).assert_stopped(cause, 200);
            run_on_datadir(&folder.join("net"), &["take-over"]).unwrap();
            Subject::new(spawn(folder, &line), folder).wait_for_readiness(&Value::Null, 200);
        }
        Cause::MemberFault => {
            let net = start("--nodes 2");
            run_on_datadir(&net.root.join("node-2"), &["member", "remove", "1"]).unwrap();
            net.assert_stopped(cause, 503);
        }
    }
}

/// A running `devnet` or `dev`, as the clients of its first node see it.
struct Subject {
    process: NodeProcess,
    banner: Value,
    root: PathBuf,
    url: String,
    rpc: RpcClient,
    /// A signed payment that has not been sent.
    payment: Value,
}

impl Subject {
    fn start_devnet(folder: &Path, library: &Path, flags: &str) -> Self {
        let port = reserve_ports(6);
        let line =
            format!("devnet -o json -b 0 --datadir net -p {port} --raft-port {} {flags}", port + 3);
        let mut command = blockraft_command(&line.split(' ').collect::<Vec<_>>());
        command.current_dir(folder).env("LD_PRELOAD", library);
        let net = Self::new(NodeProcess::spawn_graceful(&mut command), folder);
        Self { payment: net.sign_payment_of(0), ..net }
    }

    fn new(mut process: NodeProcess, folder: &Path) -> Self {
        let banner = process.wait_for_banner().unwrap();
        let url = banner["nodes"][0]["rpc"].as_str().unwrap().to_owned();
        let rpc = RpcClient::new(&url);
        Self { process, banner, root: folder.join("net"), url, rpc, payment: json!("0x00") }
    }

    fn sign_payment_of(&self, account: usize) -> Value {
        let from = &self.banner["accounts"][account]["address"];
        let tx = json!({"from": from, "to": from, "nonce": "0x0", "gas": "0x5208", "gasPrice": "0x174876e800"});
        let signed = self.rpc.call("eth_signTransaction", json!([tx]));
        signed.get("raw").unwrap_or(&signed).clone()
    }

    /// Gives a member a fault of `faults.c` until the returned file is dropped.
    fn inject(&self, id: usize, fault: &str) -> tempfile::NamedTempFile {
        let datadir = self.root.join(format!("node-{id}"));
        tempfile::Builder::new().prefix(fault).rand_bytes(0).tempfile_in(datadir).unwrap()
    }

    fn kill(&self, id: usize) {
        let pid = self.banner["nodes"][id - 1]["pid"].as_u64().unwrap() as u32;
        send_signal(pid, "KILL");
        wait_for_pid_exit(pid);
    }

    fn wait_for_readiness(&self, stop: &Value, code: u16) {
        wait_until(&format!("/readyz is {code} with {stop}"), || {
            let (status, body) = http_get(&format!("{}/readyz", self.url)).ok()?;
            let body: Value = serde_json::from_str(&body).ok()?;
            (status == code && body["writeStop"] == *stop).then_some(())
        });
    }

    /// Waits until the metric names exactly this cause.
    fn wait_for_metric(&self, active: Option<Cause>) {
        wait_until("the metric", || {
            let (_, metrics) = http_get(&format!("{}/metrics", self.url)).ok()?;
            let has_value = |cause: Cause| {
                let value = u8::from(active == Some(cause));
                metrics.contains(&format!("writes_stopped{{cause=\"{}\"}} {value}", cause.name()))
            };
            Cause::ALL.into_iter().all(has_value).then_some(())
        });
    }

    fn assert_stopped(&self, cause: Cause, readiness_code: u16) {
        let stop = WriteStop::new(cause, 1);
        self.wait_for_readiness(&json!(stop), readiness_code);
        self.wait_for_metric(Some(cause));
        self.rpc.call("eth_getBalance", json!([WITHDRAWAL_CONTRACT, "latest"]));

        let status = blockraft_command(&["status", "--rpc", &self.url]).output().unwrap();
        assert!(String::from_utf8_lossy(&status.stdout).contains(&stop.reason), "{status:?}");
        assert_eq!(status.status.success(), cause == Cause::ReadOnly);
        // The page and `top` show this report, which lists only members.
        if cause != Cause::MemberFault {
            wait_until("the cluster report", || {
                let report = self.rpc.call("blockraft_clusterReport", json!([]));
                (report["members"][0]["node"]["writeStop"] == json!(stop)).then_some(())
            });
        }

        let error = self.rpc.try_call("eth_sendRawTransaction", json!([self.payment])).unwrap_err();
        // A leader that has lost its majority may still have logged the payment.
        let is_undecided = cause == Cause::NoLeader && error.contains("outcome unknown");
        assert!(is_undecided || error.contains(&stop.reason), "{error}");

        let line = match cause {
            Cause::ReadOnly => "read-only mode".to_owned(),
            Cause::MemberFault => "node 1 is not ready: ".to_owned(),
            _ => stop.to_string(),
        };
        wait_until(&line, || self.process.stderr().contains(&line).then_some(()));
    }

    fn assert_resumed(&self) {
        self.wait_for_readiness(&Value::Null, 200);
        self.wait_for_metric(None);
        wait_until("a receipt", || {
            self.rpc.try_call("eth_sendRawTransactionSync", json!([self.payment])).ok()
        });
        wait_until("the devnet's line", || {
            self.process.stderr().contains("writes have resumed").then_some(())
        });
    }
}

fn spawn(folder: &Path, line: &str) -> NodeProcess {
    let mut command = blockraft_command(&line.split(' ').collect::<Vec<_>>());
    NodeProcess::spawn_graceful(command.current_dir(folder))
}

/// Writes a merged chain's `genesis.json`, with the hardforks up to Berlin and those in `config`.
fn write_genesis(folder: &Path, mut config: Value) -> ClusterGenesis {
    let earlier =
        "homestead eip150 eip155 eip158 byzantium constantinople petersburg istanbul berlin";
    for name in earlier.split(' ') {
        config[format!("{name}Block")] = json!(0);
    }
    config["chainId"] = json!(1337);
    config["terminalTotalDifficulty"] = json!(0);
    let text = json!({"config": config, "gasLimit": "0x1000000", "difficulty": "0x0", "alloc": {}})
        .to_string();
    fs::write(folder.join("genesis.json"), &text).unwrap();
    ClusterGenesis::from_json(&text).unwrap()
}

/// Imports a chain of one empty block that no cluster has built.
fn import_foreign_block(folder: &Path) {
    let genesis = write_genesis(folder, json!({"londonBlock": 0}));
    let header = Header {
        parent_hash: genesis.hash(),
        number: 1,
        timestamp: 1,
        base_fee_per_gas: genesis.spec.next_base_fee(&genesis.header),
        ..Header::clone(&genesis.header)
    };
    let block = Block::<TxEnvelope>::new(header, BlockBody::default());
    fs::write(folder.join("chain.rlp"), alloy_rlp::encode(block)).unwrap();
    let mut import = spawn(folder, "import --genesis genesis.json --chain chain.rlp --datadir net");
    assert!(import.wait_for_exit().success());
}
