//! Tests of `cluster restore`, and of what keeps other commands from replacing a chain. Machines
//! play prepared responses. `tests/production/restoring.py` restores real ones.

use super::{
    Workplace, init_line,
    machines::{assert_contains, working_cluster, working_member},
};
use alloy_primitives::B256;
use blockraft_node::unix_now_seconds;
use serde_json::{Value, json};
use std::{fs, net::TcpListener, path::Path};

const HOSTS: [&str; 3] = ["node1", "node2", "node3"];
const RESTORE: &str = "cluster restore --dir prod s3://backups/chain";
const CONFIRMED_RESTORE: &str = "cluster restore --dir prod s3://backups/chain --yes";
const BACKUP_URL: &str = "s3://backups/chain/first/7";
const SCHEDULE: &str = "\n[backup]\nurl = 's3://backups/chain'\n";

impl Workplace {
    fn respond(&self, request: &str, result: &Value) {
        let response = json!({ "Done": result });
        fs::write(self.path(&format!("{request}.response")), response.to_string()).unwrap();
    }

    fn fail(&self, request: &str, reason: &str) {
        let response = json!({ "Failed": reason });
        fs::write(self.path(&format!("{request}.response")), response.to_string()).unwrap();
    }

    fn report_all(&self, report: &Value) {
        for host in HOSTS {
            self.report(host, report);
        }
    }

    fn prepend_state(&self, lines: &str) {
        fs::write(self.path("prod/state.toml"), lines.to_owned() + &self.read("prod/state.toml"))
            .unwrap();
    }

    fn assert_no_machine_changed(&self) {
        let requests = self.read("requests");
        for name in
            ["Stop", "StopServices", "Stage", "Seed", "SetAside", "Install", "TakeOverPrefix"]
        {
            assert!(!requests.contains(&format!("\"{name}\"")), "a machine has got {name}");
        }
    }
}

/// Returns the output of `snapshot verify` for a backup at block 4.
fn verified_backup() -> Value {
    json!({
        "file": BACKUP_URL, "block": 4, "blockHash": B256::repeat_byte(4), "blockTime": 1_799_547_644,
        "genesisHash": B256::ZERO, "keys": ["script"], "public": ["read", "send"], "deployers": 2,
        "protection": protection(50), "settings": { "gasLimit": 30, "blockTimeMs": 0, "forks": {} },
    })
}

fn protection(index: u64) -> Value {
    json!({ "logPosition": { "term": 1, "index": index }, "keyTable": { "hasHadKeys": true } })
}

fn listing(writer_members: &[&str]) -> Value {
    json!({
        "backups": [
            { "url": BACKUP_URL, "cluster": "first", "genesisHash": B256::ZERO, "isScheduled": true },
        ],
        "writer": { "cluster": "first", "members": writer_members },
    })
}

fn stopped_member() -> Value {
    json!({ "state": { "data": "Own", "needs_install": true }, "knows_restore_requests": true })
}

#[test]
fn restore_leaves_out_no_machine_that_is_alive() {
    let place = working_cluster();
    let state = place.read("prod/state.toml");
    fs::remove_file(place.path("node3.json")).unwrap();
    for (error, cause) in [
        ("No route to host", "the member on node3 works"),
        ("Host key verification failed.", "check the machine's host key"),
        ("sudo: a password is required", "needs no password"),
    ] {
        fs::write(place.path("node3.error"), error).unwrap();
        assert_contains(&place.run_with_machines(CONFIRMED_RESTORE, 1), cause);
    }
    assert_eq!(place.read("prod/state.toml"), state);
}

#[test]
fn machine_of_the_previous_release_gets_no_request_of_a_restore() {
    let place = working_cluster();
    let mut report = working_member();
    report["knows_restore_requests"] = json!(false);
    place.report("node2", &report);
    assert_contains(&place.run_with_machines(CONFIRMED_RESTORE, 1), "node2 needs this release");
    assert!(!place.read("requests").contains("\"Restore\""));
}

#[test]
fn restore_warns_of_a_disk_without_room_before_it_asks() {
    let place = working_cluster();
    for (host, free_bytes) in [("node1", 9_000_000), ("node2", 4_000_000)] {
        let mut report = working_member();
        report["free_bytes"] = json!(free_bytes);
        report["data_bytes"] = json!(5_000_000);
        place.report(host, &report);
    }

    let text = place.run_with_machines(RESTORE, 1);
    assert_contains(&text, "node2 has 4 MB free");
    assert_eq!(text.matches("MB free").count(), 1, "{text}");
    assert_contains(&text, "nothing was changed");
}

