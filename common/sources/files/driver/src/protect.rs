//! Plans `protect files`.

use crate::KIND;
use async_trait::async_trait;
use clap::Args;
use holdfast_engine::{
    error::{AgentError, Result},
    selection::Selection,
    setup::protect::{
        Service,
        host::{Host, LocalHost},
        paths,
        plan::Plan,
        registrar::SourceData,
    },
    watcher::try_watching,
};
use holdfast_proto::v1::FilesSpec;
use std::path::PathBuf;

/// Protect files and directories.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  holdfast-agent protect files /etc /srv/uploads --exclude '*.tmp'
  holdfast-agent protect files /srv/uploads --on-change")]
pub(crate) struct FilesArgs {
    /// Files and directories to back up.
    #[arg(value_name = "PATH")]
    pub paths: Vec<PathBuf>,
    /// Pattern of files to skip, as in .gitignore. May be repeated.
    #[arg(long, value_name = "PATTERN")]
    pub exclude: Vec<String>,
    /// Also back up within about a minute of each change.
    #[arg(long)]
    pub on_change: bool,
}

#[async_trait(?Send)]
impl Service for FilesArgs {
    async fn plan<'a>(&self, host: &'a Host) -> Result<Plan<'a>> {
        if self.paths.is_empty() {
            return Err(AgentError::Invalid(
                "specify the files or directories to back up".into(),
            ));
        }
        let paths = paths::normalized(&self.paths);
        let describe = |plan: &mut Plan<'a>, roots: Vec<String>| self.describe(host, plan, &paths, roots);
        paths::plan(host, KIND, &self.paths, &paths, describe).await
    }

    async fn undo<'a>(&self, host: &'a LocalHost) -> Result<Plan<'a>> {
        paths::undo(host, KIND, &self.paths).await
    }
}

impl FilesArgs {
    fn describe(
        &self,
        host: &Host,
        plan: &mut Plan<'_>,
        paths: &[PathBuf],
        roots: Vec<String>,
    ) -> Result<SourceData> {
        let spec = FilesSpec {
            roots,
            exclude: self.exclude.clone(),
            ..FilesSpec::default()
        };
        if let Some(missing) = Selection::open(&spec, paths, &[])?.missing.pop() {
            return Err(AgentError::io("open", &missing.path)(missing.reason));
        }
        for (kind, driver) in host.setups {
            for dir in driver.live_directories() {
                if paths.iter().any(|path| dir.starts_with(path)) {
                    plan.note(format!("A database is running in {}, so a copy of its files may be unusable. Also run: holdfast-agent protect {kind}", dir.display()));
                }
            }
        }
        plan.note("Other file systems that are mounted below these paths are not included.");
        if self.on_change {
            try_watching(&spec.roots, &spec.exclude, &host.config.state_dir)?;
        }
        Ok(SourceData {
            kind: KIND,
            roots: spec.roots,
            exclude: spec.exclude,
            on_change: Some(self.on_change),
            skips_check: true,
            ..SourceData::default()
        })
    }
}
