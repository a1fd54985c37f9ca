//! Tests the flags of `dev` and `devnet` on an existing data directory: each is obeyed, named in a
//! warning, or refused with a remedy.

use super::{
    cluster_address::{raw_post_request, send_raw_http},
    harness::{
        Devnet, blockraft_command, eventually, http_client, reserve_ports, rpc_call, run_on_datadir,
    },
    upgrade::previous_release,
};
use blockraft_rpc::JwtSecret;
use blockraft_test_support::{NodeProcess, RpcClient, has_loopback_aliases, http_get, wait_until};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

const MNEMONIC: &str =
    "abandon abandon abandon abandon abandon abandon abandon abandon abandon abandon abandon about";
/// An account that a fork must fetch.
const UPSTREAM_ACCOUNT: &str = "0x7777777777777777777777777777777777777777";
const ALICE: &str = "0xf39fd6e51aad88f6f4ce6ab8827279cfffb92266";

/// A started `dev` or `devnet` command, which is stopped on drop.
struct DevCommandRun {
    process: NodeProcess,
    /// The JSON startup banner, or null if the start was refused.
    banner: Value,
    startup_stderr: String,
}

impl DevCommandRun {
    /// Runs a command line in `folder`, which is also its temporary folder, on free ports.
    fn start(folder: &Path, line: &str) -> Self {
        let words =
            line.split_whitespace().map(|word| if word == "PHRASE" { MNEMONIC } else { word });
        let mut command = blockraft_command(&words.collect::<Vec<_>>());
        command
            .args(["-o", "json"])
            .current_dir(folder)
            .env("TMPDIR", folder)
            .env("BLOCKRAFT_PORT", "0");
        let mut process = NodeProcess::spawn_graceful(&mut command);
        let banner = process.wait_for_banner().unwrap_or_default();
        Self { startup_stderr: process.stderr(), process, banner }
    }

    fn url(&self) -> &str {
        self.banner["nodes"][0]["rpc"].as_str().unwrap_or_else(|| panic!("{}", self.startup_stderr))
    }

    /// Returns the text of a call's result or error.
    async fn response_text(&self, method: &str, params: Vec<Value>) -> String {
        let result = rpc_call(&http_client(self.url()), method, params).await;
        result.map_or_else(|error| error.to_string(), |result| result.to_string())
    }
}