#[test]
fn question_shows_the_loss_and_the_settings_that_go_back() {
    let place = working_cluster();
    let state = place.read("prod/state.toml");
    let settings = json!({ "gasLimit": 45, "blockTimeMs": 1000, "forks": { "osakaTime": 9 } });
    place.respond("Verify", &verified_backup());
    place.respond(
        "ReadChain",
        &json!({ "head": 957, "protection": protection(9), "settings": settings }),
    );
    let later = json!({ "head": 957, "transaction_count": 1200, "pool_count": 1, "parent_hash": B256::ZERO });
    place.respond("CountLaterBlocks", &later);

    let text = place.run_with_machines(RESTORE, 1);
    for part in [
        "ends at block 4 of 2027-01-10T02:20:44Z",
        "loses 953 blocks with 1200 transactions, their pool of 1 transaction,",
        "of another branch",
        "the allowlists stay as they are now",
        "gasLimit: from 45 to 30",
        "osakaTime: from 9 to not set",
    ] {
        assert_contains(&text, part);
    }
    assert!(!text.contains("blockTimeMs"), "a member's own option is listed: {text}");
    assert_eq!(place.read("prod/state.toml"), state);
    place.assert_no_machine_changed();
}

#[test]
fn backup_brings_its_keys_back_only_if_no_disk_has_newer_ones() {
    let place = working_cluster();
    place.respond("Verify", &verified_backup());
    for (disk_count, log_index, keeps) in
        [(0, 0, false), (1, 40, false), (1, 60, true), (2, 40, true)]
    {
        place.report_new_machines(&HOSTS);
        for host in &HOSTS[..disk_count] {
            place.report(host, &stopped_member());
        }
        place.respond("ReadChain", &json!({ "head": 3, "protection": protection(log_index) }));

        let text = place.run_with_machines(RESTORE, 1);
        assert_eq!(text.contains("stay as they are now"), keeps, "{text}");
        for part in ["keys: script", "groups: read, send", "senders: any", "deployers: 2 accounts"]
        {
            assert_eq!(text.contains(part), !keeps, "{text}");
        }
    }
}

#[test]
fn restore_that_fails_before_its_chain_is_complete_leaves_the_folder_alone() {
    let place = working_cluster();
    let state = place.read("prod/state.toml");
    place.report_all(&stopped_member());
    place.respond("Verify", &verified_backup());
    place.respond("ReadChain", &json!({ "head": 9, "protection": protection(60) }));
    place.fail("Stage", "the disk is full");

    let text = place.run_with_machines(&format!("{CONFIRMED_RESTORE} --drop-keys"), 1);
    assert_contains(&text, "the disk is full");
    assert_eq!(place.read("prod/state.toml"), state);
    let requests = place.read("requests");
    let order = requests.lines().find(|line| line.contains("\"Stage\"")).unwrap();
    let order: Value = serde_json::from_str(order).unwrap();
    assert_eq!(order["Restore"]["Stage"]["protection"], protection(60));
    assert_eq!(order["Restore"]["Stage"]["drops_keys"], true);
}

#[test]
fn other_commands_only_name_a_restore_that_has_stopped_a_member() {
    let place = working_cluster();
    let mut report = stopped_member();
    report["state"]["is_stopped_for_restore"] = json!(true);
    report["stopped_by_restore"] = json!("old.snap --to-block 4");
    place.report("node2", &report);

    for (line, code) in [("cluster apply --dir prod", 1), ("cluster status --dir prod", 5)] {
        let text = place.run_with_machines(line, code);
        assert_contains(&text, "`blockraft cluster restore --dir prod old.snap --to-block 4`");
        assert_contains(&text, "`blockraft cluster restore --dir prod --abandon`");
    }
    place.assert_no_machine_changed();
}

#[test]
fn restore_that_the_previous_release_has_recorded_is_abandoned_and_never_applied() {
    let place = working_cluster();
    let state = place.read("prod/state.toml").replace("generation = 0", "generation = 1");
    fs::write(place.path("prod/state.toml"), state).unwrap();
    place.prepend_state("cluster-name = 'restore-1-ab'\nunfinished-restore = 'old.snap'\n");
    place.append(
        "prod/state.toml",
        "[restore]\nsource = 'backup'\nmember = 1\nlocation = '/backup'\n",
    );
    let state = json!({ "data": "EarlierGeneration", "is_running": true, "is_serving": true });
    place.report_all(&json!({ "state": state }));

    let text = place.run_with_machines("cluster apply --dir prod", 1);
    assert_contains(&text, "`blockraft cluster restore --dir prod old.snap`");
    place.run_with_machines("cluster restore --dir prod --abandon", 0);
    place.assert_no_machine_changed();
    assert_eq!(place.variable("node1", "MACHINE_GENERATION").unwrap(), "0");
    assert!(!place.read("prod/node1/node.toml").contains("cluster-name"));

    place.report_all(&working_member());
    place.run_with_machines("cluster apply --dir prod", 0);
}

