//! Checks source tree rules that neither the compiler nor clippy enforces: file headers and sizes, crate layers,
//! import cycles and the names of source kinds.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]

mod cycles;
mod kind_names;
mod layers;
mod messages;
mod tokens;

use std::{
    fs,
    path::{Path, PathBuf},
};

/// Maximum length of a source file, in lines. Longer files are too hard to read in full.
const LINES_MAX: usize = 600;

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
