//! Tests of the exit codes of `cluster apply` and `cluster status`: clients must be served, and
//! scheduled backups must succeed.

use super::{
    Workplace,
    machines::{assert_contains, working_cluster, working_member},
};
use blockraft_node::unix_now_seconds;
use rcgen::{CertificateParams, KeyPair, date_time_ymd};
use serde_json::{Value, json};
use std::fs;

const APPLY: &str = "cluster apply --dir prod";
const STATUS: &str = "cluster status --dir prod";
const MEMBERS: [&str; 3] = ["node1", "node2", "node3"];

impl Workplace {
    fn certify(&self, name: &str, last_year: i32) {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.not_after = date_time_ymd(last_year, 1, 1);
        let key = KeyPair::generate().unwrap();
        fs::write(self.path("prod/fullchain.pem"), params.self_signed(&key).unwrap().pem())
            .unwrap();
        fs::write(self.path("prod/privkey.pem"), key.serialize_pem()).unwrap();
    }

    pub(super) fn report_backups(&self, status: &Value) {
        let mut report = working_member();
        report["backup"] = status.clone();
        for host in MEMBERS {
            self.report(host, &report);
        }
    }

    fn json_of(&self, line: &str, expected_code: i32) -> Value {
        let text = self.run_with_machines(&format!("{line} -o json"), expected_code);
        serde_json::Deserializer::from_str(&text).into_iter().next().unwrap().unwrap()
    }
}

fn cluster_with_https() -> Workplace {
    let place = working_cluster();
    let description = place.read("prod/cluster.toml");
    let description = description.replace("names = []", "names = ['rpc.example.org']");
    let https = "[https]\ncertificate = 'fullchain.pem'\nkey = 'privkey.pem'\n";
    fs::write(place.path("prod/cluster.toml"), description + https).unwrap();
    place
}

#[test]
fn certificate_that_clients_refuse_reaches_no_machine() {
    let place = cluster_with_https();
    let mut report = working_member();
    report["state"]["needs_install"] = json!(true);
    report["changed_files"] = json!(["https.pem"]);
    place.report("node2", &report);
    fs::write(place.path("node2.failure"), "the installation has begun\n").unwrap();

    for (name, last_year, cause) in [
        ("rpc.example.org", 2020, "prod/fullchain.pem, which clients would refuse: it has expired"),
        ("www.example.org", 3000, "it is for www.example.org, and not for rpc.example.org"),
        ("rpc.example.org", 3000, "the installation has begun"),
    ] {
        place.certify(name, last_year);
        assert_contains(&place.run_with_machines(APPLY, 1), cause);
    }
    assert_eq!(place.variable("node2", "MACHINE_NAMES").unwrap(), "rpc.example.org");
}

#[test]
fn certificate_that_has_expired_since_changes_the_exit_code() {
    let place = cluster_with_https();
    place.certify("rpc.example.org", 3000);
    place.run_with_machines(STATUS, 0);

    place.certify("rpc.example.org", 2020);
    for (line, code) in [(STATUS, 5), (APPLY, 1), ("cluster apply --dir prod --dry-run", 1)] {
        let text = place.run_with_machines(line, code);
        assert_contains(&text, "it has expired");
        assert!(!text.contains("matches its description"), "{text}");
    }
}

#[test]
fn machine_whose_clients_fail_is_not_ready() {
    let place = working_cluster();
    let mut report = working_member();
    report["client_problem"] = json!("transactions are refused");
    place.report("node3", &report);

    let status = place.json_of(STATUS, 5);
    assert_eq!(status["problems"], json!(["node3: transactions are refused"]));
    assert_eq!(status["machines"][2]["ready"], false);
    assert_eq!(place.json_of(APPLY, 1)["matches"], false);
}

#[test]
fn backups_that_fail_or_stay_away_change_the_exit_code() {
    let place = working_cluster();
    place.append("prod/cluster.toml", "[backup]\nurl = 's3://backups/chain/'\n");
    let status = |url: &str, age: Option<u64>, error: Option<&str>| {
        let saved_at = age.map(|age| unix_now_seconds() - age);
        json!({ "url": url, "intervalSeconds": 3600, "newestSavedAt": saved_at, "error": error })
    };

    for (status, code, cause) in [
        (status("s3://backups/chain", Some(5), None), 0, "the newest backup is"),
        (status("s3://backups/chain", Some(9000), None), 5, "overdue"),
        (status("s3://backups/chain", None, None), 5, "there is no backup yet"),
        (status("s3://backups/earlier", Some(5), None), 5, "there is no backup yet"),
        (status("s3://backups/chain", Some(5), Some("denied")), 5, "has failed: denied"),
    ] {
        place.report_backups(&status);
        assert_contains(&place.run_with_machines(STATUS, code), cause);
    }
    assert_eq!(place.json_of(STATUS, 5)["backupError"], "denied");
    assert_contains(&place.json_of(APPLY, 1)["problems"].to_string(), "has failed: denied");
}

#[test]
fn member_that_exits_at_every_start_is_to_be_replaced() {
    let place = working_cluster();
    let report = json!({ "state": { "data": "Own", "needs_install": true }, "has_failed": true });
    place.report("node3", &report);
    fs::write(place.path("node3.failure"), "log entry 4 is corrupt\n").unwrap();

    for (line, code) in [(STATUS, 5), (APPLY, 1)] {
        let text = place.run_with_machines(line, code);
        assert_contains(&text, "`blockraft cluster add --dir prod --replace 3 node3=192.0.2.3`");
        assert!(!text.contains("run `blockraft cluster apply"), "{text}");
    }
}
