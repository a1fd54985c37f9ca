//! The order of crates and of their folders, and the crates that may use each core dependency.

use super::{assert_no_violations, files_ending, is_test, manifests, read, root, shipped_lines};
use std::{collections::BTreeMap, fs, path::Path};

/// Low to high: a crate may depend on those before it.
const ORDER: [&str; 46] = [
    "blockraft-keccak",
    "blockraft-ecrecover",
    "blockraft-primitives",
    // These three come early, so that the forwarder depends on no chain and no storage.
    "blockraft-dialler",
    "blockraft-rpc-transport",
    "blockraft-forwarder",
    "blockraft-input",
    "blockraft-genesis",
    "blockraft-contract-abi",
    "blockraft-fixtures",
    "blockraft-trie",
    "blockraft-validation",
    "blockraft-execution",
    "blockraft-txpool",
    "blockraft-scheduler",
    "blockraft-replica",
    "blockraft-membership",
    "blockraft-rollout",
    "blockraft-upstream",
    "blockraft-storage",
    "blockraft-raft",
    "blockraft-api",
    "blockraft-pipeline",
    "blockraft-cluster",
    "blockraft-external-blocks",
    "blockraft-node",
    "blockraft-rpc",
    "blockraft-rpc-dev",
    "blockraft-launch",
    "blockraft-sim",
    "blockraft-terminal",
    "blockraft-host",
    "blockraft-options",
    "blockraft-member",
    "blockraft-bucket",
    "blockraft-deploy",
    "blockraft-load",
    "blockraft-replay",
    "blockraft-devnet",
    "blockraft-cli",
    "blockraft",
    "blockraft-harness",
    "blockraft-chaos",
    "blockraft-bench",
    // Last, so that they can only be development dependencies.
    "blockraft-test-chain",
    "blockraft-test-support",
];

/// Dependencies with few homes, and those homes.
const HOMES: [(&str, &[&str]); 6] = [
    ("signet-libmdbx", &["blockraft-storage"]),
    ("openraft", &["blockraft-raft"]),
    ("secp256k1", &["blockraft-ecrecover"]),
    ("revm", &["blockraft-execution", "blockraft-rpc", "blockraft-rpc-dev"]),
    ("revm-inspectors", &["blockraft-execution", "blockraft-rpc", "blockraft-rpc-dev"]),
    (
        "tokio",
        &[
            "blockraft-upstream",
            "blockraft-raft",
            "blockraft-dialler",
            "blockraft-rpc-transport",
            "blockraft-forwarder",
            "blockraft-api",
            "blockraft-rpc",
            "blockraft-rpc-dev",
            "blockraft-pipeline",
            "blockraft-cluster",
            "blockraft-external-blocks",
            "blockraft-node",
            "blockraft-launch",
            "blockraft-host",
            "blockraft-member",
            "blockraft-deploy",
            "blockraft-load",
            "blockraft-replay",
            "blockraft-bucket",
            "blockraft-devnet",
            "blockraft-cli",
            "blockraft",
            "blockraft-harness",
            "blockraft-chaos",
            "blockraft-bench",
            "blockraft-test-support",
        ],
    ),
];

#[test]
fn crates_depend_only_on_lower_layers() {
    let rank = |name: &str| ORDER.iter().position(|known| *known == name);
    let mut violations = Vec::new();
    for (name, (_, manifest)) in manifests() {
        let Some(own) = rank(&name) else {
            violations.push(format!("{name} has no place in ORDER"));
            continue;
        };
        for dependency in dependencies(&manifest, "dependencies") {
            if dependency.starts_with("blockraft") && rank(dependency).is_none_or(|r| r >= own) {
                violations.push(format!("{name} depends on {dependency}"));
            }
        }
    }
    assert_no_violations("dependencies run one way (ARCHITECTURE.md, code map)", violations);
}

#[test]
fn path_attributes_stay_inside_their_crate() {
    let sources = files_ending(".rs");
    let mut violations = Vec::new();
    for (folder, _) in manifests().into_values() {
        for file in sources.iter().filter(|file| Path::new(file).starts_with(&folder)) {
            for line in read(file).lines().filter(|line| line.trim_start().starts_with("#[")) {
                let Some((_, rest)) = line.split_once("path = \"") else { continue };
                let target = root().join(file).with_file_name(rest.split('"').next().unwrap());
                if !target.canonicalize().is_ok_and(|path| path.starts_with(root().join(&folder))) {
                    violations.push(format!("{file}: {line}"));
                }
            }
        }
    }
    assert_no_violations(
        "code that the tests of several crates share belongs in crates/test-support",
        violations,
    );
}

/// Folders of the large crates, low to high: a file may import its own folder and those before it.
/// Files beside the folders may import all, and all may import them.
const FOLDERS: [(&str, &[&str]); 7] = [
    ("crates/execution", &["rules", "rwset", "evm", "state", "parallel", "block"]),
    ("crates/storage", &["datadir", "mdbx", "log", "state", "chain", "migrate", "store"]),
    ("crates/rpc", &["context", "methods", "dispatch", "pages", "transport"]),
    (
        "crates/pipeline",
        &[
            "threads",
            "observe",
            "peers",
            "prefetch",
            "state_root",
            "chain",
            "wait",
            "apply",
            "replicate",
            "execute",
            "pick",
            "propose",
            "accept",
            "modes",
        ],
    ),
    (
        "crates/cluster",
        &["compat", "health", "membership", "settings", "state_sync", "maintenance"],
    ),
    ("crates/external-blocks", &["import", "engine", "follow", "replay"]),
    ("crates/node", &["development", "offline", "admin", "services"]),
];

/// Files that such a crate may have beside its folders.
const LOOSE_FILE_COUNT_MAX: usize = 6;

