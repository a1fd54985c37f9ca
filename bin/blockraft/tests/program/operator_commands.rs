//! Tests of the commands with which an operator creates and maintains a chain, including common
//! mistakes.

use crate::cluster::harness::{blockraft_command, reserve_ports};
use blockraft_test_support::{NodeProcess, report_skipped_test};
use serde_json::{Value, json};
use std::{
    fs,
    os::unix::fs::{MetadataExt, chown},
    path::Path,
};

const FUNDED_ACCOUNT: &str = "0x00000000000000000000000000000000000000aa";

/// Runs a command in a folder. Returns whether it succeeded, and its output.
fn run_command_line(folder: &Path, line: &str) -> (bool, String) {
    let output = blockraft_command(&line.split(' ').collect::<Vec<_>>())
        .current_dir(folder)
        .output()
        .unwrap();
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

/// Writes `genesis.json` from the output of the `genesis` command, after applying `change` to it.
fn write_genesis(folder: &Path, change: impl FnOnce(&mut Value)) {
    let (ok, text) =
        run_command_line(folder, &format!("genesis --chain-id 4711 --fund {FUNDED_ACCOUNT}=1.5"));
    assert!(ok, "{text}");
    let mut genesis = serde_json::from_str(&text).unwrap();
    change(&mut genesis);
    fs::write(folder.join("genesis.json"), genesis.to_string()).unwrap();
}

/// Starts a single-member cluster, and waits until `status --ready` at its plain address succeeds.
fn start_node(folder: &Path, flags: &str) -> (NodeProcess, u16) {
    let port = reserve_ports(2);
    let rpc = format!("127.0.0.1:{port}");
    let raft = format!("127.0.0.1:{}", port + 1);
    let line = format!(
        "node --genesis genesis.json --node-id 1 --drain 0 --rpc-addr {rpc} --raft-addr {raft} --members 1={raft}/{rpc} {flags}"
    );
    let mut command = blockraft_command(&line.split(' ').collect::<Vec<_>>());
    let mut node = NodeProcess::spawn_graceful(command.current_dir(folder));
    let status = format!("status --ready --rpc http://{rpc}");
    node.wait_until(|_| run_command_line(folder, &status).0.then_some(())).unwrap();
    (node, port)
}

#[test]
fn commands_work_with_a_key_in_the_url_and_explain_its_refusal() {
    let dir = tempfile::tempdir().unwrap();
    write_genesis(dir.path(), |_| {});
    let (_node, port) = start_node(dir.path(), "--datadir data");
    let [inspector, reader] = ["inspect", "read"].map(|group| {
        let line = format!("key add {group} --allow {group} --datadir data -o json");
        let added: Value = serde_json::from_str(&run_command_line(dir.path(), &line).1).unwrap();
        added["secret"].as_str().unwrap().to_owned()
    });

    for (command, secret, succeeds, expected) in [
        ("status", inspector.as_str(), true, "Leader"),
        ("health", &reader, true, "ready"),
        ("status --ready", &reader, true, "ready"),
        ("status", &reader, false, "a key that allows `inspect`"),
        ("top", &reader, false, "a key that allows `inspect`"),
        (&format!("tx 0x{}", "11".repeat(32)), &inspector, false, "a key that allows `read`"),
        ("status", "not-this-chains", false, "mistyped or revoked"),
        ("health", "not-this-chains", false, "and its key"),
    ] {
        let line = format!("{command} --rpc http://127.0.0.1:{port}/{secret}");
        let (ok, text) = run_command_line(dir.path(), &line);
        assert_eq!(ok, succeeds, "{command}: {text}");
        assert!(text.contains(expected), "{command}: {text}");
        assert!(!text.contains(secret), "{command}: {text}");
    }
}

#[test]
fn generated_genesis_funds_only_the_given_accounts() {
    let dir = tempfile::tempdir().unwrap();
    write_genesis(dir.path(), |genesis| {
        let accounts = genesis["alloc"].as_object().unwrap().iter();
        let funded = accounts.filter(|(_, account)| account["balance"] != "0x0");
        assert_eq!(
            Value::from_iter(funded.map(|(a, b)| (a, b.clone()))),
            json!({ FUNDED_ACCOUNT: { "balance": "0x14d1120d7b160000" } })
        );
    });
    let (ok, text) = run_command_line(dir.path(), "init --genesis genesis.json --datadir data");
    assert!(ok && text.contains("chain id     4711") && !text.contains("warning"), "{text}");
    for (line, reason) in [
        ("genesis --chain-id 5", "no account could pay"),
        ("genesis --chain-id 5 --free-gas --out genesis.json", "must not exist"),
        ("genesis --chain-id 5 --fund 0xaa=1", "not an address"),
    ] {
        let (ok, text) = run_command_line(dir.path(), line);
        assert!(!ok && text.contains(reason), "{line}: {text}");
    }
}

#[test]
fn development_genesis_is_refused_only_until_its_chain_exists() {
    let dir = tempfile::tempdir().unwrap();
    let refusing = "--refuse-development-genesis";
    write_genesis(dir.path(), |_| {});
    drop(start_node(dir.path(), &format!("--datadir production {refusing}")));

    write_genesis(dir.path(), |genesis| {
        genesis["config"]["blockraft"]["development"] = true.into()
    });
    drop(start_node(dir.path(), "--datadir first"));
    let (mut first, first_port) = start_node(dir.path(), &format!("--datadir first {refusing}"));

    let port = reserve_ports(2);
    let [rpc, raft, first_rpc, first_raft] =
        [port, port + 1, first_port, first_port + 1].map(|port| format!("127.0.0.1:{port}"));
    let second = |datadir: &str| {
        format!(
            "node --genesis genesis.json --node-id 2 --datadir {datadir} --rpc-addr {rpc} \
             --raft-addr {raft} --members 1={first_raft}/{first_rpc},2={raft}/{rpc} {refusing}"
        )
    };
    let line = second("joining");
    let mut command = blockraft_command(&line.split(' ').collect::<Vec<_>>());
    NodeProcess::spawn(command.current_dir(&dir)).wait_for_rpc(port);

    first.stop("TERM");
    let (ok, text) = run_command_line(dir.path(), &second("founding"));
    assert!(!ok && text.contains("`development=true`"), "{text}");
    assert!(!dir.path().join("founding").exists());
}

#[test]
fn unsupported_genesis_key_is_rejected_by_name() {
    for (object, key, value) in
        [("", "timestamp", 1_800_000_000_000u64), ("/config", "bogotaTime", 0)]
    {
        let dir = tempfile::tempdir().unwrap();
        let set = |genesis: &mut Value| genesis.pointer_mut(object).unwrap()[key] = value.into();
        write_genesis(dir.path(), set);
        let (ok, text) = run_command_line(dir.path(), "init --genesis genesis.json --datadir data");
        assert!(!ok && text.contains(&format!("refused: `{key}`")), "{text}");
        assert!(!dir.path().join("data").exists());
        write_genesis(dir.path(), |genesis| {
            set(genesis);
            genesis["config"]["blockraft"]["ignoredKeys"] = json!([key]);
        });
        let (ok, text) = run_command_line(dir.path(), "init --genesis genesis.json --datadir data");
        assert!(ok && text.contains(&format!("warning: genesis.json: `{key}`")), "{text}");
    }
}

#[test]
fn files_created_as_root_belong_to_the_data_directory_owner() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    fs::create_dir(&data).unwrap();
    if chown(&data, Some(4711), Some(4712)).is_err() {
        return report_skipped_test("root, to change the owner of a directory", None);
    }
    write_genesis(dir.path(), |_| {});
    assert!(run_command_line(dir.path(), "init --genesis genesis.json --datadir data").0);
    std::os::unix::fs::symlink("../genesis.json", data.join("link")).unwrap();
    assert!(run_command_line(dir.path(), "db check --datadir data").0);
    let owner = |path: &str| {
        fs::metadata(dir.path().join(path)).map(|file| (file.uid(), file.gid())).unwrap()
    };
    assert_eq!(
        ["data/genesis.json", "data/chain", "data/chain/mdbx.dat"].map(owner),
        [(4711, 4712); 3]
    );
    assert_eq!(owner("genesis.json").0, 0, "a link is not followed");
}

