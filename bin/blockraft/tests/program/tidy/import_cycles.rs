//! The files of a crate do not import each other in a cycle.
//!
//! A module and its descendants are one unit: a child may use its parent's types, and an import
//! between two folders counts for both as wholes. The rule therefore compares siblings.

use super::{assert_no_violations, manifests, read, root, shipped_lines};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The segments of a path. A module's path starts below its crate's root.
type RustPath = Vec<String>;

/// For each module, the siblings that it imports, with the files and paths that do so.
type ImportGraph = BTreeMap<RustPath, BTreeMap<RustPath, BTreeSet<String>>>;

#[test]
fn files_of_a_crate_have_no_import_cycles() {
    let mut violations = Vec::new();
    let mut import_count = 0;
    for (folder, _) in manifests().into_values() {
        let read_source = |file: &str| read(&format!("{folder}/src/{file}"));
        for root_file in ["lib.rs", "main.rs"] {
            if !root().join(&folder).join("src").join(root_file).exists() {
                continue;
            }
            let graph = import_graph(root_file, &read_source);
            import_count += graph.values().map(BTreeMap::len).sum::<usize>();
            for cycle in cycles(&graph) {
                violations.push(format!("{folder}: {}", describe_cycle(&graph, &cycle)));
            }
        }
    }

    assert!(import_count > 1_000, "imports are recognised");
    assert_no_violations(
        "these modules import each other: move what they share to the lower one",
        violations,
    );
}

#[test]
fn cycles_are_found_through_every_form_of_import() {
    // `b/inner.rs` imports `a`, so `a` must import nothing of `b`.
    let rows = [
        ("a.rs", "use crate::b::Own;", true),
        ("a.rs", "use super::b::Own;", true),
        ("a.rs", "use self::super::b::{self, Own};", true),
        ("a.rs", "use crate::{\n    Root,\n    b::{inner::Inner as Other},\n};", true),
        ("a.rs", "use crate::Inner;", true),
        ("a.rs", "use crate::Renamed;", true),
        ("a.rs", "use super::*;", true),
        ("a.rs", "fn f() -> u8 {\n    crate::b::make::<u8>()\n}", true),
        ("a.rs", "mod inline {\n    use super::super::b;\n}", true),
        ("a/child.rs", "use super::super::b::Own;", true),
        ("lib.rs", "pub use b::*;", true),
        ("a.rs", "mod inline {\n    use super::b;\n}", false),
        ("a.rs", "use crate::Root;\nuse other_crate::b::Own;", false),
        ("a.rs", "// See crate::b::Own.", false),
        ("a.rs", "#[cfg(test)]\nmod tests {\n    use crate::b::Own;\n}", false),
        ("a/testing.rs", "use crate::b::Own;", false),
        ("a/child.rs", "use super::Parent;", false),
    ];
    for (changed_file, addition, has_cycle) in rows {
        let read_source = |file: &str| {
            let source = match file {
                "lib.rs" => {
                    "mod a;\npub mod b;\npub use b::{Inner, Own as Renamed};\npub struct Root;"
                }
                "a.rs" => {
                    "mod child;\n#[cfg(test)]\nmod testing;\nuse child::Child;\nuse crate::Unlisted;"
                }
                "b.rs" => "pub(crate) mod inner;\npub use self::inner::Inner;",
                "b/inner.rs" => "use crate::a::Parent;",
                _ => "",
            };
            format!("{source}\n{}", if file == changed_file { addition } else { "" })
        };
        let graph = import_graph("lib.rs", &read_source);
        assert_eq!(cycles(&graph).len(), usize::from(has_cycle), "{changed_file}: {addition}");
    }
}

#[test]
fn cycle_among_the_files_of_a_folder_is_named_with_its_imports() {
    let read_source = |file: &str| {
        let source = match file {
            "main.rs" => "mod a;",
            "a.rs" => "mod w;\nmod x;\nmod y;\nmod z;\nuse z::Z;",
            "a/w.rs" | "a/z.rs" => "use crate::a::x::X;",
            "a/x.rs" => "use super::y::Y;",
            _ => "use super::Z;",
        };
        source.to_owned()
    };
    let graph = import_graph("main.rs", &read_source);
    let found: Vec<_> = cycles(&graph).iter().map(|cycle| describe_cycle(&graph, cycle)).collect();
    let expected = [
        "a::x -> a::y -> a::z -> a::x",
        "a/x.rs uses super::y::Y",
        "a/y.rs uses super::Z",
        "a/z.rs uses crate::a::x::X",
    ];
    assert_eq!(found, [expected.join("\n    ")]);
}

