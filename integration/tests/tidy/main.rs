//! Checks source tree rules that neither the compiler nor clippy enforces: crate layers, file headers and file sizes.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]

use proc_macro2::{Delimiter, TokenStream, TokenTree};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

/// Maximum length of a source file, in lines. Longer files are too hard to read in full.
const LINES_MAX: usize = 600;

/// The workspace crates that each crate may use as normal or build dependencies. Lower layers must not depend on higher
/// ones. Test code is exempt.
const ALLOWED_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("holdfast-proto", &[]),
    ("holdfast-core", &[]),
    ("holdfast-version", &[]),
    (
        "holdfast-dump",
        &["holdfast-core", "holdfast-process", "holdfast-net"],
    ),
    ("holdfast-fs", &[]),
    ("holdfast-kubernetes", &["holdfast-core"]),
    ("holdfast-logs", &[]),
    ("holdfast-repo", &["holdfast-core"]),
    ("holdfast-store", &["holdfast-core", "holdfast-repo"]),
    (
        "holdfast-net",
        &["holdfast-core", "holdfast-fs", "holdfast-proto"],
    ),
    ("holdfast-notify", &["holdfast-core"]),
    ("holdfast-policy", &["holdfast-core"]),
    ("holdfast-postgres", &["holdfast-core"]),
    ("holdfast-process", &["holdfast-core"]),
    ("holdfast-recovery", &["holdfast-core", "holdfast-policy"]),
    ("holdfast-redis", &["holdfast-core", "holdfast-net"]),
    (
        "holdfast-restore",
        &[
            "holdfast-core",
            "holdfast-process",
            "holdfast-dump",
            "holdfast-kubernetes",
            "holdfast-redis",
            "holdfast-fs",
            "holdfast-postgres",
            "holdfast-repo",
            "holdfast-store",
            "holdfast-net",
            "holdfast-policy",
            "holdfast-proto",
        ],
    ),
    (
        "holdfast-agent",
        &[
            "holdfast-core",
            "holdfast-dump",
            "holdfast-kubernetes",
            "holdfast-logs",
            "holdfast-redis",
            "holdfast-fs",
            "holdfast-repo",
            "holdfast-policy",
            "holdfast-postgres",
            "holdfast-restore",
            "holdfast-store",
            "holdfast-net",
            "holdfast-proto",
            "holdfast-version",
        ],
    ),
    (
        "holdfast-controller-catalog",
        &[
            "holdfast-core",
            "holdfast-fs",
            "holdfast-net",
            "holdfast-policy",
            "holdfast-recovery",
            "holdfast-repo",
            "holdfast-store",
        ],
    ),
    (
        "holdfast-controller",
        &[
            "holdfast-controller-catalog",
            "holdfast-core",
            "holdfast-repo",
            "holdfast-store",
            "holdfast-net",
            "holdfast-notify",
            "holdfast-recovery",
            "holdfast-policy",
            "holdfast-postgres",
            "holdfast-proto",
            "holdfast-version",
        ],
    ),
    (
        "holdfast-client",
        &[
            "holdfast-core",
            "holdfast-repo",
            "holdfast-net",
            "holdfast-restore",
            "holdfast-proto",
        ],
    ),
    (
        "holdfastctl",
        &[
            "holdfast-client",
            "holdfast-recovery",
            "holdfast-core",
            "holdfast-fs",
            "holdfast-dump",
            "holdfast-kubernetes",
            "holdfast-logs",
            "holdfast-redis",
            "holdfast-repo",
            "holdfast-store",
            "holdfast-net",
            "holdfast-restore",
            "holdfast-policy",
            "holdfast-proto",
            "holdfast-version",
        ],
    ),
    (
        "holdfast-integration",
        &[
            "holdfast-core",
            "holdfast-repo",
            "holdfast-store",
            "holdfast-net",
            "holdfast-restore",
            "holdfast-proto",
        ],
    ),
];

/// External crates that a crate must not depend on. This keeps the pure crates free of I/O and the lowest layer free of
/// transports.
const FORBIDDEN_DEPENDENCIES: &[(&str, &[&str])] = &[
    (
        "holdfast-core",
        &["tokio", "tonic", "prost", "rustls", "sled", "openraft"],
    ),
    (
        "holdfast-repo",
        &["tokio", "tonic", "prost", "rustls", "sled", "openraft", "tracing"],
    ),
    (
        "holdfast-policy",
        &[
            "tokio", "tonic", "prost", "rustls", "rustix", "sled", "openraft", "tracing",
        ],
    ),
    (
        "holdfast-postgres",
        &[
            "tokio", "tonic", "prost", "rustls", "rustix", "sled", "openraft", "tracing",
        ],
    ),
    (
        "holdfast-recovery",
        &["tokio", "tonic", "prost", "sled", "openraft"],
    ),
    ("holdfast-logs", &["tokio", "tonic", "prost", "rustix"]),
    ("holdfast-store", &["tonic", "prost", "sled", "openraft"]),
    ("holdfast-net", &["sled", "openraft"]),
    ("holdfast-notify", &["tonic", "prost", "sled", "openraft"]),
    ("holdfast-restore", &["sled", "openraft"]),
    ("holdfast-agent", &["sled", "openraft"]),
    ("holdfast-controller-catalog", &["tonic", "prost"]),
    ("holdfast-client", &["clap", "axum", "sled", "openraft"]),
    ("holdfastctl", &["sled", "openraft"]),
];

fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .unwrap()
        .to_path_buf()
}

/// Collects every file below `dir` whose name ends with `suffix`, skipping `target` and hidden directories.
fn collect_files(dir: &Path, suffix: &str, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).unwrap() {
        let entry = entry.unwrap();
        let (path, name) = (entry.path(), entry.file_name());
        let name = name.to_string_lossy();
        if entry.file_type().unwrap().is_dir() {
            // Fuzz targets are separate workspaces, so skip their manifests but not their sources.
            let is_other_workspace = name == "fuzz" && suffix == "Cargo.toml";
            if name != "target" && !name.starts_with('.') && !is_other_workspace {
                collect_files(&path, suffix, found);
            }
        } else if name.ends_with(suffix) {
            found.push(path);
        }
    }
}

fn sources() -> Vec<(PathBuf, String)> {
    let mut found = Vec::new();
    collect_files(&workspace(), ".rs", &mut found);
    assert!(found.len() > 10, "the source tree was not found");
    found
        .into_iter()
        .map(|path| (path.clone(), fs::read_to_string(&path).unwrap()))
        .collect()
}

fn assert_none(problems: &[String]) {
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}

#[test]
fn every_file_starts_with_a_module_comment() {
    let problems: Vec<String> = sources()
        .iter()
        .filter(|(_, text)| !text.starts_with("//! "))
        .map(|(path, _)| format!("{}: the first line must be a `//!` comment", path.display()))
        .collect();
    assert_none(&problems);
}

#[test]
fn no_file_exceeds_the_line_limit() {
    let problems: Vec<String> = sources()
        .iter()
        .map(|(path, text)| (path, text.lines().count()))
        .filter(|(_, lines)| *lines > LINES_MAX)
        .map(|(path, lines)| format!("{}: {lines} lines, at most {LINES_MAX}", path.display()))
        .collect();
    assert_none(&problems);
}

#[test]
fn no_file_is_named_mod_rs() {
    let problems: Vec<String> = sources()
        .iter()
        .filter(|(path, _)| path.file_name().is_some_and(|name| name == "mod.rs"))
        .map(|(path, _)| format!("{}: name the file after its module", path.display()))
        .collect();
    assert_none(&problems);
}

#[test]
fn no_unfinished_work_markers_remain() {
    // Concatenated, so that this file does not match itself.
    let words = [
        concat!("todo", "!("),
        concat!("unimplemented", "!("),
        concat!("FIX", "ME"),
        concat!("TO", "DO"),
    ];
    let mut problems = Vec::new();
    for (path, text) in sources() {
        for (number, line) in text.lines().enumerate() {
            for word in words.iter().filter(|word| line.contains(**word)) {
                problems.push(format!("{}:{}: {word}", path.display(), number + 1));
            }
        }
    }
    assert_none(&problems);
}

#[test]
fn every_crate_forbids_unsafe_code() {
    let mut manifests = Vec::new();
    collect_files(&workspace(), "Cargo.toml", &mut manifests);
    let problems: Vec<String> = manifests
        .iter()
        .map(|manifest| manifest.with_file_name("src").join("lib.rs"))
        .filter(|lib| lib.exists() && !fs::read_to_string(lib).unwrap().contains("forbid(unsafe_code)"))
        .map(|lib| format!("{}: `#![forbid(unsafe_code)]` is missing", lib.display()))
        .collect();
    assert_none(&problems);
}

/// Maps each workspace member to its normal and build dependencies.
fn dependencies() -> BTreeMap<String, Vec<String>> {
    let mut manifests = Vec::new();
    collect_files(&workspace(), "Cargo.toml", &mut manifests);
    let mut all = BTreeMap::new();
    for manifest in manifests {
        let table: toml::Table = fs::read_to_string(&manifest).unwrap().parse().unwrap();
        let Some(package) = table.get("package") else {
            continue;
        };
        let name = package["name"].as_str().unwrap().to_string();
        let mut names = Vec::new();
        for section in ["dependencies", "build-dependencies"] {
            if let Some(section) = table.get(section).and_then(toml::Value::as_table) {
                names.extend(section.keys().cloned());
            }
        }
        all.insert(name, names);
    }
    all
}

