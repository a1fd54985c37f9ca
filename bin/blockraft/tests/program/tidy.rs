//! The house rules that a program can check. Each test says what to do about it when it fails.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

/// Low to high: a crate may depend on those before it.
const ORDER: [&str; 22] = [
    "blockraft-keccak",
    "blockraft-ecrecover",
    "blockraft-primitives",
    "blockraft-fixtures",
    "blockraft-trie",
    "blockraft-validation",
    "blockraft-execution",
    "blockraft-txpool",
    "blockraft-scheduler",
    "blockraft-replica",
    "blockraft-membership",
    "blockraft-upstream",
    "blockraft-storage",
    "blockraft-raft",
    "blockraft-api",
    "blockraft-node",
    "blockraft-rpc",
    "blockraft-launch",
    "blockraft-sim",
    "blockraft",
    "blockraft-bench",
    // Last, so that it can only be a development dependency.
    "blockraft-test-support",
];

/// Dependencies with few homes, and those homes.
const HOMES: [(&str, &[&str]); 6] = [
    ("signet-libmdbx", &["blockraft-storage"]),
    ("openraft", &["blockraft-raft"]),
    ("secp256k1", &["blockraft-ecrecover"]),
    // The bench's is the bare loop that the engine is measured against.
    ("revm", &["blockraft-execution", "blockraft-rpc", "blockraft-bench"]),
    ("revm-inspectors", &["blockraft-execution", "blockraft-rpc"]),
    (
        "tokio",
        &[
            "blockraft-upstream",
            "blockraft-raft",
            "blockraft-api",
            "blockraft-rpc",
            "blockraft-node",
            "blockraft-launch",
            "blockraft",
            "blockraft-bench",
            "blockraft-test-support",
        ],
    ),
];

/// Crates that decide and do not act.
const PURE: [&str; 11] = [
    "keccak",
    "ecrecover",
    "primitives",
    "trie",
    "validation",
    "execution",
    "txpool",
    "scheduler",
    "replica",
    "membership",
    "sim",
];

/// Files that may have unsafe code, each with a decision that says why (0002).
const UNSAFE: [&str; 2] = ["crates/keccak/src/lanes.rs", "crates/ecrecover/src/lanes.rs"];

/// Files outside the storage crate that open one: certificates are renewed while a member runs.
const FILE_OPENERS: [&str; 1] = ["crates/raft/src/transport/credentials.rs"];

/// A Rust file longer than this has more than one subject, or is listed below.
const LINES_MAX: usize = 700;

/// Files that were longer when the rule was made, with the length that they may not exceed.
const LONG_FILES: [(&str, usize); 1] = [("crates/trie/src/subtrie.rs", 720)];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .canonicalize()
        .expect("the workspace root exists")
}

/// Every file that is tracked or about to be, relative to the root, sorted.
fn files() -> Vec<String> {
    let output = Command::new("git")
        .args(["ls-files", "--cached", "--others", "--exclude-standard", "-z"])
        .current_dir(root())
        .output()
        .expect("git runs");
    assert!(output.status.success(), "these tests need a git checkout");
    let text = String::from_utf8(output.stdout).expect("file names are UTF-8");
    let names = text.split('\0').filter(|name| !name.is_empty()).map(str::to_owned);
    let mut names: Vec<String> = names.filter(|name| root().join(name).is_file()).collect();
    names.sort_unstable();
    names
}

fn files_ending(suffix: &str) -> Vec<String> {
    files().into_iter().filter(|name| name.ends_with(suffix)).collect()
}