/// The evidence that a flag was not silently ignored.
enum FlagEffect {
    /// The banner contains this text.
    BannerText(&'static str),
    /// The banner contains the flag's value.
    BannerValue,
    /// The response to this method contains this text.
    ResponseText(&'static str, &'static str),
    /// After some more blocks, the response to this call contains this text.
    EventualResponseText(&'static str, Vec<Value>, &'static str),
    /// A read of an unknown account sends this text to the upstream.
    UpstreamRequestText(&'static str),
    /// With the flag's value as the access key, this method runs and reports this error.
    AuthenticatedCallError(&'static str, &'static str),
    /// The Engine API accepts the value as a host name, and refuses another name.
    EngineHost,
    /// The RPC port accepts the value as a host name, and refuses another name.
    RpcHost,
    /// The metrics do not have this series.
    MissingMetric(&'static str),
    /// The start succeeds with a warning that names the flag.
    Warning,
    /// The start succeeds, and says that the value exceeds the machine's resources.
    LimitedToMachine,
    /// The start succeeds, and says that the flag applies only to a new chain.
    IgnoredSeed,
    /// The start succeeds, and says that the restore to which the flag belongs is ignored.
    IgnoredRestore,
    /// The status of the cluster address contains this text.
    ForwarderStatusText(&'static str),
    /// The start is refused with this remedy.
    Refusal(&'static str),
}

/// Flags that need no test row. Every run has the first two, JSON output implies `--silent`,
/// `--restart-members` acts only after a crash, `--log-json` is never stored and has its own
/// tests, and the others open no directory.
const EXEMPT_FLAGS: &str =
    "--datadir --output --silent --restart-members --log-json[=<BOOL>] --help --version";

/// Returns whether the Engine API on 127.0.0.3 accepts a host name.
async fn engine_accepts_host(port: u16, secret: &Path, host: &str) -> bool {
    let secret = JwtSecret::from_hex(&fs::read_to_string(secret).unwrap()).unwrap();
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();
    let headers = format!("host: {host}\r\nauthorization: Bearer {}\r\n", secret.token(now));
    let request = raw_post_request("", &headers, "eth_chainId", 0);
    send_raw_http(&format!("127.0.0.3:{port}"), &request).await.unwrap().0 == 200
}

/// Relays connections to a node. Returns the relay's URL, and the text that its clients send.
async fn start_recording_relay(url: &str) -> (String, Arc<Mutex<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let node = url.replace("http://", "");
    let sent = Arc::<Mutex<String>>::default();
    let result = (format!("http://{}", listener.local_addr().unwrap()), sent.clone());
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let (mut requests, mut to_client) = socket.into_split();
            let (mut responses, mut to_node) =
                TcpStream::connect(&node).await.unwrap().into_split();
            tokio::spawn(async move { tokio::io::copy(&mut responses, &mut to_client).await });
            let sent = sent.clone();
            let mut buffer = vec![0; 65_536];
            tokio::spawn(async move {
                while let Ok(count @ 1..) = requests.read(&mut buffer).await {
                    sent.lock().push_str(&String::from_utf8_lossy(&buffer[..count]));
                    to_node.write_all(&buffer[..count]).await?;
                }
                to_node.shutdown().await
            });
        }
    });
    result
}

#[tokio::test(flavor = "multi_thread")]
async fn no_flag_is_silently_ignored_on_restart() {
    use FlagEffect::*;
    if !has_loopback_aliases() {
        return;
    }
    let outer = tempfile::tempdir().unwrap();
    let upstream = DevCommandRun::start(outer.path(), "dev");
    let (relay, sent) = start_recording_relay(upstream.url()).await;
    let fork = format!("--fork-url {relay}");
    let balance_at = |block: &str| vec![json!(UPSTREAM_ACCOUNT), json!(block)];
    for (command, first) in [("dev", ""), ("devnet", "--nodes 1")] {
        let folder = tempfile::tempdir().unwrap();
        let port = reserve_ports(4);
        let start =
            |flags: &str| DevCommandRun::start(folder.path(), &format!("{command} {flags}"));
        let help =
            String::from_utf8(blockraft_command(&[command, "--help"]).output().unwrap().stdout)
                .unwrap();
        let lines = help.lines().filter(|line| line.trim_start().starts_with('-'));
        let flags = lines.filter_map(|line| line.split(' ').find(|word| word.starts_with("--")));
        let offered: Vec<_> = flags.collect();
        let mut tested: Vec<_> = EXEMPT_FLAGS.split(' ').map(str::to_owned).collect();
        fs::write(
            folder.path().join("other.json"),
            include_str!("../../../../../genesis/dev.json"),
        )
        .unwrap();
        fs::write(folder.path().join("A.json"), r#"[{"type":"function","name":"f"}]"#).unwrap();
        start(&format!("--datadir plain --chain-id 77 {first}")).url();
        start(&format!("--datadir fork {fork} {first}")).url();
        start(&format!("--datadir own --mnemonic PHRASE {first}")).url();
        let row = |flag: &str, effect| (flag.to_owned(), effect);
        let forked = format!("fork {fork}");
        for (base, mut rows) in [
            ("plain", vec![row("--genesis other.json", Refusal("new --datadir"))]),
            ("plain", vec![row(&fork, Refusal("new --datadir"))]),
            ("plain", vec![row("--chain-id 5", Refusal("remove the flag"))]),
            ("plain", vec![row("--hardfork cancun", Refusal("remove the flag"))]),
            ("plain", vec![row("--nodes 2", Refusal("new --datadir"))]),
            ("plain", vec![row(&fork.replace("fork-url", "follow"), Refusal("the genesis file"))]),
            ("plain", vec![row("--raft-election-ms 1", Refusal("raise it"))]),
            ("plain", vec![row("--follow-header a:b", Refusal("need --follow"))]),
            ("plain", vec![row(&format!("--rpc.forwarder {relay}"), Refusal("need --follow"))]),
            ("plain", vec![row("--restore other.json", IgnoredSeed)]),
            ("plain", vec![row("--to-block 3 --restore other.json", IgnoredRestore)]),
            ("plain", vec![row("--to-time 5 --restore other.json", IgnoredRestore)]),
            ("plain", vec![row("--cores 60000", LimitedToMachine)]),
            ("plain", vec![row("--memory 4000000000", LimitedToMachine)]),
            (
                "plain",
                vec![
                    row("--load-state other.json", IgnoredSeed),
                    row("--allow-stale-reads", ForwarderStatusText(r#""allowsStaleReads":true"#)),
                    row("--no-balance", ForwarderStatusText(r#""balancing":false"#)),
                    row(
                        "--rpc.gascap 123456",
                        EventualResponseText(
                            "eth_estimateGas",
                            vec![json!({ "data": "0x5b600056" })],
                            "123456",
                        ),
                    ),
                ],
            ),
            ("plain", vec![row("--mnemonic PHRASE", Warning), row("--follow-lag 5", Warning)]),
            (
                "plain",
                vec![
                    row(
                        "--history 2",
                        EventualResponseText(
                            "eth_getBalance",
                            balance_at("0x0"),
                            "historical state",
                        ),
                    ),
                    row(
                        "--load 5",
                        EventualResponseText(
                            "eth_getLogs",
                            vec![json!({ "fromBlock": "0x0" })],
                            "topics",
                        ),
                    ),
                ],
            ),
            (
                "plain",
                vec![row(
                    "--blocks 4",
                    EventualResponseText("eth_getBlockReceipts", vec![json!("0x1")], "pruned"),
                )],
            ),
            (
                "fork",
                vec![
                    row("--timeout 9", Warning),
                    row("--retries 9", Warning),
                    row("--fork-retry-backoff 9", Warning),
                    row("--compute-units-per-second 9", Warning),
                    row("--no-rate-limit", Warning),
                    row("--no-storage-caching", Warning),
                    row("--fork-cache cache", Warning),
                ],
            ),
            (
                &forked,
                vec![row(
                    "--fork-offline",
                    EventualResponseText("eth_getBalance", balance_at("latest"), "offline"),
                )],
            ),
            (
                &forked,
                vec![
                    row("--fork-header x-run:2", UpstreamRequestText("x-run: 2")),
                    row("--fork-state-by-number", UpstreamRequestText(r#"7777","0x0"]"#)),
                ],
            ),
            (
                "plain",
                vec![
                    row("--gas-limit 7000000", Warning),
                    row("--balance 3", Warning),
                    row("--accounts 21", Warning),
                    row("--timestamp 5", Warning),
                    row("--audit off", MissingMetric("blockraft_audit_blocks_total")),
                    row("--faucet 1", ResponseText("blockraft_access", "0xde0b6b3a7640000")),
                    row("--empty-block-time 9", BannerText(r#""emptyBlockTimeMs":9000"#)),
                    row(
                        "--artifacts A.json",
                        EventualResponseText(
                            "blockraft_contractNames",
                            vec![json!([]), json!(["0x26121ff0"])],
                            "function",
                        ),
                    ),
                    row("--host 127.0.0.2", BannerValue),
                    row("--http-vhosts rpc.example.org", RpcHost),
                    row(&format!("--port {port}"), BannerValue),
                    row(&format!("--raft-port {}", port + 1), BannerValue),
                    row(&format!("--cluster-port {}", port + 2), BannerValue),
                    row("--distribution off", BannerText(r#""distribution":"off""#)),
                    row(
                        "--block-time 2",
                        ResponseText("blockraft_clusterReport", r#""blockTimeMs":2000"#),
                    ),
                    row("--client-name other", ResponseText("web3_clientVersion", "other")),
                    row("--test-key the-test-key", ResponseText("evm_mine", "test key")),
                ],
            ),
            (
                "plain",
                vec![
                    row(
                        "--admin-key the-admin-key-of-this-test",
                        AuthenticatedCallError("perm_getAccountsAllowlist", "enabled"),
                    ),
                    row("--authrpc.addr 127.0.0.3", BannerValue),
                    row(&format!("--authrpc.port {}", port + 3), BannerValue),
                    row("--authrpc.jwtsecret shared-secret", BannerValue),
                    row("--authrpc.vhosts engine.example.org", EngineHost),
                ],
            ),
            ("plain", vec![row("--open-test-methods", BannerText(r#""hasTestKey":false"#))]),
            ("own --mnemonic PHRASE", vec![row("--print-keys", BannerText(MNEMONIC))]),
            (&forked, vec![row("--fork-block-number 9", Refusal("new --datadir"))]),
            (
                &forked,
                vec![row("--fork-block-number -1", Warning), row("--fork-cache cache", Warning)],
            ),
            (
                &forked,
                vec![row("--fork-chain-id 9 --fork-block-number 0", Refusal("new --datadir"))],
            ),
            (
                &forked,
                vec![row(
                    &format!("--fork-transaction-hash 0x{:064}", 1),
                    Refusal("new --datadir"),
                )],
            ),
        ] {
            rows.retain(|(flag, _)| offered.contains(&flag.split(' ').next().unwrap()));
            if rows.is_empty() {
                continue;
            }
            let flags: Vec<_> = rows.iter().map(|(flag, _)| flag.as_str()).collect();
            sent.lock().clear();
            let run = start(&format!("--datadir {base} {}", flags.join(" ")));
            for (flag, effect) in &rows {
                let (name, value) = flag.split_once(' ').unwrap_or((flag.as_str(), ""));
                let holds = match effect {
                    BannerText(text) => run.banner.to_string().contains(text),
                    BannerValue => run.banner.to_string().contains(value),
                    ResponseText(method, text) => {
                        run.response_text(method, vec![]).await.contains(text)
                    }
                    EventualResponseText(method, params, text) => {
                        eventually(flag, Duration::from_secs(60), async || {
                            let holds =
                                run.response_text(method, params.clone()).await.contains(text);
                            if !holds {
                                run.response_text("evm_mine", vec![]).await;
                            }
                            holds.then_some(true)
                        })
                        .await
                    }
                    UpstreamRequestText(text) => {
                        run.response_text("eth_getBalance", balance_at("latest")).await;
                        sent.lock().contains(text)
                    }
                    MissingMetric(series) => {
                        let (_, page) = http_get(&format!("{}/metrics", run.url())).unwrap();
                        !page.lines().any(|line| line.starts_with(series))
                    }
                    EngineHost => {
                        let secret = folder.path().join("shared-secret");
                        engine_accepts_host(port + 3, &secret, value).await
                            && !engine_accepts_host(port + 3, &secret, "other.example.org").await
                    }
                    RpcHost => {
                        let accepts = async |host: &str| {
                            let request = raw_post_request(
                                "",
                                &format!("host: {host}\r\n"),
                                "eth_chainId",
                                0,
                            );
                            let address = run.url().trim_start_matches("http://");
                            send_raw_http(address, &request).await.unwrap().0 == 200
                        };
                        accepts(value).await && !accepts("other.example.org").await
                    }
                    AuthenticatedCallError(method, text) => {
                        rpc_call(&http_client(&format!("{}/{value}", run.url())), method, vec![])
                            .await
                            .is_err_and(|error| error.to_string().contains(text))
                    }
                    Warning => {
                        !run.banner.is_null()
                            && run.startup_stderr.contains(&format!("warning: {name}"))
                    }
                    LimitedToMachine => {
                        !run.banner.is_null()
                            && run.startup_stderr.contains("--cores and --memory are limited")
                    }
                    IgnoredSeed => {
                        !run.banner.is_null()
                            && run.startup_stderr.contains(&format!("{name} is ignored"))
                    }
                    IgnoredRestore => {
                        !run.banner.is_null() && run.startup_stderr.contains("--restore is ignored")
                    }
                    ForwarderStatusText(text) => {
                        let url = run.banner["rpc"].as_str().unwrap();
                        http_get(&format!("{url}/forwarder/status")).unwrap().1.contains(text)
                    }
                    Refusal(remedy) => {
                        run.banner.is_null()
                            && [name, *remedy].iter().all(|it| run.startup_stderr.contains(it))
                    }
                };
                assert!(holds, "{command} {flag}: {}", run.startup_stderr);
                tested.push(name.to_owned());
            }
        }
        let untested: Vec<_> =
            offered.iter().filter(|flag| !tested.iter().any(|it| it == *flag)).collect();
        assert!(untested.is_empty() && offered.len() > 30, "{command}: {untested:?}");
        assert_eq!(
            start("--datadir plain").response_text("eth_chainId", vec![]).await,
            r#""0x4d""#
        );
    }
}

#[test]
fn engine_api_port_zero_selects_free_ports_that_the_banner_names() {
    for (command, count) in [("dev", 1), ("devnet --nodes 2", 2)] {
        let folder = tempfile::tempdir().unwrap();
        let run = DevCommandRun::start(folder.path(), &format!("{command} -p 0 --authrpc.port 0"));
        let nodes = run.banner["nodes"].as_array().unwrap();
        assert_eq!(nodes.len(), count);
        for node in nodes {
            let url = node["engineApi"]["url"].as_str().unwrap();
            std::net::TcpStream::connect(url.trim_start_matches("http://")).expect(url);
        }
    }
}

#[test]
fn refusal_of_more_nodes_ends_with_the_advice_for_a_devnet() {
    let folder = tempfile::tempdir().unwrap();
    let start = |count: u16| {
        DevCommandRun::start(folder.path(), &format!("devnet --datadir d -p 0 --nodes {count}"))
    };
    assert!(!start(1).banner.is_null());
    let refused = start(2);
    let last: Value = serde_json::from_str(refused.startup_stderr.lines().last().unwrap()).unwrap();
    assert!(last["error"].as_str().unwrap().ends_with("or use a new --datadir"), "{last}");
}

#[tokio::test(flavor = "multi_thread")]
async fn data_directory_alone_restores_chain_accounts_and_listen_address() {
    for (command, more) in [("dev", ""), ("devnet", "--nodes 2")] {
        let folder = tempfile::tempdir().unwrap();
        let port = reserve_ports(4);
        let raft =
            if command == "dev" { String::new() } else { format!("--raft-port {}", port + 2) };
        let start = |flags: &str| {
            DevCommandRun::start(
                folder.path(),
                &format!("{command} --datadir d -p {port} {raft} {flags}"),
            )
        };
        let flags = format!(
            "--mnemonic PHRASE --accounts 3 --balance 5 --chain-id 9 --hardfork cancun --gas-limit 9000000 {more}"
        );
        let first = start(&flags).banner.clone();
        if command == "devnet" {
            let minority = start("--nodes 1");
            assert!(
                minority.banner.is_null() && minority.startup_stderr.contains("remove --nodes")
            );
        }
        for flags in ["", &flags] {
            let run = start(flags);
            assert_eq!(
                run.response_text("eth_getBalance", vec![json!(ALICE), json!("latest")]).await,
                r#""0x0""#
            );
            assert!(!run.startup_stderr.contains("warning"), "{}", run.startup_stderr);
            for key in ["accounts", "chainId", "hardfork", "rpc"] {
                assert_eq!(run.banner[key], first[key], "{command}: {key}");
            }
        }
        for (flags, count) in [("--test-key the-test-key", 3), ("", 0), ("", 0), ("-m PHRASE", 3)] {
            assert_eq!(start(flags).banner["accounts"].as_array().unwrap().len(), count, "{flags}");
        }
    }
}

#[test]
fn temporary_data_directory_is_removed_or_its_path_is_printed() {
    for command in ["dev", "devnet --nodes 1"] {
        let folder = tempfile::tempdir().unwrap();
        let left =
            || fs::read_dir(&folder).unwrap().map(|it| it.unwrap().path()).find(|it| it.is_dir());
        drop(DevCommandRun::start(folder.path(), &format!("{command} --genesis missing.json")));
        assert_eq!(left(), None);
        let mut run = DevCommandRun::start(folder.path(), command);
        run.process.stop("TERM");
        let log = run.process.stderr();
        assert!(log.trim_end().ends_with(left().unwrap().to_str().unwrap()), "{log}");
    }
}

#[test]
fn dev_node_prints_where_it_stores_keys_and_does_not_overwrite_a_corrupt_key_file() {
    let folder = tempfile::tempdir().unwrap();
    let start =
        |flags: &str| DevCommandRun::start(folder.path(), &format!("dev --datadir d {flags}"));
    assert!(start("-m PHRASE -a 2").startup_stderr.contains("are stored in d/last-run.json"));
    let path = folder.path().join("d/last-run.json");
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    let damaged = fs::read_to_string(&path).unwrap().replace('}', ",}");
    fs::write(&path, &damaged).unwrap();
    let run = start("");
    assert!(
        !run.banner.is_null() && run.startup_stderr.contains("trailing comma"),
        "{}",
        run.startup_stderr
    );
    assert_eq!(fs::read_to_string(&path).unwrap(), damaged);
}

#[test]
fn shared_devnet_of_the_previous_release_keeps_its_url_and_its_test_key() {
    let Some(previous) = previous_release() else { return };
    let current = Path::new(crate::binary_path());
    let dir = tempfile::tempdir().unwrap();
    let port = reserve_ports(1).to_string();
    // A mapped address counts as shared, although it does not leave this machine.
    let flags = ["--host", "::ffff:127.0.0.1", "--cluster-port", &port, "-b", "0", "--faucet"];
    let key = [("BLOCKRAFT_TEST_KEY", "the-test-key")];
    let guest = RpcClient::new(&format!("http://127.0.0.1:{port}"));
    let owner = guest.with_path("the-test-key");

    // The last start lacks the key, which the chain has recorded by then.
    let starts = [(&*previous, &key[..]), (current, &key), (current, &[])];
    for (nonce, (program, variables)) in (0_u64..).zip(starts) {
        let mut net = Devnet::start_program(program, 3, dir.path(), &flags, variables);
        let stored = guest.call("eth_getTransactionCount", json!([ALICE, "latest"]));
        assert_eq!(stored, format!("{nonce:#x}"));

        let edit = json!([ALICE, format!("{:#x}", nonce + 1)]);
        assert!(guest.try_call("anvil_setNonce", edit.clone()).unwrap_err().contains("test key"));
        owner.call("anvil_setNonce", edit);
        owner.call("evm_mine", json!([]));

        if program == current {
            let is_listed = |list: Value| list["keys"][0]["name"] == "test-key";
            let list = || run_on_datadir(dir.path(), &["key", "list"]);
            wait_until("the log has the test key", || list().is_ok_and(is_listed).then_some(()));
        }
        assert!(net.interrupt().success());
    }
    assert!(!dir.path().join("team-key").exists());
}
