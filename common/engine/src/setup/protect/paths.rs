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
use std::path::PathBuf;

/// Maximum number of characters of a path in a source's default name.
const SUFFIX_LEN_MAX: usize = 57;

/// Plans the set-up of `paths`, which are normalized. `given` is their spelling on the command line. `describe`
/// receives them as text, checks them, adds its notes and returns the source.
pub async fn plan<'a>(
    host: &'a Host,
    kind: &str,
    given: &[PathBuf],
    paths: &[PathBuf],
    describe: impl FnOnce(&mut Plan<'a>, Vec<String>) -> Result<SourceData>,
) -> Result<Plan<'a>> {
    plan_with(host, kind, given, paths, describe, |_, _| Ok(Vec::new())).await
}

/// As [`plan`], and also allows restores below the directories that `restore_targets` returns.
pub async fn plan_with<'a>(
    host: &'a Host,
    kind: &str,
    given: &[PathBuf],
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
    let mut record = selector::record(host, kind, &suffix, |record| record.paths == paths)?;
    record.paths = paths.to_vec();
    let mut plan = Plan::new(format!(
        "Protect {} as {}:",
        roots.join(", "),
        host.registrar.source(&record.name)
    ));
    for link in given.iter().filter(|path| {
        path.ancestors()
            .any(|part| part.components().as_path().is_symlink())
    }) {
        plan.note(format!(
            "{} leads through a symbolic link. If that is changed, its new target is not backed up. To cover both, protect a directory that contains them.",
            link.display()
        ));
    }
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
    let mut settings = path_list("allow", &record.paths)?;
    if !restore_targets.is_empty() {
        settings.extend(path_list("restore_targets", restore_targets)?);
    }
    host.save(plan, record, None)?;
    host.configure(plan, record, settings)
}

/// Plans `--undo` for the source of `paths`, or for the only source of the kind if there are none.
pub async fn undo<'a>(host: &'a LocalHost, kind: &str, paths: &[PathBuf]) -> Result<Plan<'a>> {
    let paths = normalized(paths);
    let Some(record) =
        selector::record_to_undo(host, kind, |record| paths.is_empty() || record.paths == paths)?
    else {
        return Ok(selector::nothing_to_undo());
    };
    let mut plan = withdrawal::plan(host, record).await?;
    host.remove(&mut plan, &record.name, &["record"]);
    Ok(plan)
}

/// Resolves links, so that each directory has one spelling.
pub fn normalized(paths: &[PathBuf]) -> Vec<PathBuf> {
    let mut paths: Vec<_> = paths.iter().map(|path| real_path(path)).collect();
    paths.sort();
    paths.dedup();
    paths
}
