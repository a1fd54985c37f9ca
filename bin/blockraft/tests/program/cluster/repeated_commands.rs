//! Repeating an interrupted command finishes it, repeating a completed one changes nothing, and a
//! completed one survives a power cut.

use super::harness::{
    Devnet, blockraft_command, compile_preload_library, eventually, rpc_call, run_on_datadir,
    signed_transfer, wait_for_receipt,
};
use alloy_primitives::Address;
use blockraft_test_support::{PowerLossDisk, WAIT_TIMEOUT};
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::{Command, Output},
};

/// A command is interrupted before each of its last steps, which publish its result.
const LAST_STEP_COUNT: usize = 8;
/// The number of interruptions that are spread over the earlier steps.
const EARLIER_STEP_COUNT: usize = 2;

/// A test case for an offline command that changes the files in its working directory.
struct OfflineCommandCase {
    command_line: &'static str,
    /// The name of the data directory that is copied to `data` before the command runs.
    template: Option<&'static str>,
    /// Returns the deterministic parts of the command's result.
    observe: fn(&Path) -> Value,
    /// The expected error of a repetition, for a command that only creates a file. Such a command
    /// is refused once the file exists.
    repetition_error: Option<&'static str>,
    /// Whether the command's purpose is to replace keys, so that a repetition does it too.
    renews_keys: bool,
}

const fn offline_case(
    command_line: &'static str,
    template: Option<&'static str>,
    observe: fn(&Path) -> Value,
) -> OfflineCommandCase {
    OfflineCommandCase {
        command_line,
        template,
        observe,
        repetition_error: None,
        renews_keys: false,
    }
}

const OFFLINE_CASES: [OfflineCommandCase; 19] = [
    OfflineCommandCase {
        repetition_error: Some("must not exist"),
        ..offline_case("genesis --chain-id 5 --free-gas --out out", None, observe_output_file)
    },
    OfflineCommandCase {
        repetition_error: Some("ca.pem already exists"),
        ..offline_case("cluster ca --dir keys", None, observe_key_pairs)
    },
    offline_case("cluster cert --dir keys --node-id 1,2 --missing", None, observe_key_pairs),
    offline_case(
        "cluster init --development --genesis ../member/genesis.json --clients ::/0 --dir data a=192.0.2.1",
        None,
        observe_cluster_folder,
    ),
    offline_case(
        "cluster add --replace 2 --dir data c=192.0.2.3",
        Some("cluster"),
        observe_cluster_folder,
    ),
    offline_case("cluster remove --dir data b", Some("cluster"), observe_cluster_folder),
    offline_case("cluster generate --dir data", Some("without-machine"), observe_cluster_folder),
    OfflineCommandCase {
        renews_keys: true,
        ..offline_case("cluster renew --dir data", Some("cluster"), observe_cluster_folder)
    },
    offline_case(
        "init --genesis ../member/genesis.json --cluster-name new --datadir data",
        None,
        observe_data_directory,
    ),
    offline_case(
        "import --genesis ../member/genesis.json --chain ../chain.rlp --datadir data",
        None,
        observe_data_directory,
    ),
    offline_case(
        "snapshot restore ../backup --cluster-name new --member 1=a:1/a:2 --datadir data",
        None,
        observe_data_directory,
    ),
    offline_case("export --out out --datadir data", Some("member"), observe_output_file),
    offline_case(
        "recover --force-new-cluster --cluster-name new --datadir data",
        Some("member"),
        observe_data_directory,
    ),
    offline_case(
        "recover --accept-log-loss --datadir data",
        Some("without-log"),
        observe_data_directory,
    ),
    offline_case("take-over --datadir data", Some("unused"), observe_data_directory),
    offline_case("db compact --datadir data", Some("member"), observe_data_directory),
    offline_case(
        "db repair --from ../backup --datadir data",
        Some("without-shard"),
        observe_data_directory,
    ),
    OfflineCommandCase {
        repetition_error: Some("File exists"),
        ..offline_case(
            "db retired save chain-1 out --datadir data",
            Some("retired"),
            observe_saved_generation,
        )
    },
    offline_case(
        "db retired remove chain-1 --datadir data",
        Some("retired"),
        observe_retired_files,
    ),
];

/// Commands that `repeated_commands_of_a_running_cluster_change_nothing` repeats.
const ONLINE_COMMANDS: [&str; 6] = [
    "member add",
    "member promote",
    "member remove",
    "member move-leader",
    "settings set",
    "snapshot save",
];

