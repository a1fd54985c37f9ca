//! The groups of clients without a key, for each command.

use super::harness::{OTHER_MACHINE, Response, call, key_command, send, served_groups};
use crate::cluster::harness::{Devnet, blockraft_command, reserve_ports};
use blockraft_test_support::{NodeProcess, http_get};
use std::{fs, os::unix::fs::PermissionsExt, path::Path};

const ALL: &str = "read,trace,test,inspect";
const GUEST: &str = "read,trace,inspect";
const FOREIGN_PAGE: &str = "origin: https://pages.example.com\r\n";
const NODE: &str = "node --datadir chain --node-id 1 --genesis genesis.json \
                    --raft-addr 127.0.0.1:RAFT --rpc-addr 127.0.0.1:PORT \
                    --members 1=127.0.0.1:RAFT/127.0.0.1:PORT";

/// Starts a command in `folder`, and returns its URL once it is ready. `PORT` and `RAFT` in the
/// command line stand for free ports.
pub(super) fn start(folder: &Path, line: &str) -> (NodeProcess, String) {
    let port = reserve_ports(2);
    let line = line.replace("PORT", &port.to_string()).replace("RAFT", &(port + 1).to_string());
    let mut command = blockraft_command(&line.split_whitespace().collect::<Vec<_>>());
    let mut process = NodeProcess::spawn(command.current_dir(folder).env("TMPDIR", folder));
    let url = format!("http://127.0.0.1:{port}");
    let is_ready = || http_get(&format!("{url}/readyz")).is_ok_and(|(status, _)| status == 200);
    process.wait_until(|_| is_ready().then_some(())).unwrap();
    (process, url)
}

#[test]
fn each_command_gives_local_and_other_clients_their_documented_groups() {
    for (line, local, other) in [
        ("anvil -p PORT", ALL, ALL),
        ("dev -p PORT", ALL, ALL),
        ("dev -p PORT --test-key the-test-key", GUEST, GUEST),
        ("dev -p PORT --datadir chain", ALL, GUEST),
        ("dev -p PORT --datadir chain --open-test-methods", ALL, ALL),
        ("dev -p PORT --datadir chain --open-test-methods --test-key the-test-key", GUEST, GUEST),
        (&format!("{NODE} --development"), ALL, GUEST),
        (NODE, GUEST, "read"),
        (&format!("{NODE} --http.api eth,txpool"), "read,inspect", "read,inspect"),
        (&format!("{NODE} --public-groups none"), GUEST, ""),
        (&format!("{NODE} --operator-networks 203.0.113.0/24"), GUEST, "read"),
        (&format!("{NODE} --operator-networks 198.51.100.0/24"), GUEST, "read,inspect"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let genesis = include_str!("../../../../../genesis/devnet-3.json");
        fs::write(dir.path().join("genesis.json"), genesis).unwrap();
        let (_process, url) = start(dir.path(), line);

        assert_eq!(served_groups(&url, ""), local, "{line}");
        assert_eq!(served_groups(&url, OTHER_MACHINE), other, "{line}");
        let metrics = send("GET", &format!("{url}/metrics"), OTHER_MACHINE, "");
        assert_eq!(metrics.status == 200, other.contains("inspect"), "{line}");
    }
}

#[test]
fn foreign_page_in_an_operators_browser_may_not_inspect() {
    let dir = tempfile::tempdir().unwrap();
    let genesis = include_str!("../../../../../genesis/devnet-3.json");
    fs::write(dir.path().join("genesis.json"), genesis).unwrap();
    let line = format!("{NODE} --operator-networks 198.51.100.0/24 --http-vhosts rpc.example.org");
    let (_process, url) = start(dir.path(), &line);

    for (origin, expected) in [
        ("https://rpc.example.org", "read,inspect"),
        ("http://localhost:3000", "read,inspect"),
        ("https://pages.example.com", "read"),
        ("http://203.0.113.5", "read"),
        ("null", "read"),
    ] {
        let headers = format!("{OTHER_MACHINE}origin: {origin}\r\n");
        assert_eq!(served_groups(&url, &headers), expected, "{origin}");
    }
    assert_eq!(served_groups(&url, FOREIGN_PAGE), "read");
}

#[test]
fn only_local_clients_get_the_test_methods_of_a_kept_devnet() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start_nodes(1, dir.path(), &["-b", "0"], &[]);
    let posing = format!("{OTHER_MACHINE}connection: x-forwarded-for, x-blockraft-relay\r\n");
    for url in [&net.nodes[0].url, net.cluster_url.as_ref().unwrap()] {
        for (headers, expected) in [
            ("", ALL),
            ("origin: http://localhost:3000\r\n", ALL),
            ("origin: https://remix.ethereum.org\r\n", ALL),
            ("origin: null\r\n", GUEST),
            (FOREIGN_PAGE, GUEST),
            (OTHER_MACHINE, GUEST),
            (&posing, GUEST),
        ] {
            assert_eq!(served_groups(url, headers), expected, "{url} {headers}");
        }
        // A chain without keys ignores the path.
        assert_eq!(served_groups(&format!("{url}/any-path"), ""), ALL);
    }
}