/// The names and paths in one file, without its tests.
#[derive(Default)]
struct SourceModule {
    file: String,
    /// The modules that it declares and that have their own files.
    children: Vec<String>,
    /// The names that its `use` declarations bind, each with its path. A glob's name is `*`.
    bindings: Vec<(String, RustPath)>,
    /// The paths in its `use` declarations, and those in its code that start at a module.
    paths: BTreeSet<RustPath>,
}

impl SourceModule {
    fn parse(file: String, source: &str) -> Self {
        let code = shipped_code(source);
        let tokens = tokenize(&code);
        let mut module = Self { file, ..Self::default() };
        let mut rest = tokens.as_slice();
        loop {
            match rest {
                [] => return module,
                ["mod", name, ";", ..] => module.children.push((*name).to_owned()),
                ["use", tree @ ..] => {
                    let mut leaves = Vec::new();
                    rest = parse_tree(tree, Vec::new(), &mut leaves);
                    module.paths.extend(leaves.iter().map(|(_, path)| path.clone()));
                    module.bindings.extend(leaves);
                    continue;
                }
                [first, "::", ..] if first.starts_with(char::is_lowercase) => {
                    let mut leaves = Vec::new();
                    rest = parse_tree(rest, Vec::new(), &mut leaves);
                    module.paths.extend(leaves.into_iter().map(|(_, path)| path));
                    continue;
                }
                _ => {}
            }
            rest = &rest[1..];
        }
    }
}

/// Returns a file's code without tests and comments. Paths in an inline module are rewritten to
/// start at the file's module.
fn shipped_code(source: &str) -> String {
    let mut code = String::new();
    let mut is_in_inline_module = false;
    for (_, mut line) in shipped_lines(source) {
        if line.starts_with(char::is_alphabetic) || line == "}" {
            is_in_inline_module = matches!(tokenize(&line)[..], [.., "mod", _, "{"]);
        } else if is_in_inline_module {
            line = line.replacen("super::", "self::", 1);
        }
        code.extend([&line, "\n"]);
    }
    code
}

fn is_word_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Splits code into words, `::` and single characters.
fn tokenize(code: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    let mut rest = code.trim_start();
    while let Some(first) = rest.chars().next() {
        let length = if is_word_char(first) {
            rest.find(|c| !is_word_char(c)).unwrap_or(rest.len())
        } else if rest.starts_with("::") {
            2
        } else {
            first.len_utf8()
        };
        tokens.push(&rest[..length]);
        rest = rest[length..].trim_start();
    }
    tokens
}

/// Adds the names and paths of a tree such as `a::{b, c::d as e}` to `leaves`, and returns the
/// tokens after it.
fn parse_tree<'a>(
    tokens: &'a [&'a str],
    mut path: RustPath,
    leaves: &mut Vec<(String, RustPath)>,
) -> &'a [&'a str] {
    let [first, rest @ ..] = tokens else { return tokens };
    if *first == "{" {
        let mut rest = rest;
        while !matches!(rest, [] | ["}", ..]) {
            rest = parse_tree(rest, path.clone(), leaves);
            rest = rest.strip_prefix(&[","]).unwrap_or(rest);
        }
        return rest.strip_prefix(&["}"]).unwrap_or(rest);
    }

    if *first != "self" || path.is_empty() {
        path.push((*first).to_owned());
    }
    let (name, rest) = match rest {
        ["::", subtree @ ..] => return parse_tree(subtree, path, leaves),
        ["as", alias, rest @ ..] => ((*alias).to_owned(), rest),
        _ => (path[path.len() - 1].clone(), rest),
    };
    leaves.push((name, path));
    rest
}

/// The modules of one crate.
struct CrateModules(BTreeMap<RustPath, SourceModule>);