fn read(name: &str) -> String {
    fs::read_to_string(root().join(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

/// The workspace's manifests by package name, with their folders.
fn manifests() -> BTreeMap<String, (String, toml::Table)> {
    let workspace: toml::Table = read("Cargo.toml").parse().expect("the root manifest is TOML");
    let members = workspace["workspace"]["members"].as_array().expect("members is a list");
    members
        .iter()
        .map(|member| {
            let folder = member.as_str().expect("a member is a path").to_owned();
            let manifest: toml::Table =
                read(&format!("{folder}/Cargo.toml")).parse().expect("manifests are TOML");
            let name = manifest["package"]["name"].as_str().expect("a name is text").to_owned();
            (name, (folder, manifest))
        })
        .collect()
}

/// Names in one of a manifest's dependency tables.
fn dependencies<'a>(manifest: &'a toml::Table, table: &str) -> Vec<&'a str> {
    let table = manifest.get(table).and_then(toml::Value::as_table);
    table.into_iter().flat_map(|table| table.keys().map(String::as_str)).collect()
}

/// Fails with all complaints at once.
fn none(rule: &str, complaints: Vec<String>) {
    assert!(complaints.is_empty(), "{rule}:\n  {}", complaints.join("\n  "));
}

#[test]
fn crates_depend_only_on_lower_layers() {
    let rank = |name: &str| ORDER.iter().position(|known| *known == name);
    let mut complaints = Vec::new();
    for (name, (_, manifest)) in manifests() {
        let Some(own) = rank(&name) else {
            complaints.push(format!("{name} has no place in ORDER"));
            continue;
        };
        for dependency in dependencies(&manifest, "dependencies") {
            if dependency.starts_with("blockraft") && rank(dependency).is_none_or(|r| r >= own) {
                complaints.push(format!("{name} depends on {dependency}"));
            }
        }
    }
    none("dependencies run one way (ARCHITECTURE.md, code map)", complaints);
}

#[test]
fn path_attributes_stay_inside_their_crate() {
    let sources = files_ending(".rs");
    let mut complaints = Vec::new();
    for (folder, _) in manifests().into_values() {
        for file in sources.iter().filter(|file| Path::new(file).starts_with(&folder)) {
            for line in read(file).lines().filter(|line| line.trim_start().starts_with("#[")) {
                let Some((_, rest)) = line.split_once("path = \"") else { continue };
                let target = root().join(file).with_file_name(rest.split('"').next().unwrap());
                if !target.canonicalize().is_ok_and(|path| path.starts_with(root().join(&folder))) {
                    complaints.push(format!("{file}: {line}"));
                }
            }
        }
    }
    none("code that the tests of several crates share belongs in crates/test-support", complaints);
}

/// Folders of the large crates, low to high: a file may import its own folder and those before it.
/// Files beside the folders may import all, and all may import them.
const FOLDERS: [(&str, &[&str]); 5] = [
    ("crates/execution", &["rules", "rwset", "evm", "state", "parallel", "block"]),
    ("crates/storage", &["datadir", "mdbx", "log", "state", "chain", "migrate", "store"]),
    ("crates/rpc", &["context", "methods", "dispatch", "pages", "transport"]),
    (
        "crates/node",
        &[
            "observe",
            "peers",
            "compat",
            "sharing",
            "chain",
            "health",
            "membership",
            "settings",
            "state_sync",
            "blocks",
            "import",
            "engine",
            "follow",
            "development",
            "maintenance",
            "offline",
            "admin",
            "services",
        ],
    ),
    ("bin/blockraft", &["system", "cli", "commands", "development", "conformance", "reference"]),
];

/// Files that such a crate may have beside its folders.
const LOOSE_FILE_COUNT_MAX: usize = 6;

#[test]
fn modules_import_only_from_lower_layers() {
    let mut complaints = Vec::new();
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
                    complaints.push(format!("{file} imports crate::{name}, of {folder}"));
                }
            }
        }
        if loose.len() > LOOSE_FILE_COUNT_MAX || loose.iter().any(|path| path.contains('/')) {
            complaints.push(format!("{home}/src has too much outside its FOLDERS: {loose:?}"));
        }
    }
    none("each folder imports only those below it (ARCHITECTURE.md, code map)", complaints);
}

