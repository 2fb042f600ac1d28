//! Shared code never compares a source kind's name. It asks the kind's descriptor or driver. The files that still
//! mention a kind in an import or identifier are listed in `kind_mentions.txt`, which may only shrink.
//!
//! Shared code is the product outside `common/sources/`, without test code.

use crate::{
    assert_none, collect_files,
    tokens::{after_item, is_test_attribute, tokens_of},
    workspace,
};
use proc_macro2::{TokenStream, TokenTree};
use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

/// The kinds that have typed records in the protocol and the catalog. Shared code may name them.
const TYPED_KINDS: [&str; 2] = ["files", "postgres"];

/// The kinds whose names are no ordinary words, and are therefore recognised in any identifier. The others are
/// recognised by their crates.
const PRODUCTS: [&str; 4] = ["git", "kubernetes", "postgres", "redis"];
/// Maximum number of shared files that mention Redis. These define or read released names.
const REDIS_FILES_MAX: usize = 10;

/// Permitted strings that equal a kind's name. Each line has a file, its strings and what they denote there.
const EXCEPTIONS: &str = "\
common/engine/src/config.rs command: the table of `agent.toml` that defines commands
common/engine/src/selection/git.rs logs: a directory of a Git repository
common/engine/src/selection/git/stages.rs logs: a directory of a Git repository
common/engine/src/sources/hooks.rs command: the subject of a hook's error
common/job/src/event.rs redis: the prefix of the event IDs that hold a Redis stream position
common/recovery/src/task.rs command: a type of step in a plan
common/version/src/lib.rs git: the program
controller/ctl/src/cli/groups.rs logs: a subcommand
controller/ctl/src/commands/plan/host.rs command: a type of step in a plan
controller/ctl/src/lib.rs command: a tracing span
controller/src/storage/store_maintenance.rs bucket: the label of a primary store";

/// Reads the `KIND` constant of every spec crate, and omits the typed kinds.
fn kind_names(root: &Path) -> Vec<String> {
    let mut names = Vec::new();
    for dir in fs::read_dir(root.join("common/sources")).unwrap() {
        let library = dir.unwrap().path().join("spec/src/lib.rs");
        if let Ok(text) = fs::read_to_string(&library) {
            let Some((_, rest)) = text.split_once("pub const KIND: &str = \"") else {
                panic!("{}: `KIND` is missing", library.display());
            };
            names.extend(rest.split('"').next().map(str::to_owned));
        }
    }
    names.retain(|name| !TYPED_KINDS.contains(&name.as_str()));
    assert!(!names.is_empty(), "the spec crates were not found");
    names
}

/// Collects the kind names and the `KIND` paths in shared code.
struct Search {
    names: Vec<String>,
    /// Each file, with a name or path that it contains.
    found: BTreeSet<(PathBuf, String)>,
    /// The folders in `common/sources/`.
    folders: Vec<String>,
    /// Each file, with the folder of a kind that one of its imports or identifiers mentions.
    mentions: BTreeSet<(PathBuf, String)>,
}

impl Search {
    /// Scans the shared code of the workspace in `root`.
    fn run(root: &Path) -> Self {
        let dirs = fs::read_dir(root.join("common/sources")).unwrap();
        let kinds = dirs
            .map(Result::unwrap)
            .filter(|dir| dir.path().join("spec").exists());
        let mut search = Self {
            names: kind_names(root),
            found: BTreeSet::new(),
            folders: kinds.map(|dir| dir.file_name().into_string().unwrap()).collect(),
            mentions: BTreeSet::new(),
        };
        let mut files = Vec::new();
        collect_files(root, "", &mut files);
        for file in &files {
            let path = file.strip_prefix(root).unwrap();
            if path.starts_with("common/sources") || path.starts_with("integration") {
                continue;
            }
            if path.ends_with("src/lib.rs") || path.ends_with("src/main.rs") {
                search.scan(tokens_of(file), file, file.parent().unwrap());
            } else if path.iter().any(|part| part == "templates") {
                search.scan_template(file);
            }
        }
        search
    }

    /// Records the kinds that an identifier mentions.
    fn note_identifier(&mut self, identifier: &str, file: &Path) {
        let words = words_of(identifier);
        let is_crate = identifier.starts_with("holdfast_");
        let kinds = (self.folders.iter())
            .filter(|folder| words.contains(folder) && (is_crate || PRODUCTS.contains(&folder.as_str())));
        self.mentions
            .extend(kinds.map(|kind| (file.into(), kind.clone())));
    }