/// Commands whose restarts and interruptions have their own tests.
const COMMANDS_TESTED_ELSEWHERE: [&str; 13] = [
    "dev",
    "anvil",
    "devnet",
    "devnet restart",
    "node",
    "key add",
    "key revoke",
    "key public",
    "cluster apply",
    "cluster restore",
    "cluster run",
    "snapshot take-over",
    "snapshot delete",
];

/// Commands that change no data directory and no membership or setting.
const READ_ONLY_COMMANDS: [&str; 25] = [
    "artifacts",
    "forward",
    "blocktest",
    "statetest",
    "replay",
    "db stats",
    "db check",
    "db scrub",
    "db retired list",
    "status",
    "top",
    "tx",
    "load",
    "member list",
    "settings show",
    "snapshot verify",
    "snapshot list",
    "snapshot check",
    "snapshot protection",
    "key list",
    "cluster status",
    "health",
    "check-upgrade",
    "completions",
    "man",
];

#[test]
fn every_command_is_classified() {
    let words = |line: &'static str| line.split(' ');
    let lines = OFFLINE_CASES.iter().map(|case| case.command_line).chain(ONLINE_COMMANDS);
    let lines: Vec<_> = lines.chain(COMMANDS_TESTED_ELSEWHERE).chain(READ_ONLY_COMMANDS).collect();
    let mut checked_count = 0;
    let mut paths = vec![Vec::new()];
    while let Some(path) = paths.pop() {
        let nested = subcommands(&path);
        if nested.is_empty() {
            let is_listed = lines.iter().any(|line| words(line).take(path.len()).eq(&path));
            assert!(is_listed, "add `{}` to one of the lists in this file", path.join(" "));
            checked_count += 1;
        }
        paths.extend(nested.into_iter().map(|name| [path.clone(), vec![name]].concat()));
    }
    assert!(checked_count > READ_ONLY_COMMANDS.len(), "the help text is understood");
}

/// Returns the commands that the help text of `path` lists.
fn subcommands(path: &[String]) -> Vec<String> {
    let output = blockraft_command(&[]).args(path).arg("-h").output().unwrap();
    let help = String::from_utf8(output.stdout).unwrap();
    let entries = help.lines().filter_map(|line| line.strip_prefix("  ")?.split_once("  "));
    let is_name = |name: &&str| {
        name.starts_with(|c: char| c.is_ascii_lowercase())
            && name.chars().all(|c| c.is_ascii_lowercase() || c == '-')
    };
    let names = entries.map(|(name, _)| name).filter(is_name).filter(|name| *name != "help");
    names.map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_commands_finish_when_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let disk = PowerLossDisk::mount();
    let source = include_str!("repeated_commands/interrupt.c");
    let Some(library) = compile_preload_library(dir.path(), source) else { return };
    let root = disk.as_ref().map_or_else(|| dir.path(), PowerLossDisk::path);
    prepare_templates(root).await;
    for case in &OFFLINE_CASES {
        check_repetition(case, root, &library, disk.as_ref());
    }
}

/// Runs a command to completion, and then interrupted at selected steps. Repeating it must always
/// give the result of the complete run.
fn check_repetition(
    case: &OfflineCommandCase,
    root: &Path,
    library: &Path,
    disk: Option<&PowerLossDisk>,
) {
    let line = case.command_line;
    let folder = root.join("work");
    let run_until = |step: usize| {
        let _ = fs::remove_dir_all(&folder);
        fs::create_dir(&folder).unwrap();
        if let Some(template) = case.template {
            copy_directory(&root.join(template), &folder.join("data"));
        }
        if step == 0 && disk.is_some() {
            assert!(Command::new("sync").arg("-f").arg(root).status().unwrap().success());
        }
        let mut command = command_in_dir(&folder, line);
        command.env("LD_PRELOAD", library).env("INTERRUPT_AT", step.to_string()).output().unwrap()
    };
    let completed = run_until(0);
    assert!(completed.status.success(), "{line}: {completed:?}");
    let names = file_names(&folder);
    if let Some(disk) = disk {
        disk.cut_power();
        assert!(file_names(&folder).is_superset(&names), "{line}, after a power cut");
    }
    let expected = (case.observe)(&folder);
    let keys = key_files(&folder);
    let repeat = |context: &str| {
        let repeated = command_in_dir(&folder, line).output().unwrap();
        let is_refused =
            case.repetition_error.is_some_and(|text| stderr_text(&repeated).contains(text));
        assert!(repeated.status.success() || is_refused, "{context}: {repeated:?}");
        assert_eq!((case.observe)(&folder), expected, "{context}");
    };
    repeat(&format!("{line}, repeated"));
    assert_eq!(key_files(&folder) != keys, case.renews_keys, "{line}, repeated");

    let step_count = stderr_text(&completed).matches("\nSTEP ").count();
    assert!(step_count > 0, "{line} flushes nothing");
    let earlier_count = step_count.saturating_sub(LAST_STEP_COUNT);
    let earlier = (1..=EARLIER_STEP_COUNT).map(|i| i * earlier_count / EARLIER_STEP_COUNT);
    let steps: BTreeSet<_> = earlier.chain(earlier_count + 1..=step_count).collect();
    for step in steps.into_iter().filter(|step| *step > 0) {
        // Threads make the number of steps vary.
        if run_until(step).status.success() {
            continue;
        }
        repeat(&format!("{line}, interrupted at step {step} of {step_count}"));
    }
}