#[test]
fn lower_layers_do_not_depend_on_higher_ones() {
    let mut problems = Vec::new();
    let all = dependencies();
    for (name, used) in &all {
        let Some((_, allowed)) = ALLOWED_DEPENDENCIES.iter().find(|entry| entry.0 == name) else {
            problems.push(format!("{name}: not in ALLOWED_DEPENDENCIES"));
            continue;
        };
        for member in used.iter().filter(|used| all.contains_key(*used)) {
            if !allowed.contains(&member.as_str()) {
                problems.push(format!("{name} must not depend on {member}"));
            }
        }
        let forbidden = FORBIDDEN_DEPENDENCIES
            .iter()
            .find(|row| row.0 == name)
            .map_or(&[][..], |row| row.1);
        problems.extend(
            used.iter()
                .filter(|used| forbidden.contains(&used.as_str()))
                .map(|used| format!("{name} must not depend on {used}")),
        );
    }
    assert_eq!(
        all.len(),
        ALLOWED_DEPENDENCIES.len(),
        "a crate was added or removed: update ALLOWED_DEPENDENCIES"
    );
    assert_none(&problems);
}

#[test]
fn every_dependency_comes_from_the_workspace_table() {
    let mut manifests = Vec::new();
    collect_files(&workspace(), "Cargo.toml", &mut manifests);
    let mut problems = Vec::new();
    for manifest in manifests
        .iter()
        .filter(|manifest| manifest.parent() != Some(workspace().as_path()))
    {
        let table: toml::Table = fs::read_to_string(manifest).unwrap().parse().unwrap();
        for section in ["dependencies", "dev-dependencies", "build-dependencies"] {
            let Some(section) = table.get(section).and_then(toml::Value::as_table) else {
                continue;
            };
            for (name, value) in section {
                if value.get("workspace").and_then(toml::Value::as_bool) != Some(true) {
                    problems.push(format!(
                        "{}: {name} must say `workspace = true`",
                        manifest.display()
                    ));
                }
            }
        }
    }
    assert_none(&problems);
}

/// The modules of one crate and the paths that they mention. Test code and compatibility aliases are ignored.
#[derive(Default)]
struct ModuleGraph {
    /// For each top-level module, the names in the crate root that it refers to.
    references: BTreeMap<String, BTreeSet<String>>,
    /// For each name that the crate root imports, the first segment of its path.
    reexports: BTreeMap<String, String>,
}

impl ModuleGraph {
    fn read(src: &Path) -> Self {
        let mut graph = Self::default();
        graph.scan(tokens_of(&src.join("lib.rs")), src, &[]);
        graph
    }

    /// Records the references in `tokens`, which belong to the module with the path `module`.
    fn scan(&mut self, tokens: TokenStream, src: &Path, module: &[String]) {
        let tokens: Vec<TokenTree> = tokens.into_iter().collect();
        let mut rest = &tokens[..];
        while let [first, tail @ ..] = rest {
            rest = tail;
            match (first, tail) {
                (TokenTree::Group(group), _) if is_test_attribute(group.stream()) => rest = after_item(tail),
                (TokenTree::Group(group), _) => self.scan(group.stream(), src, module),
                (TokenTree::Ident(word), [TokenTree::Ident(name), body, ..]) if word == "mod" => {
                    rest = &tail[2..];
                    let path = [module, &[name.to_string()]].concat();
                    match body {
                        _ if name == "compat" => {}
                        TokenTree::Group(body) => self.scan(body.stream(), src, &path),
                        _ => self.scan(tokens_of(&src.join(path.join("/") + ".rs")), src, &path),
                    }
                }
                (TokenTree::Ident(word), _) if word == "use" && module.is_empty() => {
                    rest = after_use(tail);
                    let names = identifiers(tail[..tail.len() - rest.len()].iter().cloned().collect());
                    let mut names = names.into_iter().filter(|name| name != "crate");
                    let origin = names.next().unwrap();
                    self.reexports.extend(names.map(|name| (name, origin.clone())));
                }
                (TokenTree::Ident(word), [TokenTree::Punct(_), TokenTree::Punct(_), next, ..])
                    if word == "crate" =>
                {
                    self.record(module, next);
                }
                (TokenTree::Ident(word), _) if word == "super" => {
                    // A path reaches the crate root if it has one `super` for each level of `module`.
                    let mut levels = 1;
                    while rest.get(2).is_some_and(|next| next.to_string() == "super") {
                        (rest, levels) = (&rest[3..], levels + 1);
                    }
                    if let Some(next) = rest.get(2).filter(|_| levels == module.len()) {
                        self.record(module, next);
                    }
                }
                _ => {}
            }
        }
    }

