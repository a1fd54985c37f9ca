//! Tests of the plan of `cluster apply`, of its question, and of `--dry-run`.

use super::{
    Workplace,
    machines::{assert_contains, working_cluster, working_member},
};
use serde_json::{Value, json};
use std::fs;

/// Returns a cluster of which two members are to get another `node.toml`.
fn cluster_with_review(review: &Value) -> Workplace {
    let place = working_cluster();
    let mut report = working_member();
    report["state"]["needs_install"] = json!(true);
    report["changed_files"] = json!(["node.toml"]);
    report["review"] = review.clone();
    for host in ["node2", "node3"] {
        place.report(host, &report);
        fs::write(place.path(&format!("{host}.failure")), "the installation has begun\n").unwrap();
    }
    place
}

#[test]
fn plan_shows_values_and_warnings_once_for_all_machines() {
    let place = cluster_with_review(&json!({
        "changes": [
            { "name": "block-time", "old": "1", "new": "5" },
            { "name": "admin-key", "old": "(hidden)", "new": "(hidden)" },
        ],
        "warnings": ["the option `block-time` has no effect"],
    }));
    place.append(
        "prod/cluster.toml",
        "[backup]\nurl = 's3://a/b'\nkeep = 2\n[options]\nbackup-keep = 3\n",
    );
    let text = place.run_with_machines("cluster apply --dir prod --dry-run", 0);
    assert_contains(
        &text,
        "values:\n  node2, node3: block-time: 1 -> 5\n  node2, node3: admin-key changes\n",
    );
    assert_contains(&text, "warning: node2, node3: the option `block-time` has no effect");
    assert_contains(&text, "because `backup-keep` of [options] takes precedence");
}

#[test]
fn retention_is_shortened_only_with_consent() {
    // A machine of the previous release reports no review.
    for review in [json!({ "shortened_retentions": ["it will keep 1 backup"] }), Value::Null] {
        let place = cluster_with_review(&review);
        let text = place.run_with_machines("cluster apply --dir prod", 1);
        assert_contains(&text, "give --yes");
        assert!(!text.contains("has begun"), "{text}");

        let text = place.run_with_machines("cluster apply --dir prod --yes", 1);
        assert_contains(&text, "the installation has begun");
    }
}

#[test]
fn dry_run_with_a_new_member_leaves_the_folder_alone() {
    let place = working_cluster();
    place.append("prod/cluster.toml", "[machines.node4]\naddresses = ['192.0.2.4']\n");
    place.report_new_machines(&["node4"]);
    let folder = || {
        let mut files = place.snapshot();
        files.retain(|name, _| name.starts_with("prod"));
        files
    };

    let before = folder();
    let text = place.run_with_machines("cluster apply --dir prod --dry-run", 0);
    assert_contains(&text, "node4: let it vote");
    assert!(folder() == before);
}

#[test]
fn plan_tells_a_replaced_member_from_its_successor_on_the_same_machine() {
    let place = working_cluster();
    place.succeed("cluster add --dir prod --replace node3 node3=192.0.2.3");
    place.report("node3", &json!({ "state": { "data": { "FormerMember": 3 } } }));

    let text = place.run_with_machines("cluster apply --dir prod --dry-run", 0);
    assert_contains(&text, "  the former member 3 of node3: end its access\n");
    assert_contains(&text, "  node3: add it to the members\n");
}
