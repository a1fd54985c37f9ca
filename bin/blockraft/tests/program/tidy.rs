//! The rules of this repository that a program can check. Each test says what to do about it when
//! it fails.

mod import_cycles;
mod layers;
mod listeners;
mod output;
mod readability;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

/// Crates that decide and do not act.
const PURE: [&str; 15] = [
    "keccak",
    "ecrecover",
    "primitives",
    "input",
    "genesis",
    "trie",
    "validation",
    "execution",
    "txpool",
    "scheduler",
    "replica",
    "membership",
    "rollout",
    "contract-abi",
    "sim",
];

/// Files that may have unsafe code, each with a decision that says why (0002).
const UNSAFE: [&str; 2] = ["crates/keccak/src/lanes.rs", "crates/ecrecover/src/lanes.rs"];

/// Files outside the storage crate that open one: certificates are renewed while a member runs.
const FILE_OPENERS: [&str; 1] = ["crates/raft/src/transport/credentials.rs"];

/// A Rust file longer than this has more than one subject.
const LINES_MAX: usize = 700;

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

/// Fails with all violations at once.
fn assert_no_violations(rule: &str, violations: Vec<String>) {
    assert!(violations.is_empty(), "{rule}:\n  {}", violations.join("\n  "));
}

/// The paths that may name the dialect: its definition, the genesis option, their export, its
/// methods and its command.
const DIALECT_HOMES: [&str; 8] = [
    "crates/primitives/src/chain_rules.rs",
    "crates/primitives/src/cluster_options.rs",
    "crates/primitives/src/lib.rs",
    "crates/genesis/src/genesis.rs",
    "crates/rpc/src/methods/anvil",
    "bin/options/src/anvil.rs",
    "bin/devnet/src/anvil.rs",
    "bin/devnet/src/anvil/",
];

#[test]
fn anvil_compatibility_mode_is_referenced_only_where_chain_rules_are_selected() {
    let mut violations = Vec::new();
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
                violations.push(format!("{file}:{number}"));
            }
        }
    }
    assert_no_violations(
        "code asks which rule holds (`ChainRules`, `RpcRules`), not which program is imitated",
        violations,
    );
}

fn is_test(file: &str) -> bool {
    file.ends_with("tests.rs") || file.contains("/tests/")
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
    let violations = lacking.map(|(name, _)| name).collect();
    assert_no_violations("`[lints] workspace = true` is missing", violations);
}

#[test]
fn per_crate_clippy_configs_include_the_workspace_settings() {
    for folder in ["storage", "pipeline", "cluster", "external-blocks", "node"] {
        let name = format!("crates/{folder}/clippy.toml");
        let own = read(&name);
        let shared = own.lines().skip(1).filter(|line| !line.contains("fs::remove_"));
        assert!(shared.eq(read("clippy.toml").lines()), "{name} differs from clippy.toml");
    }
}

#[test]
fn every_library_documents_its_public_api_and_invariants() {
    let mut violations = Vec::new();
    for (name, (folder, _)) in manifests() {
        let path = format!("{folder}/src/lib.rs");
        if !root().join(&path).exists() {
            continue;
        }
        let source = read(&path);
        let doc: Vec<&str> = source.lines().take_while(|line| line.starts_with("//!")).collect();
        for word in ["Public API", "Invariants"] {
            if !doc.iter().any(|line| line.contains(word)) {
                violations.push(format!("{name}: no word on {word}"));
            }
        }
    }
    assert_no_violations("a lib.rs says purpose, public API, invariants and terms", violations);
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
    let mut violations = Vec::new();
    for file in files_ending(".rs") {
        if is_test(&file)
            || !PURE.iter().any(|name| file.starts_with(&format!("crates/{name}/src/")))
        {
            continue;
        }
        for (number, line) in shipped_lines(&read(&file)) {
            for act in ACTS.iter().filter(|act| line.contains(**act)) {
                violations.push(format!("{file}:{number}: {act}"));
            }
        }
    }
    assert_no_violations(
        "pure crates never await, read a clock, draw randomness or open a file",
        violations,
    );
}