impl CrateModules {
    /// Reads the modules that `root_file` declares, directly or through others.
    fn read(root_file: &str, read_source: &dyn Fn(&str) -> String) -> Self {
        let mut modules = BTreeMap::new();
        let mut unread = vec![(RustPath::new(), root_file.to_owned())];
        while let Some((path, file)) = unread.pop() {
            let source = read_source(&file);
            let module = SourceModule::parse(file, &source);
            for name in &module.children {
                let child = child_path(&path, name);
                let file = format!("{}.rs", child.join("/"));
                unread.push((child, file));
            }
            modules.insert(path, module);
        }
        Self(modules)
    }

    /// Returns the modules that define or export what `path` names in `scope`. A glob is taken to
    /// supply every name.
    fn resolve(&self, scope: &[String], path: &[String]) -> BTreeSet<RustPath> {
        let mut targets = BTreeSet::new();
        let mut followed = BTreeSet::new();
        let mut unresolved = vec![(scope.to_vec(), path.to_vec())];
        while let Some((scope, path)) = unresolved.pop() {
            let module = &self.0[&scope];
            let Some((first, rest)) = path.split_first() else {
                targets.insert(scope);
                continue;
            };
            let next_scope = match first.as_str() {
                "crate" => Some(RustPath::new()),
                "super" => Some(scope[..scope.len() - 1].to_vec()),
                "self" => Some(scope.clone()),
                _ => module.children.contains(first).then(|| child_path(&scope, first)),
            };
            if let Some(next_scope) = next_scope {
                unresolved.push((next_scope, rest.to_vec()));
                continue;
            }

            targets.insert(scope.clone());
            for (name, bound) in &module.bindings {
                let expanded = if name == "*" {
                    [&bound[..bound.len() - 1], &path].concat()
                } else if name == first || first == "*" {
                    [bound, rest].concat()
                } else {
                    continue;
                };
                // Each binding is followed once, because one such as `use hex::hex` matches itself.
                if followed.insert((&module.file, bound)) {
                    unresolved.push((scope.clone(), expanded));
                }
            }
        }
        targets
    }
}

fn child_path(parent: &[String], name: &str) -> RustPath {
    [parent, &[name.to_owned()]].concat()
}

fn import_graph(root_file: &str, read_source: &dyn Fn(&str) -> String) -> ImportGraph {
    let modules = CrateModules::read(root_file, read_source);
    let mut graph = ImportGraph::new();
    for (importer, module) in &modules.0 {
        for path in &module.paths {
            for target in modules.resolve(importer, path) {
                // Paths that never differ are those of an ancestor and its descendant.
                let Some(depth) = importer.iter().zip(&target).position(|(a, b)| a != b) else {
                    continue;
                };
                let siblings = graph.entry(importer[..=depth].to_vec()).or_default();
                let uses = siblings.entry(target[..=depth].to_vec()).or_default();
                uses.insert(format!("{} uses {}", module.file, path.join("::")));
            }
        }
    }
    graph
}

/// Returns a shortest cycle through each module that is in one. Each starts at its least module.
fn cycles(graph: &ImportGraph) -> BTreeSet<Vec<&RustPath>> {
    let mut cycles = BTreeSet::new();
    for start in graph.keys() {
        let mut reached = BTreeSet::new();
        let mut routes = VecDeque::from([vec![start]]);
        while let Some(mut route) = routes.pop_front() {
            let Some(imported) = graph.get(route[route.len() - 1]) else { continue };
            if imported.contains_key(start) {
                let least = (0..route.len()).min_by_key(|index| route[*index]).unwrap();
                route.rotate_left(least);
                cycles.insert(route);
                break;
            }
            for next in imported.keys() {
                if reached.insert(next) {
                    routes.push_back([&route[..], &[next]].concat());
                }
            }
        }
    }
    cycles
}

/// Names the modules of a cycle, and the first few imports of each step.
fn describe_cycle(graph: &ImportGraph, cycle: &[&RustPath]) -> String {
    let closed = [cycle, &cycle[..1]].concat();
    let names: Vec<String> = closed.iter().map(|module| module.join("::")).collect();
    let mut lines = vec![names.join(" -> ")];
    for step in closed.windows(2) {
        lines.extend(graph[step[0]][step[1]].iter().take(5).cloned());
    }
    lines.join("\n    ")
}
