//! Plans `protect files` and `protect git`.

use super::{
    host::{Host, LocalHost, real_path},
    plan::Plan,
    registrar::SourceData,
    selector, source, withdrawal,
};
use holdfast_driver_git::source::find_problems;
use holdfast_proto::v1::FilesSpec;
use std::path::PathBuf;
use crate::{watcher::try_watching, config::drop_in::{path_list, path_text}, detect, error::{AgentError, Result}, selection::Selection};

pub(super) const FILES: &str = "files";
pub(super) const GIT: &str = "git";

pub(super) async fn plan<'a>(
    host: &'a Host,
    kind: &str,
    given: &[PathBuf],
    exclude: &[String],
    on_change: bool,
) -> Result<Plan<'a>> {
    let paths = match (given, kind) {
        ([], GIT) => vec![
            selector::server(
                host,
                GIT,
                &detect::git(),
                |_| true,
                |server| selector::shell_word(&server.root),
            )?
            .root,
        ],
        ([], _) => {
            return Err(AgentError::Invalid(
                "specify the files or directories to back up".into(),
            ));
        }
        _ => normalized(given),
    };
    let mut roots = Vec::new();
    for path in &paths {
        path.metadata().map_err(AgentError::io("open", path))?;
        roots.push(path_text(path)?.to_owned());
    }
    let suffix = paths
        .first()
        .and_then(|path| path.file_name()?.to_str())
        .unwrap_or("root");
    let mut record = selector::record(host, kind, suffix, |record| record.paths == paths)?;
    record.paths.clone_from(&paths);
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
            "{} leads through a symbolic link. If that is changed, its new target is not backed up.",
            link.display()
        ));
    }
    let data = if kind == GIT {
        for (path, problem) in find_problems(&roots, &paths, &host.config.state_dir)? {
            plan.note(format!("{path}: {problem}"));
        }
        plan.note("Only repositories are backed up. Working trees, and a forge's database, configuration and LFS store, need their own sources.");
        SourceData::Git { roots }
    } else {
        let spec = FilesSpec {
            roots,
            exclude: exclude.to_vec(),
            ..FilesSpec::default()
        };
        if let Some(missing) = Selection::open(&spec, &paths, &[])?.missing.pop() {
            return Err(AgentError::io("open", &missing.path)(missing.reason));
        }
        let postgres = detect::postgres()
            .found
            .into_iter()
            .map(|server| (server.data_dir, "postgres"));
        let redis = detect::redis()
            .found
            .into_iter()
            .filter_map(|server| Some((server.dir?, "redis")));
        for (dir, kind) in postgres.chain(redis) {
            if paths.iter().any(|path| dir.starts_with(path)) {
                plan.note(format!("A database is running in {}, so a copy of its files may be unusable. Also run: holdfast-agent protect {kind}", dir.display()));
            }
        }
        plan.note("Other file systems that are mounted below these paths are not included.");
        if on_change {
            try_watching(&spec.roots, &spec.exclude, &host.config.state_dir)?;
        }
        SourceData::Files {
            roots: spec.roots,
            exclude: spec.exclude,
            on_change,
        }
    };
    host.save(&mut plan, &record, None)?;
    host.configure(&mut plan, &record, path_list("allow", &paths)?)?;
    source::register(host, &mut plan, &record, data).await?;
    Ok(plan)
}

pub(super) async fn undo<'a>(host: &'a LocalHost, kind: &str, paths: &[PathBuf]) -> Result<Plan<'a>> {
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
fn normalized(paths: &[PathBuf]) -> Vec<PathBuf> {
    let mut paths: Vec<_> = paths.iter().map(|path| real_path(path)).collect();
    paths.sort();
    paths.dedup();
    paths
}
