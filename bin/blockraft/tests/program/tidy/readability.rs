//! Rules for names and comments.

use super::{assert_no_violations, files_ending, is_test, read, shipped_lines};
use std::collections::{BTreeMap, BTreeSet};

/// The width to which `cargo fmt` wraps code.
const COLUMN_COUNT_MAX: usize = 100;

/// Returns the source files of the libraries and programs, without their tests.
fn source_files() -> impl Iterator<Item = String> {
    files_ending(".rs").into_iter().filter(|file| file.contains("/src/") && !is_test(file))
}

#[test]
fn public_types_have_unique_names() {
    let mut definitions = BTreeMap::<String, BTreeSet<String>>::new();
    // A `portable.rs` replaces the vector code beside it, and defines the same names.
    for file in source_files().filter(|file| !file.ends_with("/portable.rs")) {
        for (_, line) in shipped_lines(&read(&file)) {
            let mut words = line.split(|c: char| !c.is_alphanumeric());
            if words.next() == Some("pub")
                && matches!(words.next(), Some("struct" | "enum" | "trait" | "type"))
                && let Some(name) = words.next()
            {
                definitions.entry(name.to_owned()).or_default().insert(file.clone());
            }
        }
    }
    assert!(definitions.len() > 500, "definitions are recognised");
    let shared = definitions.into_iter().filter(|(_, files)| files.len() > 1);
    let violations = shared.map(|(name, files)| format!("{name}: {files:?}")).collect();
    assert_no_violations("the name of a public type includes its subject", violations);
}

#[test]
fn comments_are_no_wider_than_code() {
    let mut violations = Vec::new();
    for file in files_ending(".rs") {
        for (index, line) in read(&file).lines().enumerate() {
            let Some(comment) = line.trim_start().strip_prefix("//") else { continue };
            let text = comment.trim_start_matches(['/', '!', ' ']);
            // Rows of tables and single words cannot be wrapped.
            let can_wrap = !text.starts_with('|') && text.contains(' ');
            if can_wrap && line.chars().count() > COLUMN_COUNT_MAX {
                violations.push(format!("{file}:{}", index + 1));
            }
        }
    }
    assert_no_violations("comments are wrapped at 100 columns", violations);
}

#[test]
fn shipped_crates_contain_no_planted_bugs() {
    let mut violations = Vec::new();
    for file in source_files().filter(|file| !file.starts_with("crates/sim/")) {
        for (number, line) in shipped_lines(&read(&file)) {
            if line.to_lowercase().contains("mutant") {
                violations.push(format!("{file}:{number}"));
            }
        }
    }
    assert_no_violations("a simulator plants its bugs by wrapping inputs and outputs", violations);
}
