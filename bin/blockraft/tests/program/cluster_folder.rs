//! Tests of `blockraft cluster init`, `add`, `remove` and `renew`. `tests/production/` installs
//! their folders on hosts.

mod bucket;
mod description;
mod forwarder_tls;
mod health;
mod machines;
mod plan;
mod refusals;
mod remote_command;
mod restore;
mod safe_defaults;

use crate::cluster::{
    harness::{blockraft_command, reserve_ports},
    upgrade::unpack_recording,
};
use blockraft_test_support::NodeProcess;
use std::{collections::BTreeMap, fs, os::unix::fs::MetadataExt, path::PathBuf};
use tempfile::TempDir;

const OPTIONS: &str = "--genesis genesis.json --dir prod --clients 198.51.100.0/24";
const FOUNDERS: &str = "node1=192.0.2.1 node2=192.0.2.2 node3=192.0.2.3";

/// The inode and the content of every file and folder, by relative path. A file that is replaced
/// gets another inode.
type Snapshot = BTreeMap<String, (u64, Vec<u8>)>;

/// An operator's working directory, with a genesis file.
struct Workplace(TempDir);

impl Workplace {
    fn new() -> Self {
        let place = Self(tempfile::tempdir().unwrap());
        place.succeed("genesis --chain-id 4711 --free-gas --out genesis.json");
        place
    }

    fn with_cluster() -> Self {
        let place = Self::new();
        place.succeed(&init_line(""));
        place
    }

