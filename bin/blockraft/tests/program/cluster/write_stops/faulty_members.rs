//! Members that respond, but have a faulty disk or clock.

use super::*;

/// Starts a devnet that member 1 leads, and runs `check` on it.
fn with_devnet(node_count: u16, check: impl FnOnce(&Subject)) {
    let dir = tempfile::tempdir().unwrap();
    let Some(library) = compile_preload_library(dir.path(), include_str!("faults.c")) else {
        return;
    };
    let flags = format!("--nodes {node_count} --raft-election-ms 2000");
    let net = Subject::start_devnet(dir.path(), &library, &flags);
    wait_until("member 1 leads", || run_member_command(&net, &["move-leader", "1"]).ok());
    check(&net);
}

fn run_member_command(net: &Subject, args: &[&str]) -> Result<Value, String> {
    run_on_datadir(&net.root.join("node-1"), &[&["member"], args].concat())
}

fn member_url(net: &Subject, id: usize) -> &str {
    net.banner["nodes"][id - 1]["rpc"].as_str().unwrap()
}

fn wait_until_unfit(net: &Subject, id: usize) {
    wait_until("the member is unfit to lead", || {
        let (_, metrics) = http_get(&format!("{}/metrics", member_url(net, id))).ok()?;
        metrics.contains("blockraft_leader_fit 0").then_some(())
    });
}

#[test]
fn voter_that_cannot_write_neither_counts_for_a_removal_nor_gets_the_leadership() {
    with_devnet(3, |net| {
        // The chain is idle, so no write has met the hanging disk before the first command.
        for fault in ["full", "hang"] {
            let _fault = net.inject(2, fault);
            if fault == "full" {
                wait_until_unfit(net, 2);
                wait_until("the status names the disk", || {
                    let status =
                        RpcClient::new(member_url(net, 2)).call("blockraft_status", json!([]));
                    (status["lacksDiskSpace"] == true).then_some(())
                });
            }
            for command in [["remove", "3"], ["move-leader", "2"]] {
                let refusal = run_member_command(net, &command).unwrap_err();
                assert!(refusal.contains("node 2"), "{fault}: {refusal}");
            }
        }

        wait_until("the removal", || run_member_command(net, &["remove", "3"]).ok());
        net.rpc.call("eth_sendRawTransactionSync", json!([net.payment]));
    });
}

#[test]
fn follower_with_a_wrong_clock_forecasts_the_time_of_the_leader() {
    with_devnet(2, |net| {
        let _fault = net.inject(2, "ahead");
        wait_until_unfit(net, 2);

        // The code returns the block's timestamp.
        let call = json!([{"data": "0x425f5260205ff3"}, "pending"]);
        let forecast = RpcClient::new(member_url(net, 2)).call("eth_call", call);
        net.rpc.call("evm_mine", json!([]));
        let mined = net.rpc.call("eth_getBlockByNumber", json!(["latest", false]));

        let seconds = |hex: &Value| u64::from_str_radix(&hex.as_str().unwrap()[2..], 16).unwrap();
        let difference = seconds(&forecast).abs_diff(seconds(&mined["timestamp"]));
        assert!(difference < 1_800, "{difference} s");
    });
}

#[test]
fn upload_that_skips_artifacts_sends_the_others_and_fails() {
    with_devnet(1, |net| {
        let project = tempfile::tempdir().unwrap();
        let upload = || {
            let mut command = blockraft_command(&["artifacts", "--rpc", &net.url]);
            command.arg(project.path()).output().unwrap()
        };
        fs::write(project.path().join("Whole.json"), r#"{"abi":[]}"#).unwrap();
        fs::write(project.path().join("Cut.json"), r#"{"abi":["#).unwrap();

        let partial = upload();
        assert_eq!(partial.status.code(), Some(1));
        assert!(String::from_utf8_lossy(&partial.stderr).contains("Cut.json"), "{partial:?}");

        fs::remove_file(project.path().join("Cut.json")).unwrap();
        let repeated = upload();
        assert!(repeated.status.success(), "{repeated:?}");
        assert!(String::from_utf8_lossy(&repeated.stdout).contains("already has"), "{repeated:?}");
    });
}