#[test]
fn rpc_methods_have_no_import_cycles() {
    let mut imports = BTreeMap::<String, Vec<String>>::new();
    for file in files_ending(".rs").iter().filter(|file| !is_test(file)) {
        let Some(path) = file.strip_prefix("crates/rpc/src/methods/") else { continue };
        let own = first_name(path);
        let lines = shipped_lines(&read(file)).into_iter().map(|(_, line)| line);
        let source = lines.collect::<String>().replace(' ', "");
        // The path from this file's module up to `methods`.
        let parent = "super::".repeat(path.split('/').count());
        let trees = source.split("methods::").skip(1).chain(source.split(&parent).skip(1));
        let others = trees.flat_map(imported_folders).filter(|name| *name != own);
        imports.entry(own.clone()).or_default().extend(others);
    }
    assert!(imports["trace"].iter().any(|name| name == "eth"), "imports are recognised");
    // Modules that import no remaining module are removed, until only cycles and their importers
    // are left.
    while let Some((leaf, _)) =
        imports.iter().find(|(_, names)| !names.iter().any(|name| imports.contains_key(name)))
    {
        let leaf = leaf.clone();
        imports.remove(&leaf);
    }
    none(
        "these modules of rpc's methods are in an import cycle, or import one",
        imports.into_keys().collect(),
    );
}

/// The paths that may name the dialect: its definition, the genesis option, their export, its
/// methods and its command.
const DIALECT_HOMES: [&str; 7] = [
    "crates/primitives/src/chain_rules.rs",
    "crates/primitives/src/genesis.rs",
    "crates/primitives/src/lib.rs",
    "crates/rpc/src/methods/anvil",
    "bin/blockraft/src/cli/anvil.rs",
    "bin/blockraft/src/development/anvil.rs",
    "bin/blockraft/src/development/anvil/",
];

