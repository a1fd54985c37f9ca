//! Tests of the commands that reach machines, with an `ssh` that plays prepared responses.

use super::{Workplace, init_line};
use crate::cluster::harness::blockraft_command;
use serde_json::{Value, json};
use std::{fs, os::unix::fs::PermissionsExt, process::Command};

/// Notes its arguments in `reached`. It responds to every request with `HOST.json`, or to an
/// installation with `HOST.failure`. Without the former, it fails with `HOST.error`. It notes the
/// requests in `requests`, and responds to one of a restore with `NAME.response`, if any.
const SSH: &str = r#"#!/bin/sh
echo "$*" >>reached
while [ "$1" != -- ]; do shift; done
reason='No route to host'
[ ! -f "$2.error" ] || read -r reason <"$2.error"
[ -f "$2.json" ] || { echo "$reason" >&2; exit 255; }
case "$3" in *"snapshot save"*) echo blockraft-output; echo damaged; exit ;; *"machine serve"*) ;; *) exit ;; esac
read -r report <"$2.json"
echo '{"Hello":1}'
while read -r request; do
    printf '%s\n' "$request" >>requests
    name=${request#'{"Restore":'}; name=${name#*'"'}; name=${name%%'"'*}
    case "$request" in
        '') ;;
        '{"Restore"'*) response="{\"Done\":$report}"; [ ! -f "$name.response" ] || read -r response <"$name.response"; printf '%s\n' "$response" ;;
        '{"Install"'*) read -r reason <"$2.failure"; echo "{\"Failed\":\"$reason\"}" ;;
        *) echo "{\"Done\":$report}" ;;
    esac
done
"#;

impl Workplace {
    pub(super) fn report(&self, host: &str, report: &Value) {
        fs::write(self.path(&format!("{host}.json")), report.to_string()).unwrap();
    }

    pub(super) fn report_new_machines(&self, hosts: &[&str]) {
        for host in hosts {
            let state = json!({ "needs_install": true, "lacks_chain": true });
            self.report(host, &json!({ "state": state, "knows_restore_requests": true }));
        }
    }

    /// Runs a command that must end with this exit code, and returns its output.
    pub(super) fn run_with_machines(&self, line: &str, expected_code: i32) -> String {
        // The shell writes the script, because another thread's child could inherit it open here.
        let mut write = Command::new("sh");
        write.args(["-c", r#"printf %s "$0" >ssh"#, SSH]).current_dir(&self.0);
        assert!(write.status().unwrap().success());
        fs::set_permissions(self.path("ssh"), fs::Permissions::from_mode(0o755)).unwrap();

        let mut command = blockraft_command(&line.split(' ').collect::<Vec<_>>());
        let output = command.env("PATH", self.0.path()).current_dir(&self.0).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(expected_code), "{line}: {text}");
        text
    }
}

/// Returns the report of a working member in a cluster of three ready voters.
pub(super) fn working_member() -> Value {
    let voter = json!({ "is_voter": true, "is_ready": true });
    json!({
        "state": { "data": "Own", "is_running": true, "is_serving": true },
        "knows_restore_requests": true,
        "membership": { "term": 1, "leader": 1, "members": { "1": voter, "2": voter, "3": voter } },
    })
}

pub(super) fn working_cluster() -> Workplace {
    let place = Workplace::with_cluster();
    for host in ["node1", "node2", "node3"] {
        place.report(host, &working_member());
    }
    place.run_with_machines("cluster apply --dir prod", 0);
    place
}

pub(super) fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "expected `{part}` in: {text}");
}

#[test]
fn commands_fail_and_name_each_machine_that_ssh_does_not_reach() {
    let place = Workplace::new();
    place.succeed(&init_line("").replace("node1", "Chain-A"));
    for (line, code) in [
        ("cluster apply --dir prod", 1),
        ("cluster status --dir prod", 5),
        ("cluster run --dir prod member list", 1),
    ] {
        let text = place.run_with_machines(line, code);
        assert_eq!(text.matches("No route to host").count(), 3, "{line}: {text}");
    }

    let description = place.read("prod/cluster.toml");
    for line in ["cluster restore --dir prod --yes", "cluster restore --dir prod --yes a.snap"] {
        place.run_with_machines(line, 1);
    }
    assert_eq!(place.read("prod/cluster.toml"), description);
    let reached = place.read("reached");
    assert_contains(&reached, " -- Chain-A ");
    assert!(!reached.contains("HostKey"), "{reached}");
}