    /// Records what `module` uses from the crate root. `next` follows `crate::`, and is a name or a `{…}` list, of
    /// whose entries only the first segments count.
    fn record(&mut self, module: &[String], next: &TokenTree) {
        let Some(top) = module.first() else { return };
        let entries: Vec<TokenTree> = match next {
            TokenTree::Group(list) => list.stream().into_iter().collect(),
            name => vec![name.clone()],
        };
        let names = entries
            .split(|token| token.to_string() == ",")
            .filter_map(<[_]>::first);
        self.references
            .entry(top.clone())
            .or_default()
            .extend(names.map(ToString::to_string));
    }

    /// The other top-level modules that `module` uses, directly or through a re-export in the crate root.
    fn uses<'g>(&'g self, module: &'g str) -> impl Iterator<Item = &'g str> {
        let names = self.references.get(module).into_iter().flatten();
        names
            .map(|name| match self.reexports.get(name) {
                Some(origin) if !self.references.contains_key(name) => origin.as_str(),
                _ => name.as_str(),
            })
            .filter(move |used| *used != module)
    }

    /// One import cycle, if there is any. Its first module is repeated at the end.
    fn cycle(&self) -> Option<Vec<&str>> {
        let mut remaining: BTreeSet<&str> = self.references.keys().map(String::as_str).collect();
        let next =
            |remaining: &BTreeSet<&str>, module| self.uses(module).find(|used| remaining.contains(used));
        while let Some(leaf) = remaining
            .iter()
            .copied()
            .find(|module| next(&remaining, module).is_none())
        {
            remaining.remove(leaf);
        }
        // Every remaining module uses another remaining one, so any walk returns to a module that it has visited.
        let mut walk = vec![*remaining.first()?];
        loop {
            let module = next(&remaining, walk[walk.len() - 1])?;
            let start = walk.iter().position(|visited| *visited == module);
            walk.push(module);
            if let Some(start) = start {
                return Some(walk.split_off(start));
            }
        }
    }
}

fn tokens_of(file: &Path) -> TokenStream {
    fs::read_to_string(file).unwrap().parse().unwrap()
}

fn identifiers(tokens: TokenStream) -> Vec<String> {
    let names = tokens.into_iter().flat_map(|token| match token {
        TokenTree::Group(group) => identifiers(group.stream()),
        TokenTree::Ident(name) => vec![name.to_string()],
        _ => Vec::new(),
    });
    names.collect()
}

fn is_test_attribute(tokens: TokenStream) -> bool {
    identifiers(tokens) == ["cfg", "test"]
}

/// The tokens after the first item, field or statement.
fn after_item(tokens: &[TokenTree]) -> &[TokenTree] {
    let end = tokens.iter().position(|token| match token {
        TokenTree::Group(group) => group.delimiter() == Delimiter::Brace,
        other => matches!(other.to_string().as_str(), ";" | ","),
    });
    end.map_or(&[], |end| &tokens[end + 1..])
}

fn after_use(tokens: &[TokenTree]) -> &[TokenTree] {
    let end = tokens.iter().position(|token| token.to_string() == ";");
    end.map_or(&[], |end| &tokens[end + 1..])
}

#[test]
fn top_level_modules_have_no_import_cycle() {
    let mut libraries = Vec::new();
    collect_files(&workspace(), "lib.rs", &mut libraries);
    libraries.retain(|library| library.ends_with("src/lib.rs"));
    assert!(libraries.len() >= ALLOWED_DEPENDENCIES.len());
    let problems = libraries.iter().filter_map(|library| {
        let graph = ModuleGraph::read(library.parent().unwrap());
        Some(format!(
            "{}: import cycle {}",
            library.display(),
            graph.cycle()?.join(" -> ")
        ))
    });
    assert_none(&problems.collect::<Vec<_>>());
}

#[test]
fn planted_import_cycles_are_found() {
    let cycle_with = |inner: &str| {
        let src = tempfile::tempdir().unwrap();
        fs::create_dir(src.path().join("low")).unwrap();
        for (file, text) in [
            ("lib.rs", "mod high; mod low; pub use high::Top;"),
            ("high.rs", "use crate::low::Bottom;"),
            ("low.rs", "mod inner;"),
            ("low/inner.rs", inner),
        ] {
            fs::write(src.path().join(file), text).unwrap();
        }
        ModuleGraph::read(src.path()).cycle().map(|cycle| cycle.join(" "))
    };
    for planted in [
        "use crate::{low::Bottom, high::{A, B}};",
        "use crate::Top;",
        "use super::super::high;",
        "fn run() { assert!(crate::high::is_ready()); }",
    ] {
        assert_eq!(cycle_with(planted).as_deref(), Some("high low high"), "{planted}");
    }
    for harmless in [
        "use super::high;",
        "/// See [`crate::high`].\nfn run() {}",
        "#[cfg(test)] mod tests { use crate::high; }",
    ] {
        assert_eq!(cycle_with(harmless), None, "{harmless}");
    }
}