#[test]
fn unsafe_code_is_confined_to_allowlisted_files() {
    let words = ["{", "fn", "impl"].map(|next| ["unsafe", next].join(" "));
    let mut violations = Vec::new();
    for file in files_ending(".rs").into_iter().filter(|file| !UNSAFE.contains(&file.as_str())) {
        for (index, line) in read(&file).lines().enumerate() {
            let code = line.split("//").next().unwrap_or("");
            if words.iter().any(|word| code.contains(word.as_str())) {
                violations.push(format!("{file}:{}", index + 1));
            }
        }
    }
    assert_no_violations(
        "unsafe code is in one file of a crate, and a decision says why",
        violations,
    );
}

#[test]
fn only_the_storage_crate_opens_files() {
    let mut violations = Vec::new();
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
                    violations.push(format!("{file}:{number}: {act}"));
                }
            }
        }
    }
    assert_no_violations("files are opened in crates/storage, or by the binaries", violations);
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
const ERROR_ADAPTERS: [&str; 6] = [
    "bin/deploy/src/machine/apt.rs",
    "bin/load/src/load_generator/overload_refusals.rs",
    "crates/cluster/src/compat",
    "crates/rpc-transport/src/pruned_history.rs",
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
    let mut violations = Vec::new();
    for file in files_ending(".rs").iter().filter(|file| file.contains("/src/") && !is_test(file)) {
        if file.starts_with("bench/") || ERROR_ADAPTERS.iter().any(|home| file.starts_with(home)) {
            continue;
        }
        let lines = shipped_lines(&read(file)).into_iter().filter(|(_, line)| inspects_text(line));
        violations.extend(lines.map(|(number, _)| format!("{file}:{number}")));
    }
    assert_no_violations("match the variant or kind of an error, not its text", violations);
}

#[test]
fn node_still_logs_the_phrase_by_which_chaos_counts_abandoned_chains() {
    let report = read("bench/chaos/src/report.rs");
    let phrase = report
        .split_once("const CHAIN_ABANDONED_LOG_TEXT: &str = \"")
        .unwrap()
        .1
        .split('"')
        .next()
        .unwrap();
    assert!(
        read("crates/cluster/src/membership/error.rs").contains(phrase),
        "update CHAIN_ABANDONED_LOG_TEXT: {phrase}"
    );
}

#[test]
fn code_has_no_ignored_tests_stubs_or_debug_macros() {
    // Spelled in halves, so that this file does not accuse itself.
    let left = ["#[ign", "tod", "unimplem", "db"].into_iter();
    let words: Vec<String> =
        left.zip(["ore", "o!(", "ented!(", "g!("]).map(|(a, b)| format!("{a}{b}")).collect();
    let mut violations = Vec::new();
    for file in files_ending(".rs") {
        for (number, line) in read(&file).lines().enumerate() {
            for word in words.iter().filter(|word| line.contains(word.as_str())) {
                violations.push(format!("{file}:{}: {word}", number + 1));
            }
        }
    }
    assert_no_violations(
        "no ignored tests, no stubs: assert today's behaviour and say what is wrong",
        violations,
    );
}

#[test]
fn every_metric_has_help_text() {
    let help = read("crates/pipeline/src/observe/telemetry.rs");
    let mut violations = Vec::new();
    for file in files_ending(".rs").iter().filter(|name| name.starts_with("crates/")) {
        let source = read(file);
        for kind in ["counter!(", "gauge!(", "histogram!("] {
            for call in source.split(kind).skip(1) {
                let name =
                    call.trim_start().strip_prefix('"').and_then(|rest| rest.split('"').next());
                let Some(name) = name else { continue };
                if !help.contains(&format!("\n{name} ")) {
                    violations.push(format!("{file}: {name}"));
                }
            }
        }
    }
    assert_no_violations(
        "a metric has a help text, in crates/pipeline/src/observe/telemetry.rs",
        violations,
    );
}

#[test]
fn source_files_stay_within_the_line_limit() {
    let mut violations = Vec::new();
    for file in files_ending(".rs") {
        let lines = read(&file).lines().count();
        if lines > LINES_MAX {
            violations.push(format!("{file}: {lines} lines, at most {LINES_MAX}"));
        }
    }
    assert_no_violations("one file, one subject: look twice, then split it", violations);
}

