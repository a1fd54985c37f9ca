//! Tests that the commands of an existing chain need neither temporary space for its first state,
//! nor intact accounts in its `genesis.json`.

use super::{
    full_disk::TmpfsMounts,
    harness::{blockraft_command, run_on_datadir},
};
use blockraft_storage::disk_space;
use blockraft_test_support::{NodeProcess, report_skipped_test};
use serde_json::{Value, json};
use std::{fs, path::Path, process::Command};

/// The first development account.
const ALICE: &str = "f39fd6e51aad88f6f4ce6ab8827279cfffb92266";

/// Writes `given.json`, in which [`ALICE`] has 0x777 wei and a contract has `slot_count` slots.
fn write_genesis(folder: &Path, slot_count: u32) {
    let mut genesis: Value =
        serde_json::from_str(include_str!("../../../../../genesis/dev.json")).unwrap();
    let storage: Value = (0..slot_count).map(|slot| (format!("{slot:#x}"), "0x1")).collect();
    genesis["alloc"] = json!({
        ALICE: { "balance": "0x777" },
        "70".repeat(20): { "balance": "0x1", "code": "0x00", "storage": storage },
    });
    fs::write(folder.join("given.json"), genesis.to_string()).unwrap();
}

/// Returns a command line that runs in `folder`, with a temporary folder that does not exist.
fn command(folder: &Path, line: &str) -> Command {
    let mut command = blockraft_command(&line.split_whitespace().collect::<Vec<_>>());
    command.current_dir(folder).env("TMPDIR", folder.join("missing"));
    command
}

/// Starts `dev`, and returns its process and its banner.
fn start_dev(folder: &Path, flags: &str) -> (NodeProcess, Value) {
    let line = format!("dev --port 0 -o json --datadir disk/data {flags}");
    let mut process = NodeProcess::spawn_graceful(&mut command(folder, &line));
    let banner = process.wait_for_banner().unwrap();
    (process, banner)
}

#[test]
fn existing_chain_starts_and_is_saved_and_verified_without_temporary_space() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path();
    let disk = folder.join("disk");
    let Some(_mounts) = TmpfsMounts::mount(vec![disk.clone()]) else {
        return report_skipped_test("the right to mount a tmpfs", None);
    };
    write_genesis(folder, 70_000);
    let (_, first) = start_dev(folder, "--genesis given.json");

    // Earlier releases recorded neither the balances nor the checksums of the files.
    fs::remove_file(disk.join("data/genesis.source")).unwrap();
    for (name, pointer, value) in [
        ("identity", "/rules/digest", Value::Null),
        ("last-run.json", "/genesisBalances/balances", json!({})),
    ] {
        let path = disk.join("data").join(name);
        let mut file: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        *file.pointer_mut(pointer).unwrap() = value;
        fs::write(path, file.to_string()).unwrap();
    }
    let filler_bytes = disk_space(&disk).unwrap().free_bytes - (60 << 20);
    fs::write(disk.join("filler"), vec![0; filler_bytes as usize]).unwrap();

    let (process, banner) = start_dev(folder, "--accounts 21");
    assert_eq!(banner["accounts"][0], first["accounts"][0]);
    drop(process);
    let (process, _) = start_dev(folder, "--genesis given.json");
    assert!(!process.stderr().contains("cannot sort"), "{}", process.stderr());

    for line in [
        "snapshot save disk/backup --datadir disk/data",
        "snapshot verify disk/backup --genesis given.json",
    ] {
        let output = command(folder, line).output().unwrap();
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    }
    drop(process);

    // These accounts exceed the memory too, so only the rules can be compared.
    write_genesis(folder, 300_000);
    let (process, _) = start_dev(folder, "--genesis given.json --memory 128");
    for part in ["were not compared", "MiB fit in memory", "TMPDIR"] {
        assert!(process.stderr().contains(part), "{}", process.stderr());
    }
}

#[test]
fn member_with_a_damaged_first_state_is_recovered_and_starts() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path();
    let datadir = folder.join("disk/data");
    write_genesis(folder, 1);
    drop(start_dev(folder, "--genesis given.json"));
    let path = datadir.join("genesis.json");
    fs::write(&path, fs::read_to_string(&path).unwrap().replace("\"0x777\"", "\"0x776\"")).unwrap();

    // Neither a dry run, nor a refused recovery, nor a repair accepts the damage.
    run_on_datadir(&datadir, &["recover"]).unwrap();
    let refused = command(folder, "recover --datadir disk/data --accept-log-loss").output();
    assert!(!refused.unwrap().status.success());
    for name in ["repair", "check"] {
        let output = command(folder, &format!("db {name} --datadir disk/data")).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success(), "{name}");
        assert!(stderr.contains("original genesis file"), "{stderr}");
    }

    let line = "recover --datadir disk/data --force-new-cluster --cluster-name second";
    let output = command(folder, line).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    assert!(stderr.contains("the accounts in genesis.json are damaged"), "{stderr}");
    for name in ["repair", "check"] {
        let output = command(folder, &format!("db {name} --datadir disk/data")).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{name}: {stderr}");
        assert!(stderr.contains("until its genesis.json is restored"), "{name}: {stderr}");
    }
    start_dev(folder, "");
}