    /// Unpacks a folder of release 0.8.0, whose `cluster.toml` also held the state.
    fn with_unconverted_folder(recording: &str) -> Self {
        Self(unpack_recording(&format!("009aa803/folders/{recording}")))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn append(&self, name: &str, text: &str) {
        fs::write(self.path(name), self.read(name) + text).unwrap();
    }

    /// Runs a command line, whose words are separated by spaces. Returns its exit code and output.
    fn run(&self, line: &str) -> (Option<i32>, String) {
        let words: Vec<_> = line.split(' ').filter(|word| !word.is_empty()).collect();
        let output = blockraft_command(&words).current_dir(&self.0).output().unwrap();
        (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    }

    fn succeed(&self, line: &str) -> String {
        let (code, text) = self.run(line);
        assert_eq!(code, Some(0), "{line}: {text}");
        text
    }

    /// Runs a command that must succeed, and returns the files that it wrote or deleted.
    fn changes_of(&self, line: &str) -> Vec<String> {
        let before = self.snapshot();
        self.succeed(line);
        let after = self.snapshot();
        let deleted = before.keys().filter(|name| !after.contains_key(*name));
        let written = after.keys().filter(|name| before.get(*name) != after.get(*name));
        written.chain(deleted).cloned().collect()
    }

    /// Asserts that a command fails with this cause, and changes nothing.
    fn refuse(&self, line: &str, cause: &str) {
        let before = self.snapshot();
        let (code, text) = self.run(line);
        assert!(matches!(code, Some(1 | 2)), "{line}: {code:?} {text}");
        assert!(text.contains(cause), "{line}: expected `{cause}` in: {text}");
        assert!(self.snapshot() == before, "{line} has changed a file");
    }

    fn snapshot(&self) -> Snapshot {
        let mut files = Snapshot::new();
        let mut folders = vec![self.0.path().to_owned()];
        while let Some(folder) = folders.pop() {
            for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
                let name = path.strip_prefix(&self.0).unwrap().display().to_string();
                // A balancer's folder has a link to the program.
                let content = if path.is_symlink() {
                    Vec::new()
                } else {
                    fs::read(&path).unwrap_or_default()
                };
                files.insert(name, (path.symlink_metadata().unwrap().ino(), content));
                if path.is_dir() {
                    folders.push(path);
                }
            }
        }
        files
    }

    /// Returns a variable of a machine's `machine.env`.
    fn variable(&self, host: &str, name: &str) -> Option<String> {
        let text = self.read(&format!("prod/{host}/machine.env"));
        text.lines().find_map(|line| Some(line.strip_prefix(name)?.strip_prefix('=')?.to_owned()))
    }

    /// Returns the rules of a machine's firewall that name a port.
    fn port_rules(&self, host: &str) -> Vec<String> {
        let text = self.read(&format!("prod/{host}/firewall.nft"));
        text.lines().filter(|line| line.contains("dport")).map(|it| it.trim().to_owned()).collect()
    }
}

fn init_line(more_options: &str) -> String {
    format!("cluster init {OPTIONS} {more_options} {FOUNDERS}")
}

#[test]
fn repeated_commands_change_nothing() {
    let place = Workplace::new();
    for line in [
        init_line("").as_str(),
        "cluster add --dir prod node4=192.0.2.4",
        "cluster add --dir prod --replace 2 node2=192.0.2.12",
        "cluster add --dir prod --replace 3 node6=192.0.2.3",
        "cluster add --dir prod --balancer lb=192.0.2.9",
        "cluster remove --dir prod lb",
        "cluster remove --dir prod node4",
        "cluster add --dir prod --replace node6 node7=192.0.2.7",
        "cluster add --dir prod --replace NODE7 node6=192.0.2.3",
        "cluster add --dir prod --replace node1 node1=192.0.2.1",
        "cluster add --dir prod node8=192.0.2.8",
        "cluster remove --dir prod 10",
    ] {
        assert_ne!(place.changes_of(line), [""; 0], "{line}");
        assert_eq!(place.changes_of(line), [""; 0], "{line}");
        assert_eq!(place.changes_of(&init_line("")), [""; 0], "init after {line}");
    }

    assert_eq!(place.read("prod/hosts"), "node2\nnode6\nnode1\n");
    assert_eq!(place.changes_of(&format!("cluster init {OPTIONS} node6 NODE1 node2")), [""; 0]);
    for former in ["node3", "node4", "lb"] {
        assert!(!place.path("prod").join(former).exists(), "{former}");
    }
}

#[test]
fn keys_are_private_and_each_is_only_in_its_own_machines_folder() {
    let place = Workplace::with_cluster();
    let mut holders = BTreeMap::<_, Vec<_>>::new();
    for (name, (_, content)) in place.snapshot() {
        if String::from_utf8_lossy(&content).contains("PRIVATE KEY") {
            assert_eq!(place.path(&name).metadata().unwrap().mode() & 0o777, 0o600, "{name}");
            holders.entry(content).or_default().push(name);
        }
    }

    let mut holders: Vec<_> = holders.into_values().map(|names| names.join(" ")).collect();
    holders.sort();
    assert_eq!(
        holders,
        [
            "prod/certificates/ca.key",
            "prod/certificates/node-1.key prod/node1/node.key",
            "prod/certificates/node-2.key prod/node2/node.key",
            "prod/certificates/node-3.key prod/node3/node.key",
        ]
    );
}

#[test]
fn only_a_renewal_replaces_keys_and_never_the_authority() {
    let place = Workplace::with_cluster();
    let changed_keys = |line: &str| -> Vec<String> {
        let is_key = |name: &String| name.ends_with("/node.key") || name.contains("/ca.");
        place.changes_of(line).into_iter().filter(is_key).collect()
    };

    assert_eq!(changed_keys(&init_line("--name rpc.example.org --operators ::1")), [""; 0]);
    assert_eq!(changed_keys("cluster add --dir prod --balancer lb=192.0.2.9"), [""; 0]);
    assert_eq!(
        changed_keys("cluster add --dir prod node4=192.0.2.4"),
        ["prod/node4/ca.pem", "prod/node4/node.key"]
    );

    fs::remove_file(place.path("prod/certificates/node-2.key")).unwrap();
    place.refuse(&init_line(""), "`blockraft cluster renew` issues a new one");
    assert_eq!(
        changed_keys("cluster renew --dir prod"),
        [1, 2, 3, 4].map(|id| format!("prod/node{id}/node.key"))
    );
}

#[test]
fn no_folder_founds_a_chain_after_a_change_of_members() {
    for change in [
        "add node4=192.0.2.4",
        "add --replace 1 node1=192.0.2.1",
        "add --replace 3 node4=192.0.2.4",
        "remove node3",
    ] {
        let place = Workplace::with_cluster();
        place.append("prod/node2/node.toml", "history = 5\n");
        place.succeed("cluster add --dir prod --balancer lb=192.0.2.9");
        assert_eq!(place.variable("node2", "BLOCKRAFT_BOOTSTRAP").unwrap(), "true");

        place.succeed(&format!("cluster {change} --dir prod"));
        place.succeed(&init_line(""));
        place.succeed("cluster renew --dir prod");
        for host in place.read("prod/hosts").lines().filter(|host| *host != "lb") {
            assert_eq!(place.variable(host, "BLOCKRAFT_BOOTSTRAP").unwrap(), "false", "{change}");
            assert_eq!(place.variable(host, "BLOCKRAFT_MEMBERS"), None, "{change}");
        }
    }
}

#[test]
fn node_ids_are_never_used_again() {
    let place = Workplace::with_cluster();
    place.succeed("cluster remove --dir prod node3");
    let text = place.succeed("cluster add --dir prod node3=2001:db8::3");
    assert_eq!(place.variable("node3", "BLOCKRAFT_NODE_ID").unwrap(), "4");
    assert!(text.ends_with("next:\n  blockraft cluster apply --dir prod\n"), "{text}");
}

#[test]
fn balancer_names_its_servers_after_their_machines() {
    let place = Workplace::with_cluster();
    place.succeed("cluster add --dir prod --balancer lb=192.0.2.9");
    place.succeed("cluster add --dir prod --replace 2 node2=192.0.2.2");
    let haproxy = place.read("prod/lb/haproxy.cfg");
    for (line, count) in [
        ("  server node2 192.0.2.2:8544 id 4\n", 4),
        ("eq 4 } { srv_is_up(readiness/node2) }\n", 2),
        ("node4", 0),
    ] {
        assert_eq!(haproxy.matches(line).count(), count, "{line}: {haproxy}");
    }
}

#[test]
fn firewalls_admit_each_party_only_to_its_ports() {
    let place = Workplace::new();
    place.succeed(&init_line("--clients 2001:db8:c::/48 --operators 203.0.113.7"));
    place.succeed("cluster add --dir prod --balancer lb=192.0.2.9");
    place.succeed("cluster add --dir prod --replace 2 node4=192.0.2.4,2001:db8::4");

    let clients = [
        "ip saddr 198.51.100.0/24 tcp dport { 8544 } accept # clients",
        "ip6 saddr 2001:db8:c::/48 tcp dport { 8544 } accept # clients",
    ];
    for host in ["node1", "node3", "node4"] {
        let expected = [
            "ip saddr 192.0.2.1/32 tcp dport { 8544, 8545, 8645 } accept # node1",
            "ip saddr 192.0.2.3/32 tcp dport { 8544, 8545, 8645 } accept # node3",
            "ip saddr 192.0.2.4/32 tcp dport { 8544, 8545, 8645 } accept # node4",
            "ip6 saddr 2001:db8::4/128 tcp dport { 8544, 8545, 8645 } accept # node4",
            "ip saddr 192.0.2.9/32 tcp dport { 8544 } accept # lb",
            "ip saddr 203.0.113.7/32 tcp dport { 8544, 8545 } accept # operators",
            clients[0],
            clients[1],
            "tcp dport { 8544, 8545, 8645 } drop",
        ];
        assert_eq!(place.port_rules(host), expected);
    }
    let operators = "ip saddr 203.0.113.7/32 tcp dport { 8544 } accept # operators";
    assert_eq!(
        place.port_rules("lb"),
        [operators, clients[0], clients[1], "tcp dport { 8544 } drop"]
    );

    let haproxy = place.read("prod/lb/haproxy.cfg");
    for (line, count) in [
        ("  server node4 192.0.2.4:8544 id 4\n", 4),
        ("  server node3 192.0.2.3:8544 id 3\n", 4),
        ("eq 4 } { srv_is_up(readiness/node4) }\n", 2),
        ("eq 3 } { srv_is_up(readiness/node3) }\n", 2),
        ("  bind :::8544 v4v6\n", 1),
        ("node2", 0),
        ("127.0.0.1:854", 0),
    ] {
        assert_eq!(haproxy.matches(line).count(), count, "{line}: {haproxy}");
    }
}

#[test]
fn edited_balancer_is_kept_and_stops_only_a_command_that_changes_its_servers() {
    let place = Workplace::with_cluster();
    place.succeed("cluster add --dir prod --balancer lb=192.0.2.9");
    place.append("prod/lb/haproxy.cfg", "# mine\n");
    place.succeed("cluster renew --dir prod");
    for change in ["add node4=192.0.2.4", "remove node3"] {
        place.refuse(&format!("cluster {change} --dir prod"), "haproxy.cfg has been edited");
    }
}

#[test]
fn edited_balancer_that_still_lists_a_removed_machine_stops_the_command() {
    let place = Workplace::with_cluster();
    place.succeed("cluster add --dir prod --balancer lb=192.0.2.9");
    let stale = place.read("prod/lb/haproxy.cfg") + "# mine\n";
    let remove = "cluster remove --dir prod node3";
    place.succeed(remove);

    fs::write(place.path("prod/lb/haproxy.cfg"), stale).unwrap();
    place.refuse(remove, "haproxy.cfg has been edited, and must change now");
    fs::remove_file(place.path("prod/lb/haproxy.cfg")).unwrap();
    place.succeed(remove);
}

#[test]
fn cluster_name_of_a_restore_outlasts_the_replacement_of_the_other_machines() {
    let place = Workplace::with_cluster();
    place.succeed("cluster add --dir prod --balancer lb=192.0.2.9");
    place.append("prod/node1/node.toml", "cluster-name = \"second\"\n");
    let edited = place.read("prod/node1/node.toml");

    for change in ["remove node2", "remove node3", "add node2=192.0.2.2", "add node3=192.0.2.3"] {
        place.succeed(&format!("cluster {change} --dir prod"));
        assert_eq!(place.read("prod/node1/node.toml"), edited, "{change}");
    }
}

#[test]
fn genesis_with_parlia_needs_ignored_keys() {
    let place = Workplace::new();
    let mut genesis: serde_json::Value = serde_json::from_str(&place.read("genesis.json")).unwrap();
    genesis["config"]["parlia"] = serde_json::json!({ "period": 3, "epoch": 200 });
    fs::write(place.path("genesis.json"), genesis.to_string()).unwrap();
    place.refuse(&init_line(""), r#"exists already, add "ignoredKeys": ["parlia"]"#);

    genesis["config"]["blockraft"]["ignoredKeys"] = serde_json::json!(["parlia"]);
    fs::write(place.path("genesis.json"), genesis.to_string()).unwrap();
    place.succeed(&init_line(""));
}

#[test]
fn certificates_are_usable_or_the_command_fails() {
    let place = Workplace::new();
    let complete = "cluster cert --dir keys --node-id 1,2 --missing";
    place.succeed(complete);
    place.refuse("cluster cert --dir keys --node-id 3,0", "at least 1");

    fs::remove_file(place.path("keys/node-2.key")).unwrap();
    assert_eq!(place.changes_of(complete), ["keys/node-2.key", "keys/node-2.pem"]);

    place.succeed("cluster ca --dir other");
    fs::copy(place.path("other/ca.key"), place.path("keys/ca.key")).unwrap();
    place.refuse("cluster cert --dir keys --node-id 1", "is not the key of ca.pem");

    for name in ["keys/ca.key", "keys/ca.pem"] {
        fs::remove_file(place.path(name)).unwrap();
    }
    place.refuse(complete, "its authority keys/ca.pem does not");
}

#[cfg(target_os = "linux")]
#[test]
fn genesis_is_never_in_memory_as_a_whole() {
    const GENESIS_MIB: usize = 64;
    let place = Workplace::new();
    place.append("genesis.json", &" ".repeat(GENESIS_MIB << 20));

    for line in [
        format!("cluster init {OPTIONS} node1=192.0.2.1"),
        "cluster add --dir prod node2=192.0.2.2".to_owned(),
    ] {
        let script = format!("ulimit -d {} && exec \"$0\" {line}", GENESIS_MIB << 10);
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", &script]).arg(blockraft_command(&[]).get_program());
        let output = shell.env("RAYON_NUM_THREADS", "1").current_dir(&place.0).output().unwrap();
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    }
    assert!(place.read("prod/node2/genesis.json") == place.read("genesis.json"));
}

#[test]
fn authority_is_replaced_through_a_file_with_both() {
    let place = Workplace::with_cluster();
    let cluster = place.variable("node1", "MACHINE_CLUSTER");
    place.succeed("cluster ca --dir new");
    let new = place.read("new/ca.pem");
    let both = format!("{new}{}", place.read("prod/certificates/ca.pem"));
    fs::copy(place.path("new/ca.key"), place.path("prod/certificates/ca.key")).unwrap();

    for (ca, line) in
        [(&both, init_line("")), (&both, "cluster renew --dir prod".into()), (&new, init_line(""))]
    {
        fs::write(place.path("prod/certificates/ca.pem"), ca).unwrap();
        place.succeed(&line);
        assert_eq!(place.read("prod/node1/ca.pem"), *ca);
    }
    assert_eq!(place.variable("node1", "MACHINE_CLUSTER"), cluster);
}

#[test]
fn status_waits_for_a_member_that_starts_from_its_generated_files() {
    let place = Workplace::with_cluster();
    let port = reserve_ports(2);
    let rpc = format!("127.0.0.1:{port}");
    let raft = format!("127.0.0.1:{}", port + 1);
    let (code, text) = place.run(&format!("status --ready --wait 1 --rpc {rpc}"));
    assert_eq!(code, Some(2), "{text}");
    assert!(text.contains("waiting up to 1 s"), "{text}");
    place.refuse("status --wait", "--ready");

    let folder = place.path("prod/node1").display().to_string();
    let config = place.read("prod/node1/node.toml").replace("/etc/blockraft", &folder);
    fs::write(place.path("node.toml"), config).unwrap();
    let start = |options: &str| {
        let line = format!(
            "node --config node.toml --datadir data --node-id 1 --drain 0 --rpc-addr {rpc} --raft-addr {raft} {options}"
        );
        let words: Vec<_> = line.split(' ').collect();
        NodeProcess::spawn_graceful(blockraft_command(&words).current_dir(&place.0))
    };

    let mut waiting = start("--bootstrap false");
    waiting.wait_for_rpc(port);
    let (code, text) = place.run(&format!("status --ready --wait 1 --rpc {rpc}"));
    assert_eq!(code, Some(5), "{text}");
    drop(waiting);

    let founder = start(&format!("--members 1={raft}/{rpc}"));
    place.succeed(&format!("status --ready --wait --rpc {rpc}"));
    assert!(!founder.output().contains("not encrypted"));
}

#[test]
fn member_that_listens_beyond_loopback_needs_certificates_or_the_opt_out() {
    let place = Workplace::new();
    // No machine has this address, so the node exits after its warning, and no port opens.
    let line = format!(
        "node --genesis genesis.json --datadir data --node-id 1 --rpc-addr 127.0.0.1:{} \
         --raft-addr 192.0.2.1:8645 --members 1=192.0.2.1:8645/192.0.2.1:8545",
        reserve_ports(1)
    );
    for flags in ["", " --raft-insecure false", " --raft-tls-optional"] {
        place.refuse(&format!("{line}{flags}"), "--raft-insecure");
    }
    assert!(!place.path("data").exists());

    let (_, text) = place.run(&format!("{line} --raft-insecure"));
    assert!(text.contains("connections between members are not encrypted"), "{text}");
}