#[test]
fn test_key_outlasts_a_start_without_it_until_it_is_replaced_or_opened() {
    let dir = tempfile::tempdir().unwrap();
    for (flags, without_key, working_key) in [
        ("--test-key the-first-key", GUEST, "the-first-key"),
        ("", GUEST, "the-first-key"),
        ("--test-key the-second-key", GUEST, "the-second-key"),
        ("", GUEST, "the-second-key"),
        ("--open-test-methods", ALL, "the-second-key"),
        ("", GUEST, "the-second-key"),
    ] {
        let (mut process, url) = start(dir.path(), &format!("dev -p PORT --datadir chain {flags}"));
        assert_eq!(served_groups(&url, ""), without_key, "{flags}");
        for key in ["the-first-key", "the-second-key"] {
            let expected = if key == working_key { ALL } else { "" };
            assert_eq!(served_groups(&format!("{url}/{key}"), ""), expected, "{flags}: {key}");
        }

        if flags.contains("--test-key") {
            process.wait_until(|node| node.stderr().find("a new --test-key")).unwrap();
            assert!(
                !process.stderr().contains("ignored a settings change"),
                "{}",
                process.stderr()
            );
        }
        assert!(process.stop("INT").success());
    }
}

#[test]
fn shared_chain_gets_one_generated_key_in_a_private_file() {
    let dir = tempfile::tempdir().unwrap();
    // The only address that counts as shared without leaving this machine is a mapped one.
    let line = "dev -p PORT --datadir chain --host ::ffff:127.0.0.1";
    let (mut process, url) = start(dir.path(), line);
    let file = dir.path().join("chain/team-key");
    let secret = fs::read_to_string(&file).unwrap().trim().to_owned();
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(served_groups(&format!("{url}/{secret}"), OTHER_MACHINE), ALL);
    assert_eq!(served_groups(&url, ""), ALL);

    key_command(&dir.path().join("chain"), "revoke team").unwrap();
    assert!(process.stop("INT").success());
    assert!(process.output().contains("chain/team-key"));
    assert!(!process.output().contains(&secret));

    let (_process, url) = start(dir.path(), line);
    assert_eq!(call(&format!("{url}/{secret}"), "", "eth_chainId").status, 401);
    assert_eq!(
        key_command(&dir.path().join("chain"), "list").unwrap()["keys"],
        serde_json::json!([])
    );
}

#[test]
fn forwarders_header_shows_a_client_nothing_of_the_members() {
    let dir = tempfile::tempdir().unwrap();
    let genesis = include_str!("../../../../../genesis/devnet-3.json");
    fs::write(dir.path().join("genesis.json"), genesis).unwrap();
    let (_process, url) = start(dir.path(), NODE);

    for (sender, is_shown) in [("", true), (OTHER_MACHINE, false), (FOREIGN_PAGE, false)] {
        let headers = format!("x-blockraft-profile: 1\r\n{sender}");
        let Response { status, head, .. } = send("GET", &format!("{url}/readyz"), &headers, "");
        assert_eq!(status, 200);
        for part in ["x-blockraft-membership", "x-blockraft-profile", "127.0.0.1"] {
            assert_eq!(head.contains(part), is_shown, "{sender}: {part} in {head}");
        }
    }
}