/// Creates the inputs of [`OFFLINE_CASES`] from a voter with one block and one replica.
async fn prepare_templates(root: &Path) {
    let dir = tempfile::tempdir().unwrap();
    let mut net =
        Devnet::start_nodes(1, dir.path(), &["--block-time", "0"], &[("BLOCKRAFT_DRAIN", "0")]);
    let (hash, raw) = signed_transfer(&net.keys[0], 0, Address::repeat_byte(1));
    rpc_call(&net.nodes[0].client(), "eth_sendRawTransaction", vec![raw.into()]).await.unwrap();
    wait_for_receipt(&net.nodes[0].client(), hash).await;
    let datadir = net.nodes[0].datadir.clone();
    run_on_datadir(&datadir, &["snapshot", "save", root.join("backup").to_str().unwrap()]).unwrap();
    let port = blockraft_test_support::reserve_ports(2);
    run_on_datadir(
        &datadir,
        &["member", "add", &format!("2=127.0.0.1:{port}/127.0.0.1:{}", port + 1)],
    )
    .unwrap();
    net.stop();
    for template in ["member", "without-log", "without-shard", "retired"] {
        copy_directory(&datadir, &root.join(template));
    }
    blockraft_storage::Store::open(&root.join("retired")).unwrap().retire_chain("test").unwrap();
    fs::remove_dir_all(root.join("without-log/log")).unwrap();
    fs::remove_dir_all(root.join("without-shard/state-00")).unwrap();
    for line in [
        "export --out chain.rlp --datadir member",
        "init --genesis member/genesis.json --datadir unused",
        "cluster init --development --genesis member/genesis.json --clients ::/0 --dir cluster a=192.0.2.1 b=192.0.2.2",
    ] {
        let output = command_in_dir(root, line).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
    }
    copy_directory(&root.join("cluster"), &root.join("without-machine"));
    fs::remove_dir_all(root.join("without-machine/a")).unwrap();
}

fn command_in_dir(folder: &Path, line: &str) -> Command {
    let mut command = blockraft_command(&line.split(' ').collect::<Vec<_>>());
    command.current_dir(folder);
    command
}

fn stderr_text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn copy_directory(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").arg(from).arg(to).status().unwrap().success());
}

/// Returns the files below `folder` that have content, except MDBX's lock files.
fn file_names(folder: &Path) -> BTreeSet<PathBuf> {
    let mut names = BTreeSet::new();
    for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            names.extend(file_names(&path));
        } else if path.metadata().unwrap().len() > 0 && !path.ends_with("mdbx.lck") {
            names.insert(path);
        }
    }
    names
}

fn key_files(folder: &Path) -> Vec<(PathBuf, String)> {
    let keys =
        file_names(folder).into_iter().filter(|path| path.extension() == Some("key".as_ref()));
    keys.map(|path| (path.clone(), fs::read_to_string(path).unwrap())).collect()
}

fn observe_output_file(folder: &Path) -> Value {
    json!(alloy_primitives::keccak256(fs::read(folder.join("out")).unwrap()))
}

fn observe_saved_generation(folder: &Path) -> Value {
    let verified = command_in_dir(folder, "snapshot verify out -o json").output().unwrap();
    let verified: Value = serde_json::from_slice(&verified.stdout).unwrap();
    assert_eq!(verified["block"], 1);
    json!([verified, observe_retired_files(folder)["names"]])
}

