//! Plans `protect files` and `protect git`.

use super::{
    host::{Host, real_path},
    plan::Plan,
    selector, source,
};
use crate::{
    config::drop_in::{path_list, path_text},
    detect,
    error::{AgentError, Result},
    registration::SourceData,
    selection::Selection,
    sources::git::find_problems,
};
use holdfast_proto::v1::FilesSpec;
use std::path::PathBuf;

pub(super) const FILES: &str = "files";
pub(super) const GIT: &str = "git";

pub(super) async fn plan<'a>(
    host: &'a Host,
    kind: &str,
    paths: &[PathBuf],
    exclude: &[String],
) -> Result<Plan<'a>> {
    let paths = match (paths, kind) {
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
        _ => normalized(paths),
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
    let data = if kind == GIT {
        for (path, problem) in find_problems(&roots, &paths, &host.config.state_dir)? {
            plan.note(format!("{path}: {problem}"));
        }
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
        plan.note("Other file systems that are mounted below these paths are not included.");
        SourceData::Files {
            roots: spec.roots,
            exclude: spec.exclude,
        }
    };
    host.save(&mut plan, &record, None)?;
    host.configure(&mut plan, &record, path_list("allow", &paths)?)?;
    source::register(host, &mut plan, &record, data).await?;
    Ok(plan)
}

pub(super) async fn undo<'a>(host: &'a Host, kind: &str, paths: &[PathBuf]) -> Result<Plan<'a>> {
    let paths = normalized(paths);
    let Some(record) =
        selector::record_to_undo(host, kind, |record| paths.is_empty() || record.paths == paths)?
    else {
        return Ok(selector::nothing_to_undo());
    };
    let mut plan = source::withdraw(host, record).await?;
    host.remove(&mut plan, &record.name, &["record"]);
    Ok(plan)
}

/// Resolves links, so that whoever can change a link cannot widen `allow` later.
fn normalized(paths: &[PathBuf]) -> Vec<PathBuf> {
    let mut paths: Vec<_> = paths.iter().map(|path| real_path(path)).collect();
    paths.sort();
    paths.dedup();
    paths
}
