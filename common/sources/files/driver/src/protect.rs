//! Plans `protect files`.

mod amend;
mod in_place;
mod repeat;

use crate::KIND;
use async_trait::async_trait;
use clap::Args;
use holdfast_core::{Result, fault};
use holdfast_engine::{
    selection::Selection,
    setup::protect::{
        Service,
        host::{Host, LocalHost},
        invalid, paths,
        plan::Plan,
        record::Record,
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
  holdfast-agent protect files /srv/uploads --on-change --allow-in-place
  holdfast-agent protect files --name files --add /srv/avatars")]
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
    /// Let restores overwrite these directories, so that files can be put back. Without paths, applies to an existing
    /// source.
    #[arg(long)]
    pub allow_in_place: bool,
    /// Add the paths and patterns to an existing source. Prints a command for an administrator, and exits with 4 until
    /// that has run.
    #[arg(long, conflicts_with = "on_change")]
    pub add: bool,
}

#[async_trait(?Send)]
impl Service for FilesArgs {
    async fn plan<'a>(&self, host: &'a Host) -> Result<Plan<'a>> {
        let describes_source = !self.paths.is_empty() || !self.exclude.is_empty() || self.on_change;
        if self.add || (self.allow_in_place && !describes_source) {
            return amend::plan(host, self);
        }
        if self.paths.is_empty() {
            return repeat::arguments(host, self).await?.plan(host).await;
        }
        let paths = paths::as_typed(&self.paths);
        let describe = |plan: &mut Plan<'a>, roots: Vec<String>| self.describe(host, plan, &paths, roots);
        let targets =
            |plan: &mut Plan<'a>, record: &Record| in_place::choose(host, plan, record, self.allow_in_place);
        paths::plan_with(host, KIND, &paths, describe, targets).await
    }

    async fn undo<'a>(&self, host: &'a LocalHost) -> Result<Plan<'a>> {
        if self.add || self.allow_in_place {
            let text = "--undo removes the entire set-up of a source, and cannot revert only --add or --allow-in-place";
            return Err(invalid(
                text,
                "omit that option, or edit the source's file in agent.d",
            ));
        }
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
            return Err(fault::io_at("open", &missing.path)(missing.reason));
        }
        for (kind, driver) in host.setups {
            for dir in driver.live_directories() {
                if paths::normalized(paths).iter().any(|path| dir.starts_with(path)) {
                    plan.note(format!("A database is running in {}. Unless it has its own source, this one is at risk; see: holdfast-agent protect {kind}", dir.display()));
                }
            }
        }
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