#[test]
fn repeated_restore_keeps_the_chain_that_it_has_restored() {
    let place = working_cluster();
    place.prepend_state("unfinished-restore = 's3://backups/chain'\n");
    let state = place.read("prod/state.toml");
    fs::remove_file(place.path("node1.json")).unwrap();
    place.report_new_machines(&["node2", "node3"]);
    let text = place.run_with_machines(CONFIRMED_RESTORE, 1);
    assert_contains(&text, "may have the chain of the last restore");
    assert_eq!(place.read("prod/state.toml"), state);

    place.report("node1", &working_member());
    place.report("node2", &working_member());
    fs::write(place.path("node3.failure"), "the disk is full\n").unwrap();
    assert_contains(&place.run_with_machines(CONFIRMED_RESTORE, 1), "restored already");
    assert!(!place.read("requests").contains("\"Stage\""));
}

#[test]
fn restore_whose_members_serve_has_ended_although_a_balancer_is_down() {
    let place = working_cluster();
    place.succeed("cluster add --dir prod --balancer lb=192.0.2.9");
    place.prepend_state("unfinished-restore = 's3://backups/chain'\n");
    assert_contains(&place.run_with_machines(RESTORE, 1), "give --yes");

    place.run_with_machines("cluster apply --dir prod", 1);
    assert!(!place.read("prod/state.toml").contains("unfinished-restore"));
}

#[test]
fn no_chain_is_founded_unless_its_prefix_is_known_to_be_empty() {
    let place = Workplace::with_cluster();
    place.append("prod/cluster.toml", SCHEDULE);
    place.report_new_machines(&HOSTS);

    place.respond("ListPrefix", &listing(&[]));
    let text = place.run_with_machines("cluster apply --dir prod", 1);
    assert_contains(&text, "`blockraft cluster restore --dir prod s3://backups/chain`");
    place.fail("ListPrefix", "access is denied");
    assert_contains(&place.run_with_machines("cluster apply --dir prod", 1), "access is denied");
    place.assert_no_machine_changed();

    place.respond("ListPrefix", &json!({ "backups": [] }));
    assert_contains(&place.run_with_machines("cluster apply --dir prod --dry-run", 0), "plan:");
}

#[test]
fn prefix_is_not_taken_from_a_cluster_that_runs_elsewhere() {
    let place = Workplace::with_cluster();
    place.append("prod/cluster.toml", SCHEDULE);
    place.report_new_machines(&HOSTS);
    place.respond("Verify", &verified_backup());
    let production = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = production.local_addr().unwrap().to_string();

    place.respond("ListPrefix", &listing(&[&address]));
    let text = place.run_with_machines(CONFIRMED_RESTORE, 1);
    assert_contains(&text, &format!("still runs on other machines ({address})"));
    let text = place.run_with_machines(&format!("{RESTORE} --take-over"), 1);
    assert_contains(
        &text,
        &format!("the prefix s3://backups/chain from the cluster first ({address})"),
    );

    // A member whose address cannot be dialled is as silent as one that is gone.
    place.respond("Probe", &json!([]));
    place.respond("ListPrefix", &listing(&["gone"]));
    let text = place.run_with_machines(RESTORE, 1);
    assert_contains(&text, "other machines than this folder: gone");
    assert_contains(&text, "give --yes");
    place.assert_no_machine_changed();
}

#[test]
fn recovery_takes_its_prefix_over_or_says_how() {
    for is_bucket_working in [true, false] {
        let place = working_cluster();
        place.append("prod/cluster.toml", SCHEDULE);
        place.prepend_state("unfinished-restore = ''\n");
        place.respond("ListPrefix", &listing(&["192.0.2.1:8645"]));
        place.report_backups(&json!({
            "url": "s3://backups/chain", "intervalSeconds": 3600, "newestSavedAt": unix_now_seconds(),
        }));
        if !is_bucket_working {
            place.fail("TakeOverPrefix", "access is denied");
        }

        let code = i32::from(!is_bucket_working);
        let text = place.run_with_machines("cluster restore --dir prod --yes", code);
        let advice = "`blockraft cluster run --dir prod snapshot take-over s3://backups/chain`";
        assert_eq!(text.contains(advice), !is_bucket_working, "{text}");
        assert_eq!(place.read("requests").matches("\"TakeOverPrefix\"").count(), 1);
        assert!(!place.read("prod/state.toml").contains("unfinished-restore"));
    }
}

#[test]
fn folder_from_a_backup_is_restored_and_never_founded() {
    let place = Workplace::new();
    let recorded = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/compat/009aa803");
    let archive =
        zstd::decode_all(fs::File::open(recorded.join("backup.tar.zst")).unwrap()).unwrap();
    tar::Archive::new(&archive[..]).unpack(&place.0).unwrap();

    let init = init_line("--development").replace("genesis.json", "chain.snap");
    for _ in 0..2 {
        assert_contains(
            &place.succeed(&init),
            "\n  blockraft cluster restore --dir prod chain.snap",
        );
    }
    place.succeed("snapshot verify chain.snap --genesis prod/genesis.json");
    assert_eq!(place.variable("node1", "BLOCKRAFT_BOOTSTRAP").unwrap(), "false");
    place.report_new_machines(&HOSTS);
    assert_contains(&place.run_with_machines("cluster apply --dir prod", 1), "cluster restore");
}