fn observe_retired_files(folder: &Path) -> Value {
    let datadir = folder.join("data");
    let listed = blockraft_storage::list_retired_generations(&datadir).unwrap();
    let names: Vec<_> = listed.into_iter().map(|entry| entry.name).collect();
    json!({ "names": names, "files": file_names(&datadir.join("retired")) })
}

/// Returns the names of the keys, after checking that each belongs to its certificate.
fn observe_key_pairs(folder: &Path) -> Value {
    let keys = key_files(folder);
    for (path, text) in &keys {
        let pem = fs::read(path.with_extension("pem")).unwrap();
        let (_, pem) = x509_parser::pem::parse_x509_pem(&pem).unwrap();
        let cert = pem.parse_x509().unwrap();
        let key = rcgen::KeyPair::from_pem(text).unwrap();
        assert_eq!(*cert.public_key().subject_public_key.data, *key.public_key_raw());
    }
    keys.iter().map(|(path, _)| json!(path)).collect()
}

fn observe_cluster_folder(folder: &Path) -> Value {
    let read = |name: &str| fs::read_to_string(folder.join("data").join(name)).unwrap();
    assert_eq!(read("a/node.key"), read("certificates/node-1.key"));
    json!([observe_key_pairs(folder), read("hosts"), read("a/firewall.nft")])
}

fn observe_data_directory(folder: &Path) -> Value {
    let datadir = folder.join("data");
    let (cluster_id, settings) = {
        let store = blockraft_storage::Store::open(&datadir).unwrap();
        (store.identity().cluster_id, format!("{:?}", store.settings().stored_form()))
    };
    let mut survey = run_on_datadir(&datadir, &["recover"]).unwrap();
    // Each attempt of `recover` begins a new term.
    survey["lastLogEntry"]["term"].take();
    let name = fs::read_to_string(datadir.join("cluster-name")).ok();
    json!({ "survey": survey, "clusterId": cluster_id, "name": name, "settings": settings })
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_commands_of_a_running_cluster_change_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let mut net =
        Devnet::start_nodes(1, dir.path(), &["--block-time", "0"], &[("BLOCKRAFT_DRAIN", "0")]);
    let datadir = net.nodes[0].datadir.clone();
    let backup = dir.path().join("backup");
    let observe = || {
        let cluster = run_on_datadir(&datadir, &["member", "list"]).unwrap();
        let members = cluster["members"].as_array().unwrap().iter();
        let members: Vec<_> = members.map(|it| json!([it["id"], it["voter"]])).collect();
        let settings = run_on_datadir(&datadir, &["settings", "show"]).unwrap();
        let saved_at = backup.metadata().ok().map(|metadata| metadata.modified().unwrap());
        (
            members,
            cluster["leader"].clone(),
            [&settings["nextBlock"], &settings["gasLimit"]].map(Value::clone),
            saved_at,
        )
    };
    let twice = async |args: &[&str]| {
        // A learner may still be catching up.
        eventually(&args.join(" "), WAIT_TIMEOUT, async || run_on_datadir(&datadir, args).ok())
            .await;
        let expected = observe();
        let repeated = run_on_datadir(&datadir, args);
        assert_eq!(observe(), expected, "{args:?}");
        repeated
    };
    twice(&["settings", "set", "--gas-limit", "50000000"]).await.unwrap();
    let refusal = twice(&["snapshot", "save", backup.to_str().unwrap()]).await.unwrap_err();
    assert!(refusal.contains("File exists"), "{refusal}");
    for id in [2, 3] {
        let node = net.start_non_member(id, dir.path().join(format!("stranger-{id}")));
        let member = format!("{id}={}/{}", node.raft_addr, node.url.trim_start_matches("http://"));
        let repeated = twice(&["member", "add", &member]).await.unwrap();
        assert_eq!(repeated["warning"], format!("node {id} is already a member"));
    }
    for (args, warning) in [
        // This leaves the cluster as an interrupted `member promote 2 3` does.
        (&["member", "promote", "2"][..], "node 2 is already a voter"),
        (&["member", "promote", "2", "3"], "node 3 is already a voter"),
        (&["member", "move-leader", "2"], "node 2 is already the leader"),
        (&["member", "remove", "3"], "node 3 is not a member"),
    ] {
        assert_eq!(twice(args).await.unwrap()["warning"], warning);
    }
    assert_eq!(observe().0, [1, 2].map(|id| json!([id, true])));
    assert_eq!(
        run_on_datadir(&datadir, &["member", "remove", "9"]).unwrap_err(),
        "node 9 is not a member"
    );
}