#[test]
fn anvil_compatibility_mode_is_referenced_only_where_chain_rules_are_selected() {
    let mut complaints = Vec::new();
    for file in files_ending(".rs").iter().filter(|file| file.contains("/src/") && !is_test(file)) {
        if DIALECT_HOMES.iter().any(|home| file.starts_with(home)) {
            continue;
        }
        for (number, line) in shipped_lines(&read(file)) {
            let line = line.to_lowercase();
            if ["dialect", "is_anvil", "is_geth", "anviloptions"]
                .iter()
                .any(|name| line.contains(name))
            {
                complaints.push(format!("{file}:{number}"));
            }
        }
    }
    none(
        "code asks which rule holds (`ChainRules`, `RpcRules`), not which program is imitated",
        complaints,
    );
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

fn is_test(file: &str) -> bool {
    file.ends_with("tests.rs") || file.contains("/tests/")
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
    let mut complaints = Vec::new();
    for (name, (_, manifest)) in manifests() {
        for (engine, homes) in HOMES {
            if dependencies(&manifest, "dependencies").contains(&engine)
                && !homes.contains(&name.as_str())
            {
                complaints.push(format!("{name} depends on {engine}, whose homes are {homes:?}"));
            }
        }
    }
    none("an engine is reached through its home crate's public API", complaints);
}

/// revm's portable verifier gives the same results several times more slowly, so no other test
/// notices a change.
#[test]
fn p256_signatures_are_verified_by_aws_lc() {
    let manifest: toml::Table = read("Cargo.toml").parse().unwrap();
    let features = manifest["workspace"]["dependencies"]["revm"]["features"].as_array().unwrap();
    assert!(features.contains(&"p256-aws-lc-rs".into()));
}

#[test]
fn every_crate_inherits_the_workspace_lints() {
    let lacking = manifests().into_iter().filter(|(_, (_, manifest))| {
        let inherits = manifest.get("lints").and_then(|lints| lints.get("workspace"));
        inherits.and_then(toml::Value::as_bool) != Some(true)
    });
    let complaints = lacking.map(|(name, _)| name).collect();
    none("`[lints] workspace = true` is missing", complaints);
}

#[test]
fn per_crate_clippy_configs_include_the_workspace_settings() {
    for name in ["crates/node/clippy.toml", "crates/storage/clippy.toml"] {
        let own = read(name);
        let shared = own.lines().skip(1).filter(|line| !line.contains("fs::remove_"));
        assert!(shared.eq(read("clippy.toml").lines()), "{name} differs from clippy.toml");
    }
}

#[test]
fn every_library_documents_its_public_api_and_invariants() {
    let mut complaints = Vec::new();
    for (name, (folder, _)) in manifests() {
        let path = format!("{folder}/src/lib.rs");
        if !root().join(&path).exists() {
            continue;
        }
        let source = read(&path);
        let doc: Vec<&str> = source.lines().take_while(|line| line.starts_with("//!")).collect();
        for word in ["Public API", "Invariants"] {
            if !doc.iter().any(|line| line.contains(word)) {
                complaints.push(format!("{name}: no word on {word}"));
            }
        }
    }
    none("a lib.rs says purpose, public API, invariants and terms", complaints);
}

#[test]
fn pure_crates_use_no_io_clocks_or_randomness() {
    const ACTS: [&str; 8] = [
        "async fn",
        ".await",
        "std::fs",
        "std::net",
        "std::thread",
        "Instant::now",
        "SystemTime::now",
        "thread_rng",
    ];
    let mut complaints = Vec::new();
    for file in files_ending(".rs") {
        if is_test(&file)
            || !PURE.iter().any(|name| file.starts_with(&format!("crates/{name}/src/")))
        {
            continue;
        }
        for (number, line) in shipped_lines(&read(&file)) {
            for act in ACTS.iter().filter(|act| line.contains(**act)) {
                complaints.push(format!("{file}:{number}: {act}"));
            }
        }
    }
    none("pure crates never await, read a clock, draw randomness or open a file", complaints);
}

#[test]
fn unsafe_code_is_confined_to_allowlisted_files() {
    let words = ["{", "fn", "impl"].map(|next| ["unsafe", next].join(" "));
    let mut complaints = Vec::new();
    for file in files_ending(".rs").into_iter().filter(|file| !UNSAFE.contains(&file.as_str())) {
        for (index, line) in read(&file).lines().enumerate() {
            let code = line.split("//").next().unwrap_or("");
            if words.iter().any(|word| code.contains(word.as_str())) {
                complaints.push(format!("{file}:{}", index + 1));
            }
        }
    }
    none("unsafe code is in one file of a crate, and a decision says why", complaints);
}

#[test]
fn only_the_storage_crate_opens_files() {
    let mut complaints = Vec::new();
    for file in files_ending(".rs") {
        let bound = file.starts_with("crates/")
            && file.contains("/src/")
            && !file.starts_with("crates/storage/")
            && !file.starts_with("crates/test-support/")
            && !file.contains("/tests/")
            && !file.ends_with("/tests.rs")
            && !FILE_OPENERS.contains(&file.as_str());
        if !bound {
            continue;
        }
        for (number, line) in shipped_lines(&read(&file)) {
            for act in ["File::open", "File::create", "OpenOptions", "fs::write", "fs::read"] {
                if line.contains(act) {
                    complaints.push(format!("{file}:{number}: {act}"));
                }
            }
        }
    }
    none("files are opened in crates/storage, or by the binaries", complaints);
}

/// Numbered lines without comments and without the items under `#[cfg(test)]`. It relies on the
/// layout of `cargo fmt`: an item ends with the first line at its own indentation that ends a
/// statement, a block or a field.
fn shipped_lines(source: &str) -> Vec<(usize, String)> {
    let mut shipped = Vec::new();
    let mut test_indent = None;
    for (index, line) in source.lines().enumerate() {
        let code = line.split("//").next().unwrap_or("").trim_end();
        let indent = code.len() - code.trim_start().len();
        if code.trim_start() == "#[cfg(test)]" {
            test_indent = test_indent.or(Some(indent));
        } else if test_indent.is_none() {
            shipped.push((index + 1, code.to_owned()));
        } else if test_indent == Some(indent) && code.ends_with([';', '}', ',']) {
            test_indent = None;
        }
    }
    shipped
}

#[test]
fn layout_lints_inspect_code_after_a_cfg_test_item() {
    let source =
        "a\n#[cfg(test)]\nmod tests;\nb\n    #[cfg(test)]\n    fn f() {\n        x;\n    }\nc // d";
    assert_eq!(shipped_lines(source), [(1, "a".into()), (4, "b".into()), (9, "c".into())]);
}

/// The files that may inspect the text of an error, because an earlier release or another program
/// has written it.
const ERROR_ADAPTERS: [&str; 3] = [
    "crates/node/src/compat",
    "crates/upstream/src/error.rs",
    "crates/upstream/src/transport/websocket.rs",
];

#[test]
fn only_adapter_modules_match_on_error_message_strings() {
    let inspects_text = |line: &str| {
        let operations =
            [".contains(", ".starts_with(\"", ".ends_with(", ".strip_prefix(", " == \""];
        let is_inspected = |text| operations.iter().any(|it| line.contains(&format!("{text}{it}")));
        ["error", "error.to_string()", "message", "message()"].into_iter().any(is_inspected)
            || [".to_string() == ", "error.to_string() != "].iter().any(|it| line.contains(it))
    };
    assert!(inspects_text("if error.message().contains(part) {"));
    let mut complaints = Vec::new();
    for file in files_ending(".rs").iter().filter(|file| file.contains("/src/") && !is_test(file)) {
        if file.starts_with("bench/") || ERROR_ADAPTERS.iter().any(|home| file.starts_with(home)) {
            continue;
        }
        let lines = shipped_lines(&read(file)).into_iter().filter(|(_, line)| inspects_text(line));
        complaints.extend(lines.map(|(number, _)| format!("{file}:{number}")));
    }
    none("match the variant or kind of an error, not its text", complaints);
}

#[test]
fn node_still_logs_the_phrase_by_which_chaos_counts_abandoned_chains() {
    let report = read("bench/src/chaos/report.rs");
    let phrase = report
        .split_once("const CHAIN_ABANDONED_LOG_TEXT: &str = \"")
        .unwrap()
        .1
        .split('"')
        .next()
        .unwrap();
    assert!(
        read("crates/node/src/error.rs").contains(phrase),
        "update CHAIN_ABANDONED_LOG_TEXT: {phrase}"
    );
}

#[test]
fn code_has_no_ignored_tests_stubs_or_debug_macros() {
    // Spelled in halves, so that this file does not accuse itself.
    let left = ["#[ign", "tod", "unimplem", "db"].into_iter();
    let words: Vec<String> =
        left.zip(["ore", "o!(", "ented!(", "g!("]).map(|(a, b)| format!("{a}{b}")).collect();
    let mut complaints = Vec::new();
    for file in files_ending(".rs") {
        for (number, line) in read(&file).lines().enumerate() {
            for word in words.iter().filter(|word| line.contains(word.as_str())) {
                complaints.push(format!("{file}:{}: {word}", number + 1));
            }
        }
    }
    none("no ignored tests, no stubs: assert today's behaviour and say what is wrong", complaints);
}

#[test]
fn every_metric_has_help_text() {
    let help = read("crates/node/src/observe/telemetry.rs");
    let mut complaints = Vec::new();
    for file in files_ending(".rs").iter().filter(|name| name.starts_with("crates/")) {
        let source = read(file);
        for kind in ["counter!(", "gauge!(", "histogram!("] {
            for call in source.split(kind).skip(1) {
                let name =
                    call.trim_start().strip_prefix('"').and_then(|rest| rest.split('"').next());
                let Some(name) = name else { continue };
                if !help.contains(&format!("\n{name} ")) {
                    complaints.push(format!("{file}: {name}"));
                }
            }
        }
    }
    none("a metric has a help text, in crates/node/src/observe/telemetry.rs", complaints);
}

#[test]
fn source_files_stay_within_the_line_limit() {
    let mut complaints = Vec::new();
    for file in files_ending(".rs") {
        let lines = read(&file).lines().count();
        let listed = LONG_FILES.iter().find(|(name, _)| *name == file);
        let ceiling = listed.map_or(LINES_MAX, |(_, ceiling)| *ceiling);
        if lines > ceiling {
            complaints.push(format!("{file}: {lines} lines, at most {ceiling}"));
        }
    }
    none("one file, one subject: look twice, then split it", complaints);
}

#[test]
fn every_markdown_file_has_exactly_one_title() {
    let mut complaints = Vec::new();
    for file in files_ending(".md") {
        let source = read(&file);
        let mut in_code = false;
        let mut titles = 0;
        for line in source.lines() {
            in_code ^= line.starts_with("```");
            titles += usize::from(!in_code && line.starts_with("# "));
        }
        if titles != 1 || !source.starts_with("# ") {
            complaints.push(format!("{file}: {titles} titles"));
        }
    }
    none("a document begins with its only title", complaints);
}

#[test]
fn documentation_links_and_paths_exist() {
    let mut complaints = Vec::new();
    for file in files_ending(".md") {
        let folder = root().join(&file).parent().expect("a file has a folder").to_owned();
        let source = read(&file);
        for part in source.split("](").skip(1) {
            let target = part.split(')').next().unwrap_or("");
            let path = target.split('#').next().unwrap_or("");
            let local = !path.is_empty() && !path.contains("://");
            if local && !folder.join(path).exists() {
                complaints.push(format!("{file}: link to {path}"));
            }
        }
    }
    const PLACES: [&str; 9] =
        ["crates/", "bin/", "bench/", "docs/", "tests/", "etc/", "genesis/", "rpc-spec/", ".ci/"];
    for file in ["README.md", "ARCHITECTURE.md", "CONTRIBUTING.md"] {
        for word in read(file).split('`').skip(1).step_by(2) {
            let named = PLACES.iter().any(|place| word.starts_with(place));
            if named && !root().join(word).exists() {
                complaints.push(format!("{file}: `{word}`"));
            }
        }
    }
    none("the map is true", complaints);
}

#[test]
fn architecture_document_is_short_and_mentions_every_crate() {
    let document = read("ARCHITECTURE.md");
    assert!(document.lines().count() <= 250, "ARCHITECTURE.md has more than 250 lines");
    let unnamed = manifests().into_values().map(|(folder, _)| folder);
    let complaints = unnamed.filter(|folder| !document.contains(&format!("`{folder}`"))).collect();
    none("ARCHITECTURE.md does not mention", complaints);
}

#[test]
fn decision_records_have_unique_numbers() {
    let decisions = files().into_iter().filter(|name| name.starts_with("docs/decisions/"));
    let mut complaints = Vec::new();
    let mut last = 0;
    for file in decisions {
        let name = file.trim_start_matches("docs/decisions/");
        let number = name.split('-').next().unwrap_or_default();
        let is_next = number.len() == 4 && number.parse().is_ok_and(|number: u32| number > last);
        if !is_next || !read(&file).starts_with(&format!("# {number}: ")) {
            complaints.push(format!("{file}: expected a number above {last}, in name and title"));
        }
        last = number.parse().unwrap_or(last);
    }
    none("a decision has a number of its own, and keeps it when others go", complaints);
}

#[test]
fn repository_contains_no_machine_specific_paths_or_hosts() {
    // Spelled in halves, so that this file does not accuse itself.
    let halves =
        [("/ro", "ot/"), ("/ho", "me/"), ("/wo", "rk/"), ("npmjs", ".org"), ("pythonhos", "ted")];
    let words: Vec<String> = halves.iter().map(|(a, b)| format!("{a}{b}")).collect();
    let mut complaints = Vec::new();
    for file in files() {
        let Ok(source) = fs::read_to_string(root().join(&file)) else { continue };
        for (number, line) in source.lines().enumerate() {
            for word in words.iter().filter(|word| line.contains(word.as_str())) {
                complaints.push(format!("{file}:{}: {word}", number + 1));
            }
        }
    }
    let lock = read("Cargo.lock");
    let sources = lock.lines().filter_map(|line| line.strip_prefix("source = "));
    for source in sources.filter(|s| !s.contains("registry+https://github.com/rust-lang/")) {
        complaints.push(format!("Cargo.lock: {source}"));
    }
    if read("tests/clients/package-lock.json").contains("\"resolved\"") {
        complaints.push("tests/clients/package-lock.json: resolved addresses".to_owned());
    }
    none("paths and hosts of one machine stay out of the tree", complaints);
}