#[test]
fn fork_trusts_a_private_ca_after_a_redirect_from_http_or_ws() {
    use crate::fork::providers::{failed_fork_stderr, serve_fixed_response};
    let dir = tempfile::tempdir().unwrap();
    write_genesis(dir.path(), |_| {});
    let identity = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    fs::write(dir.path().join("tls.pem"), identity.cert.pem()).unwrap();
    fs::write(dir.path().join("tls.key"), identity.signing_key.serialize_pem()).unwrap();
    let (_node, port) =
        start_node(dir.path(), "--datadir data --http.tls-cert tls.pem --http.tls-key tls.key");
    for scheme in ["http", "ws"] {
        let (redirect, _requests) =
            serve_fixed_response(format!("308 X\r\nLocation: {scheme}s://localhost:{port}"));
        let url = format!("{scheme}://{redirect}");
        for (file, expected) in [("tls.pem", "does not exist yet"), ("absent.pem", "UnknownIssuer")]
        {
            let output =
                failed_fork_stderr(&url, "SSL_CERT_FILE", dir.path().join(file).as_os_str());
            assert!(output.contains(expected), "{scheme}: {output}");
        }
    }
}

#[test]
fn status_and_top_commands_connect_over_tls() {
    let dir = tempfile::tempdir().unwrap();
    write_genesis(dir.path(), |_| {});
    assert!(run_command_line(dir.path(), "cluster cert --dir . --node-id 1 --missing").0);
    let pem = fs::read_to_string(dir.path().join("node-1.pem")).unwrap();
    fs::write(dir.path().join("node-1.pem"), format!("\u{feff}{pem}")).unwrap();
    let flags = "--datadir data --http.tls-cert node-1.pem --http.tls-key node-1.key --client-name \u{1b}[2Jx";
    let (_node, port) = start_node(dir.path(), flags);
    for command in ["status", "top"] {
        let (ok, text) =
            run_command_line(dir.path(), &format!("{command} --rpc https://localhost:{port}"));
        assert!(ok && !text.contains('\u{1b}'), "{text}");
    }
    for command in ["status", "status --ready", "top", &format!("tx {FUNDED_ACCOUNT}")] {
        let line = format!("{command} --rpc https://localhost:{port} --cacert");
        let (ok, text) = run_command_line(dir.path(), &format!("{line} ca.pem"));
        assert!(!ok && text.contains("not valid for name"), "{text}");
        assert!(text.contains("certificate was rejected"), "{text}");
        let (ok, text) = run_command_line(dir.path(), &format!("{line} absent.pem"));
        assert!(!ok && text.starts_with("error: cannot use --cacert absent.pem"), "{text}");
    }
}