#[test]
fn every_markdown_file_has_exactly_one_title() {
    let mut violations = Vec::new();
    for file in files_ending(".md") {
        let source = read(&file);
        let mut in_code = false;
        let mut titles = 0;
        for line in source.lines() {
            in_code ^= line.starts_with("```");
            titles += usize::from(!in_code && line.starts_with("# "));
        }
        if titles != 1 || !source.starts_with("# ") {
            violations.push(format!("{file}: {titles} titles"));
        }
    }
    assert_no_violations("a document begins with its only title", violations);
}

#[test]
fn documentation_links_and_paths_exist() {
    let mut violations = Vec::new();
    for file in files_ending(".md") {
        let folder = root().join(&file).parent().expect("a file has a folder").to_owned();
        let source = read(&file);
        for part in source.split("](").skip(1) {
            let target = part.split(')').next().unwrap_or("");
            let path = target.split('#').next().unwrap_or("");
            let local = !path.is_empty() && !path.contains("://");
            if local && !folder.join(path).exists() {
                violations.push(format!("{file}: link to {path}"));
            }
        }
    }
    const PLACES: [&str; 9] =
        ["crates/", "bin/", "bench/", "docs/", "tests/", "etc/", "genesis/", "rpc-spec/", ".ci/"];
    for file in ["README.md", "ARCHITECTURE.md", "CONTRIBUTING.md"] {
        for word in read(file).split('`').skip(1).step_by(2) {
            let named = PLACES.iter().any(|place| word.starts_with(place));
            // A script may be followed by its arguments.
            let path = word.split_once(' ').map_or(word, |(script, _)| script);
            if named && !root().join(path).exists() {
                violations.push(format!("{file}: `{word}`"));
            }
        }
    }
    assert_no_violations("the map is true", violations);
}

#[test]
fn architecture_document_is_short_and_mentions_every_crate() {
    let document = read("ARCHITECTURE.md");
    assert!(document.lines().count() <= 300, "ARCHITECTURE.md has more than 300 lines");
    let unnamed = manifests().into_values().map(|(folder, _)| folder);
    let violations = unnamed.filter(|folder| !document.contains(&format!("`{folder}`"))).collect();
    assert_no_violations("ARCHITECTURE.md does not mention", violations);
}

#[test]
fn decision_records_have_unique_numbers() {
    let decisions = files().into_iter().filter(|name| name.starts_with("docs/decisions/"));
    let mut violations = Vec::new();
    let mut last = 0;
    for file in decisions {
        let name = file.trim_start_matches("docs/decisions/");
        let number = name.split('-').next().unwrap_or_default();
        let is_next = number.len() == 4 && number.parse().is_ok_and(|number: u32| number > last);
        if !is_next || !read(&file).starts_with(&format!("# {number}: ")) {
            violations.push(format!("{file}: expected a number above {last}, in name and title"));
        }
        last = number.parse().unwrap_or(last);
    }
    assert_no_violations(
        "a decision has a number of its own, and keeps it when others go",
        violations,
    );
}

#[test]
fn repository_contains_no_machine_specific_paths_or_hosts() {
    // Spelled in halves, so that this file does not accuse itself.
    let halves =
        [("/ro", "ot/"), ("/ho", "me/"), ("/wo", "rk/"), ("npmjs", ".org"), ("pythonhos", "ted")];
    let words: Vec<String> = halves.iter().map(|(a, b)| format!("{a}{b}")).collect();
    let mut violations = Vec::new();
    for file in files() {
        let Ok(source) = fs::read_to_string(root().join(&file)) else { continue };
        for (number, line) in source.lines().enumerate() {
            for word in words.iter().filter(|word| line.contains(word.as_str())) {
                violations.push(format!("{file}:{}: {word}", number + 1));
            }
        }
    }
    let lock = read("Cargo.lock");
    let sources = lock.lines().filter_map(|line| line.strip_prefix("source = "));
    for source in sources.filter(|s| !s.contains("registry+https://github.com/rust-lang/")) {
        violations.push(format!("Cargo.lock: {source}"));
    }
    if read("tests/clients/package-lock.json").contains("\"resolved\"") {
        violations.push("tests/clients/package-lock.json: resolved addresses".to_owned());
    }
    assert_no_violations("paths and hosts of one machine stay out of the tree", violations);
}