    /// Scans `tokens` of `file`, and the modules that they declare, whose files are in `dir`.
    fn scan(&mut self, tokens: TokenStream, file: &Path, dir: &Path) {
        let tokens: Vec<TokenTree> = tokens.into_iter().collect();
        let mut rest = &tokens[..];
        while let [first, tail @ ..] = rest {
            let before = &tokens[..tokens.len() - rest.len()];
            rest = tail;
            if let TokenTree::Ident(identifier) = first {
                self.note_identifier(&identifier.to_string(), file);
            }
            match (first, tail) {
                (TokenTree::Group(group), _) if is_test_attribute(group.stream()) => rest = after_item(tail),
                (TokenTree::Group(group), _) => self.scan(group.stream(), file, dir),
                (TokenTree::Ident(word), [TokenTree::Ident(name), body, ..]) if word == "mod" => {
                    rest = &tail[2..];
                    let dir = dir.join(name.to_string());
                    let child = dir.with_extension("rs");
                    match body {
                        TokenTree::Group(body) => self.scan(body.stream(), file, &dir),
                        _ => self.scan(tokens_of(&child), &child, &dir),
                    }
                }
                (TokenTree::Ident(word), _) if word == "KIND" && !is_permitted_constant(before) => {
                    self.found.insert((file.into(), word.to_string()));
                }
                (TokenTree::Literal(literal), _) => {
                    let literal = literal.to_string();
                    let text = literal
                        .trim_end_matches('#')
                        .strip_suffix('"')
                        .and_then(|text| text.split_once('"'));
                    if let Some((_, text)) =
                        text.filter(|(_, text)| self.names.iter().any(|name| name == text))
                    {
                        self.found.insert((file.into(), text.into()));
                    }
                }
                _ => {}
            }
        }
    }

    /// Scans the statements and expressions of a template, but not its HTML.
    fn scan_template(&mut self, file: &Path) {
        let template = fs::read_to_string(file).unwrap().replace('\'', "\"");
        let text: String = [("{%", "%}"), ("{{", "}}")]
            .into_iter()
            .flat_map(|(open, close)| {
                template
                    .split(open)
                    .skip(1)
                    .filter_map(move |rest| rest.split(close).next())
            })
            .collect();
        let names = self
            .names
            .iter()
            .filter(|name| text.contains(&format!("\"{name}\"")));
        self.found.extend(names.map(|name| (file.into(), name.clone())));
        if text.contains("::KIND") {
            self.found.insert((file.into(), "KIND".into()));
        }
    }
}

/// Splits an identifier in snake case or camel case into its words, in lower case.
fn words_of(identifier: &str) -> Vec<String> {
    let (mut spaced, mut follows_lower_case) = (String::new(), false);
    for letter in identifier.chars() {
        if follows_lower_case && letter.is_uppercase() {
            spaced.push('_');
        }
        follows_lower_case = letter.is_lowercase();
        spaced.push(letter.to_ascii_lowercase());
    }
    spaced.split('_').map(str::to_owned).collect()
}

/// Whether the `KIND` that follows `before` is a definition, an associated constant, or that of a typed kind.
fn is_permitted_constant(before: &[TokenTree]) -> bool {
    match before {
        [.., TokenTree::Ident(word)] => word == "const",
        [
            ..,
            TokenTree::Ident(owner),
            TokenTree::Punct(_),
            TokenTree::Punct(colon),
        ] if colon.as_char() == ':' => {
            let owner = owner.to_string();
            let kind = owner.trim_end_matches("_spec").rsplit('_').next().unwrap();
            owner.starts_with(char::is_uppercase) || TYPED_KINDS.contains(&kind)
        }
        _ => false,
    }
}

/// Checks the workspace in `root`, and reports unused exceptions too.
fn violations(root: &Path, exceptions: &str) -> Vec<String> {
    let mut search = Search::run(root);
    let mut problems = Vec::new();
    for line in exceptions.lines() {
        let (file, names) = line.split_once(": ").unwrap().0.split_once(' ').unwrap();
        for name in names.split(' ') {
            if !search.found.remove(&(root.join(file), name.to_owned())) {
                problems.push(format!("{file}: the exception for `{name}` is unused"));
            }
        }
    }
    for (file, name) in search.found {
        let file = file.strip_prefix(root).unwrap().display();
        problems.push(format!(
            "{file}: `{name}` names a source kind; ask its descriptor or driver"
        ));
    }
    problems
}