#[test]
fn modules_import_only_from_lower_layers() {
    let mut violations = Vec::new();
    for (home, folders) in FOLDERS {
        let rank = |name: &str| folders.iter().position(|known| *known == name);
        let exported = exported_names(home);
        let mut loose = Vec::new();
        for file in files_ending(".rs").iter().filter(|file| !is_test(file)) {
            let Some(path) = file.strip_prefix(&format!("{home}/src/")) else { continue };
            let Some(own) = rank(&first_name(path)) else {
                loose.push(path.to_owned());
                continue;
            };
            let lines = shipped_lines(&read(file)).into_iter().map(|(_, line)| line);
            let source = lines.collect::<String>().replace(' ', "");
            for name in source.split("crate::").skip(1).flat_map(imported_folders) {
                let folder = exported.get(&name).unwrap_or(&name);
                if rank(folder).is_some_and(|rank| rank > own) {
                    violations.push(format!("{file} imports crate::{name}, of {folder}"));
                }
            }
        }
        if loose.len() > LOOSE_FILE_COUNT_MAX || loose.iter().any(|path| path.contains('/')) {
            violations.push(format!("{home}/src has too much outside its FOLDERS: {loose:?}"));
        }
    }
    assert_no_violations(
        "each folder imports only those below it (ARCHITECTURE.md, code map)",
        violations,
    );
}

/// Words of development chains, forks, followed chains and payloads. A hard fork is none of them.
const OTHER_MODE_WORDS: [&str; 7] =
    ["development", "dev_", "fork", "upstream", "follow_", "payload", "replay"];

/// The only lines by which the steps of a transaction enter `modes/`, as parts of them.
const ENTRIES_TO_MODES: [&str; 2] = ["match self.chain.fork_backend()", "self.execute_on_fork("];

#[test]
fn steps_of_a_transaction_do_not_know_other_modes() {
    let mut violations = Vec::new();
    let sources = files_ending(".rs");
    for step in ["accept", "wait", "pick", "execute", "state_root", "propose"] {
        let prefix = format!("crates/pipeline/src/{step}");
        let files: Vec<_> =
            sources.iter().filter(|file| file.starts_with(&prefix) && !is_test(file)).collect();
        assert!(!files.is_empty(), "{prefix} exists");

        for file in files {
            for (number, line) in shipped_lines(&read(file)) {
                if step == "pick" && ENTRIES_TO_MODES.iter().any(|entry| line.contains(entry)) {
                    continue;
                }
                let line = line.to_lowercase().replace("hardfork", "").replace("hard fork", "");
                for word in OTHER_MODE_WORDS.iter().filter(|word| line.contains(**word)) {
                    violations.push(format!("{file}:{number}: {word}"));
                }
            }
        }
    }
    assert_no_violations(
        "other modes have their code in crates/pipeline/src/modes or in a higher crate, and test \
         methods reach a block as `TestOverrides`",
        violations,
    );
}

#[test]
fn node_and_rpc_do_not_depend_on_each_other() {
    let manifests = manifests();
    let parts =
        ["blockraft-pipeline", "blockraft-cluster", "blockraft-external-blocks", "blockraft-node"];
    for [dependent, dependency] in
        parts.into_iter().flat_map(|part| [[part, "blockraft-rpc"], ["blockraft-rpc", part]])
    {
        let (_, manifest) = &manifests[dependent];
        assert!(
            !dependencies(manifest, "dependencies").contains(&dependency),
            "{dependent} depends on {dependency}: connect them in crates/launch, through crates/api"
        );
    }
}

/// The names that a crate's root exports again, each with the module that it comes from.
fn exported_names(home: &str) -> BTreeMap<String, String> {
    let source = fs::read_to_string(root().join(home).join("src/lib.rs")).unwrap_or_default();
    let mut names = BTreeMap::new();
    for tree in source.split("\npub use ").skip(1).filter_map(|rest| rest.split(';').next()) {
        let words = tree.split(|c: char| !c.is_alphanumeric() && c != '_');
        let items = words.filter(|word| word.starts_with(char::is_uppercase));
        names.extend(items.map(|item| (item.to_owned(), first_name(tree))));
    }
    names
}

/// The first parts of the paths in `a::b` or `{a::b, c::{d, e}}`, without spaces.
fn imported_folders(tree: &str) -> Vec<String> {
    let Some(list) = tree.strip_prefix('{') else { return vec![first_name(tree)] };
    let mut depth = 0;
    let mut names = Vec::new();
    let mut is_first = true;
    for (at, c) in list.char_indices() {
        match c {
            '}' if depth == 0 => break,
            '{' => depth += 1,
            '}' => depth -= 1,
            ',' if depth == 0 => is_first = true,
            _ if is_first => {
                names.push(first_name(&list[at..]));
                is_first = false;
            }
            _ => {}
        }
    }
    names
}

fn first_name(path: &str) -> String {
    path.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect()
}

#[test]
fn core_dependencies_are_confined_to_their_designated_crates() {
    let mut violations = Vec::new();
    for (name, (_, manifest)) in manifests() {
        for (engine, homes) in HOMES {
            if dependencies(&manifest, "dependencies").contains(&engine)
                && !homes.contains(&name.as_str())
            {
                violations.push(format!("{name} depends on {engine}, whose homes are {homes:?}"));
            }
        }
    }
    assert_no_violations("an engine is reached through its home crate's public API", violations);
}

/// Names in one of a manifest's dependency tables.
fn dependencies<'a>(manifest: &'a toml::Table, table: &str) -> Vec<&'a str> {
    let table = manifest.get(table).and_then(toml::Value::as_table);
    table.into_iter().flat_map(|table| table.keys().map(String::as_str)).collect()
}