#[test]
fn description_may_change_before_the_chain_is_founded() {
    let place = Workplace::with_cluster();
    place.succeed("cluster add --dir prod --replace 3 node4=192.0.2.4");
    place.succeed("cluster add --dir prod --replica archive=192.0.2.5");
    place.report_new_machines(&["node1", "node2", "node4"]);
    let text = place.run_with_machines("cluster apply --dir prod", 1);
    assert_contains(&text, "only if all of them respond");

    place.report_new_machines(&["archive"]);
    let text = place.run_with_machines("cluster apply --dir prod --dry-run", 0);
    assert_contains(&text, "archive: add it to the members");
    assert!(!text.contains("node4: add it"), "{text}");
}

#[test]
fn chain_that_has_run_or_may_have_run_is_not_founded_again() {
    for place in [working_cluster(), Workplace::with_unconverted_folder("founders")] {
        place.report_new_machines(&["node1", "node2", "node3"]);
        let text = place.run_with_machines("cluster apply --dir prod", 1);
        assert_contains(&text, "a second one is never founded");
    }
}

#[test]
fn restore_is_not_advised_while_ssh_is_the_obstacle() {
    let place = working_cluster();
    for (error, cause) in [
        ("No route to host", "error: `ssh` reaches no member's machine"),
        ("Host key verification failed.", "error: node1: `ssh node1` has ended. Host key"),
    ] {
        for host in ["node1", "node2", "node3"] {
            let _ = fs::remove_file(place.path(&format!("{host}.json")));
            fs::write(place.path(&format!("{host}.error")), error).unwrap();
        }
        let text = place.run_with_machines("cluster apply --dir prod", 1);
        assert_contains(&text, cause);
        assert!(!text.contains("cluster restore"), "{text}");
    }
}

#[test]
fn addresses_that_other_machines_cannot_dial_are_refused() {
    let place = Workplace::new();
    for (rpc, raft, cause) in [
        ("127.0.0.1:8545", "0.0.0.0:8645", "remove `rpc-addr`"),
        ("0.0.0.0:8546", "0.0.0.0:8645", "remove `rpc-addr`"),
        ("0.0.0.0:8545", "127.0.0.1:8645", "could not reach this `raft-addr`"),
    ] {
        let options = format!("rpc-addr = '{rpc}'\nraft-addr = '{raft}'\n");
        fs::write(place.path("node.toml"), options).unwrap();
        place.refuse("cluster machine check node.toml", cause);
    }
}

#[test]
fn member_that_cannot_start_does_not_hold_up_other_machines() {
    let place = working_cluster();
    place.succeed("cluster add --dir prod --balancer lb=192.0.2.9");
    place.report("node3", &json!({ "state": { "data": "Own", "needs_install": true } }));
    place.report_new_machines(&["lb"]);
    fs::write(place.path("node3.failure"), "the disk is full\n").unwrap();
    fs::write(place.path("lb.failure"), "the balancer was reached\n").unwrap();

    let text = place.run_with_machines("cluster apply --dir prod", 1);
    assert_contains(&text, "lb: install its files, and start HAProxy");
    assert_contains(&text, "lb: the balancer was reached");
    assert_contains(&text, "node3: not up to date; the disk is full");
}

#[test]
fn record_of_an_earlier_revision_is_no_difference() {
    let place = working_cluster();
    let mut report = working_member();
    report["state"]["needs_firewall"] = json!(true);
    place.report("node2", &report);
    place.run_with_machines("cluster status --dir prod", 0);

    report["changes_firewall"] = json!(true);
    place.report("node2", &report);
    place.run_with_machines("cluster status --dir prod", 5);
}

#[test]
fn upgrade_ends_if_its_backup_is_damaged() {
    let place = working_cluster();
    let mut report = working_member();
    report["state"]["needs_upgrade"] = json!(true);
    place.report("node2", &report);

    let text = place.run_with_machines("cluster apply --dir prod --package genesis.json", 1);
    assert_contains(&text, "it has arrived damaged");
    assert_eq!(fs::read_dir(place.path("prod/backups")).unwrap().count(), 0);
}