/// Compares the mentions in the workspace with `list`, whose lines have the form `KIND FILE`.
fn unlisted_mentions(root: &Path, list: &str) -> Vec<String> {
    let (mut mentions, mut problems) = (Search::run(root).mentions, Vec::new());
    for line in list.lines().filter(|line| !line.starts_with('#')) {
        let mut words = line.split(' ');
        let (kind, file) = (words.next().unwrap(), words.next().unwrap());
        if !mentions.remove(&(root.join(file), kind.to_owned())) {
            problems.push(format!(
                "{kind} {file}: no longer mentioned; remove it from the list"
            ));
        }
    }
    for (file, kind) in mentions {
        let file = file.strip_prefix(root).unwrap().display();
        problems.push(format!("{kind} {file}: move this code to the kind's folder"));
    }
    problems
}

#[test]
fn no_more_shared_files_mention_a_source_kind() {
    let list = fs::read_to_string(workspace().join("integration/tests/tidy/kind_mentions.txt")).unwrap();
    assert_none(&unlisted_mentions(&workspace(), &list));
    let redis = list.lines().filter(|line| line.starts_with("redis "));
    assert!(redis.count() <= REDIS_FILES_MAX);
}

#[test]
fn planted_mentions_are_found() {
    let count = |text: &str, list: &str| {
        let root = tempfile::tempdir().unwrap();
        for (file, text) in [
            (
                "common/sources/logs/spec/src/lib.rs",
                r#"pub const KIND: &str = "logs";"#,
            ),
            (
                "common/sources/redis/spec/src/lib.rs",
                r#"pub const KIND: &str = "redis";"#,
            ),
            ("agent/src/lib.rs", text),
        ] {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        unlisted_mentions(root.path(), list).len()
    };
    for (text, expected) in [
        ("use holdfast_driver_logs::Driver;", 1),
        ("fn run() { EventId::Redis(1); }", 1),
        ("struct NewRedisFiles;", 1),
        ("const REDIS_PORT: u16 = 1;", 1),
        ("/// Redis\nfn ignore_discovered(logs: IgnoreDiscovered) {}", 0),
        ("#[cfg(test)] mod tests { use holdfast_redis::Client; }", 0),
    ] {
        assert_eq!(count(text, ""), expected, "{text}");
    }
    assert_eq!(count("struct Redis;", "redis agent/src/lib.rs"), 0);
    assert_eq!(count("", "redis agent/src/lib.rs"), 1);
}

#[test]
fn shared_code_does_not_name_a_source_kind() {
    assert_none(&violations(&workspace(), EXCEPTIONS));
}

#[test]
fn planted_kind_names_are_found() {
    let count = |file: &str, text: &str, exceptions: &str| {
        let root = tempfile::tempdir().unwrap();
        for (file, text) in [
            (
                "common/sources/mysql/spec/src/lib.rs",
                r#"pub const KIND: &str = "mysql";"#,
            ),
            ("agent/src/lib.rs", "mod jobs; #[cfg(test)] mod tests;"),
            ("agent/src/jobs.rs", ""),
            (file, text),
        ] {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        violations(root.path(), exceptions).len()
    };
    let (jobs, template) = ("agent/src/jobs.rs", "ctl/src/templates/source.html");
    let comparison = r#"fn run() { matches!(kind, "mysql"); }"#;
    for (file, text, expected) in [
        (jobs, comparison, 1),
        (jobs, r#"const NAME: &[u8] = br"mysql";"#, 1),
        (jobs, "fn run() { kind == holdfast_mysql_spec::KIND; }", 1),
        (jobs, "use holdfast_driver_mysql::{Driver, KIND};", 1),
        (jobs, "use holdfast_postgres_dump::KIND;", 1),
        (
            jobs,
            r#"#[cfg(test)] mod tests {} const NAME: &str = "mysql";"#,
            1,
        ),
        (template, r#"{% if kind == "mysql" %}"#, 1),
        (template, "{% if kind == 'mysql' %}", 1),
        (template, "{% if kind == holdfast_mysql::KIND %}", 1),
        (template, r#"<p class="mysql">{{ name }}</p>"#, 0),
        (
            jobs,
            "/// Such as \"mysql\".\nfn run() { T::KIND; holdfast_postgres_spec::KIND; }",
            0,
        ),
        (
            jobs,
            r#"#[cfg(test)] mod tests { const NAME: &str = "mysql"; }"#,
            0,
        ),
        ("agent/src/tests.rs", comparison, 0),
        ("common/sources/mysql/driver/src/lib.rs", comparison, 0),
    ] {
        assert_eq!(count(file, text, ""), expected, "{file}: {text}");
    }
    let exception = "agent/src/jobs.rs mysql: a program";
    assert_eq!(count(jobs, comparison, exception), 0);
    assert_eq!(count(jobs, "", exception), 1);
}
