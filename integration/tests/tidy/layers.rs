//! Lower layers do not depend on higher ones. The crates of a source kind are checked by role, so a new kind needs no
//! entry here.

use crate::{assert_none, collect_files, workspace};
use std::{collections::BTreeMap, fs, path::Path};

/// The workspace crates that each crate may use as normal or build dependencies. Test code is exempt.
///
/// Names lack the prefix `holdfast-`. A word in capitals is a [`role`]; a crate's own row replaces that of its role.
const ALLOWED: &str = "\
proto: core job
core:
version:
test-features:
test-selection:
fs:
repo: core
notify: core
policy: core job
job: core
inventory: core policy repo
postgres: core job
process: core
store: core job repo
net: core fs proto
recovery: core job policy
kind: core policy
SPEC: core kind policy
specs: kind SPEC
logs: SPEC
kubernetes: core SPEC
dump: core job net postgres process SPEC restore
LIBRARY: core net process SPEC restore
restore: core fs job net policy process proto repo store
engine: core fs job net policy process proto repo store restore
DRIVER: core fs job kind net policy process proto repo store SPEC LIBRARY restore engine DRIVER
drivers: restore engine DRIVER
agent: core fs inventory job kind net policy process proto repo version specs LIBRARY restore engine drivers DRIVER
client: core fs job kind net proto repo specs postgres restore drivers DRIVER
holdfastctl: core fs inventory job kind net policy proto recovery repo store version specs SPEC LIBRARY restore drivers DRIVER client
controller-catalog: core fs job kind net policy recovery repo store specs
controller: core fs job kind net notify policy postgres proto recovery repo store version specs controller-catalog
integration: core net proto repo store restore";

/// External crates, each with the crates and roles that must not depend on it. This keeps the pure crates free of I/O
/// and the lowest layer free of transports.
const FORBIDDEN: &str = "\
tokio: core inventory job repo policy postgres recovery logs kind SPEC specs
tonic prost: core job repo policy postgres recovery logs kind SPEC specs store notify controller-catalog
rustls: core repo policy postgres kind SPEC specs
rustix: policy postgres logs kind SPEC specs
tracing: repo policy postgres kind SPEC specs
clap: job kind SPEC specs
axum: client job kind SPEC specs";

/// The storage engine and Raft, which only the controller's crates use.
const CONTROLLER_ONLY: [&str; 2] = ["sled", "openraft"];

/// A workspace member.
pub(crate) struct Member {
    role: Option<&'static str>,
    /// Normal and build dependencies.
    dependencies: Vec<String>,
}

/// The role of the crate in `dir`, if it belongs to a source kind.
fn role(dir: &Path) -> Option<&'static str> {
    let below = dir.strip_prefix(workspace().join("common/sources")).ok()?;
    match below.to_str()?.split_once('/') {
        Some((_, "spec")) => Some("SPEC"),
        Some((_, "driver")) => Some("DRIVER"),
        None if dir.join("spec").exists() => Some("LIBRARY"),
        _ => None,
    }
}

/// The workspace members, by package name.
pub(crate) fn members() -> BTreeMap<String, Member> {
    let mut manifests = Vec::new();
    collect_files(&workspace(), "Cargo.toml", &mut manifests);
    let mut members = BTreeMap::new();
    for manifest in manifests {
        let table: toml::Table = fs::read_to_string(&manifest).unwrap().parse().unwrap();
        let Some(package) = table.get("package") else {
            continue;
        };
        let dependencies = ["dependencies", "build-dependencies"]
            .iter()
            .filter_map(|section| table.get(*section)?.as_table())
            .flat_map(|section| section.keys().cloned())
            .collect();
        let role = role(manifest.parent().unwrap());
        members.insert(
            package["name"].as_str().unwrap().to_owned(),
            Member { role, dependencies },
        );
    }
    members
}

fn rows(table: &str) -> impl Iterator<Item = (&str, &str)> {
    table.lines().map(|line| line.split_once(':').unwrap())
}

fn short(name: &str) -> &str {
    name.trim_start_matches("holdfast-")
}

fn contains(words: &str, name: &str, role: Option<&str>) -> bool {
    words
        .split_whitespace()
        .any(|word| word == short(name) || Some(word) == role)
}

fn violations(members: &BTreeMap<String, Member>) -> Vec<String> {
    let mut problems = Vec::new();
    for (name, member) in members {
        let row = |key: &str| rows(ALLOWED).find(|row| row.0 == key);
        let Some((_, allowed)) = row(short(name)).or_else(|| row(member.role?)) else {
            problems.push(format!("{name}: not in ALLOWED"));
            continue;
        };
        for used in &member.dependencies {
            let is_allowed = match members.get(used) {
                Some(other) => contains(allowed, used, other.role),
                None if CONTROLLER_ONLY.contains(&used.as_str()) => short(name).starts_with("controller"),
                None => !rows(FORBIDDEN).any(|(crates, users)| {
                    contains(crates, used, None) && contains(users, name, member.role)
                }),
            };
            if !is_allowed {
                problems.push(format!("{name} must not depend on {used}"));
            }
        }
    }
    problems
}

#[test]
fn lower_layers_do_not_depend_on_higher_ones() {
    let members = members();
    assert_none(&violations(&members));
    for (key, _) in rows(ALLOWED) {
        let is_used = members
            .iter()
            .any(|(name, member)| contains(key, name, member.role));
        assert!(is_used, "{key} no longer exists: update ALLOWED");
    }
}

#[test]
fn planted_dependencies_are_found() {
    for (name, used) in [
        ("redis-spec", "holdfast-redis"),
        ("redis-spec", "tokio"),
        ("redis", "holdfast-engine"),
        ("engine", "holdfast-redis"),
        ("restore", "holdfast-postgres"),
        ("engine", "holdfast-driver-redis"),
        ("driver-redis", "holdfast-drivers"),
        ("driver-redis", "sled"),
        ("controller", "holdfast-restore"),
        ("controller-catalog", "holdfast-driver-files"),
    ] {
        let (name, mut members) = (format!("holdfast-{name}"), members());
        members.get_mut(&name).unwrap().dependencies.push(used.into());
        let problem = format!("{name} must not depend on {used}");
        assert!(violations(&members).contains(&problem), "{problem}");
    }
}
