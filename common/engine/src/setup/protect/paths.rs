//! Plans `protect` for a source kind that reads the paths on the command line.

use super::{
    host::{Host, LocalHost, real_path},
    plan::Plan,
    record::Record,
    registrar::SourceData,
    selector, source, withdrawal,
};
use crate::config::drop_in::{path_list, path_text};
use holdfast_core::{Result, fault};
use std::{
    os::unix::fs::MetadataExt as _,
    path::{Component, Path, PathBuf},
};

/// Maximum number of characters of a path in a source's default name.
const SUFFIX_LEN_MAX: usize = 57;

/// Plans the set-up of `paths`, which [`as_typed`] has returned. `describe`
/// receives them as text, checks them, adds its notes and returns the source.
pub async fn plan<'a>(
    host: &'a Host,
    kind: &str,
    paths: &[PathBuf],
    describe: impl FnOnce(&mut Plan<'a>, Vec<String>) -> Result<SourceData>,
) -> Result<Plan<'a>> {
    plan_with(host, kind, paths, describe, |_, _| Ok(Vec::new())).await
}

/// As [`plan`], and also allows restores below the directories that `restore_targets` returns.
pub async fn plan_with<'a>(
    host: &'a Host,
    kind: &str,
    paths: &[PathBuf],
    describe: impl FnOnce(&mut Plan<'a>, Vec<String>) -> Result<SourceData>,
    restore_targets: impl FnOnce(&mut Plan<'a>, &Record) -> Result<Vec<PathBuf>>,
) -> Result<Plan<'a>> {
    let mut roots = Vec::new();
    for path in paths {
        path.metadata().map_err(fault::io_at("open", path))?;
        roots.push(path_text(path)?.to_owned());
    }
    let suffix = name_suffix(host, kind, paths);
    let mut record = selector::record(host, kind, &suffix, |record| are_same(&record.paths, paths))?;
    record.paths = paths.to_vec();
    let mut plan = Plan::new(format!(
        "Protect {} as {}:",
        roots.join(", "),
        host.registrar.source(&record.name)
    ));
    let data = describe(&mut plan, roots)?;
    let targets = restore_targets(&mut plan, &record)?;
    configure(host, &mut plan, &record, &targets)?;
    source::register(host, &mut plan, &record, data).await?;
    Ok(plan)
}

/// Derives the end of a valid and unused source name from the first path.
fn name_suffix(host: &Host, kind: &str, paths: &[PathBuf]) -> String {
    let name = paths.first().and_then(|path| path.file_name()?.to_str());
    let is_invalid = |c: char| !c.is_ascii_alphanumeric() && !"_.".contains(c);
    let base = name.unwrap_or("root").to_lowercase().replace(is_invalid, "-");
    let numbered = |number: usize| {
        let end = if number > 1 {
            format!("-{number}")
        } else {
            String::new()
        };
        format!("{}{end}", &base[..base.len().min(SUFFIX_LEN_MAX - end.len())])
    };
    let is_free = |suffix: &String| {
        format!("{kind}-{suffix}")
            .parse()
            .is_ok_and(|name| selector::is_free(host, &name))
    };
    let free = (1..=host.records.len() + 1).map(numbered).find(is_free);
    free.unwrap_or(base)
}

/// Adds the steps that save `record`, and allow backups of its paths and restores below `restore_targets`. Both settings
/// are written to the source's own file, which `--undo` removes.
pub fn configure<'a>(
    host: &'a Host,
    plan: &mut Plan<'a>,
    record: &Record,
    restore_targets: &[PathBuf],
) -> Result<()> {
    let mut settings = path_list(
        "allow",
        &Vec::from_iter(record.paths.iter().map(|path| allowed(path))),
    )?;
    if !restore_targets.is_empty() {
        settings.extend(path_list("restore_targets", restore_targets)?);
    }
    host.save(plan, record, None)?;
    host.configure(plan, record, settings)
}

/// Plans `--undo` for the source of `paths`, or for the only source of the kind if there are none.
pub async fn undo<'a>(host: &'a LocalHost, kind: &str, paths: &[PathBuf]) -> Result<Plan<'a>> {
    let Some(record) = selector::record_to_undo(host, kind, |record| {
        paths.is_empty() || are_same(&record.paths, paths)
    })?
    else {
        return Ok(selector::nothing_to_undo());
    };
    let mut plan = withdrawal::plan(host, record).await?;
    host.remove(&mut plan, &record.name, &["record"]);
    Ok(plan)
}

/// Makes paths absolute, but retains their symbolic links, which each backup then follows.
pub fn as_typed(paths: &[PathBuf]) -> Vec<PathBuf> {
    let absolute = |path: &PathBuf| match std::path::absolute(path) {
        Ok(path) if !path.components().any(|part| part == Component::ParentDir) => {
            path.components().collect()
        }
        _ => real_path(path),
    };
    let mut paths: Vec<PathBuf> = paths.iter().map(absolute).collect();
    // Another root stores a link that it contains, and a restore cannot put a directory in the same place.
    let typed = paths.clone();
    for path in &mut paths {
        if typed.iter().any(|other| other != path && path.starts_with(other)) {
            *path = real_path(path);
        }
    }
    paths.sort();
    let mut targets = std::collections::BTreeSet::new();
    paths.retain(|path| targets.insert(real_path(path)));
    paths
}

/// Whether two lists of paths lead to the same files.
pub fn are_same(a: &[PathBuf], b: &[PathBuf]) -> bool {
    normalized(a) == normalized(b)
}

/// The entry of `allow` for a path. It follows the links of root and of the agent's account. Another owner could redirect
/// a link to any file, so such a link may move only within its own directory, as that of a deployment tool does.
fn allowed(path: &Path) -> PathBuf {
    let trusted_owners = [0, rustix::process::geteuid().as_raw()];
    let is_foreign_link = |part: &&Path| {
        (part.symlink_metadata())
            .is_ok_and(|found| found.is_symlink() && !trusted_owners.contains(&found.uid()))
    };
    let Some(link) = path.ancestors().filter(is_foreign_link).last() else {
        return path.into();
    };
    let target = real_path(path);
    let dir = link.parent().map(real_path);
    dir.filter(|dir| target.starts_with(dir) && dir.metadata().is_ok_and(|found| found.uid() != 0))
        .unwrap_or(target)
}

/// Resolves links, so that each directory has one spelling.
pub fn normalized(paths: &[PathBuf]) -> Vec<PathBuf> {
    let mut paths: Vec<_> = paths.iter().map(|path| real_path(path)).collect();
    paths.sort();
    paths.dedup();
    paths
}