#[test]
fn errors_of_client_commands_omit_the_secrets_in_a_url() {
    let dir = tempfile::tempdir().unwrap();
    let port = reserve_ports(1);
    for command in ["status", "status --ready", "top", &format!("tx {FUNDED_ACCOUNT}")] {
        for scheme in ["http", "ws"] {
            let line = format!("{command} --rpc {scheme}://me:SECRET@127.0.0.1:{port}/SECRET");
            let (ok, text) = run_command_line(dir.path(), &line);
            assert!(!ok && text.contains(&format!("127.0.0.1:{port}")), "{line}: {text}");
            assert!(!text.contains("SECRET"), "{line}: {text}");
        }
    }
}

#[test]
fn membership_commands_work_with_a_long_data_directory_path() {
    let dir = tempfile::tempdir().unwrap();
    write_genesis(dir.path(), |_| {});
    let datadir = dir.path().join("deep-".repeat(30)).display().to_string();
    assert!(
        run_command_line(
            dir.path(),
            &format!("init --genesis genesis.json --datadir {datadir} --cluster-name it's")
        )
        .0
    );
    let _node = start_node(dir.path(), &format!("--datadir {datadir}"));
    for (member, expected) in [
        ("2=0.0.0.0:1/127.0.0.1:2", "a wildcard listen address"),
        ("2=::1:1/::1:2", "needs brackets: [::1]:1"),
        ("2=127.0.0.1:1/127.0.0.1:2", r"--cluster-name 'it'\''s'"),
    ] {
        let (_, text) =
            run_command_line(dir.path(), &format!("member add {member} --datadir {datadir}"));
        assert!(text.contains(expected), "{text}");
    }
}
