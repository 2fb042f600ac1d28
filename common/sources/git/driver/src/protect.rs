//! Plans `protect git`.

use crate::{
    KIND,
    detect::{self, GitServer},
    source::find_problems,
};
use async_trait::async_trait;
use clap::Args;
use holdfast_core::Result;
use holdfast_engine::setup::protect::{
    Service,
    host::{Host, LocalHost},
    paths,
    plan::Plan,
    registrar::SourceData,
    selector,
};
use std::path::PathBuf;

/// Protect the Git repositories below directories.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  holdfast-agent protect git /srv/git")]
pub(crate) struct GitArgs {
    /// Directories to search. Defaults to the repositories of this host's Git server.
    #[arg(value_name = "DIR")]
    pub paths: Vec<PathBuf>,
}

#[async_trait(?Send)]
impl Service for GitArgs {
    async fn plan<'a>(&self, host: &'a Host) -> Result<Plan<'a>> {
        let paths = if self.paths.is_empty() {
            let word = |server: &GitServer| selector::shell_word(&server.root);
            vec![selector::server(host, &detect::git(), |_| true, word)?.root]
        } else {
            paths::as_typed(&self.paths)
        };
        let describe = |plan: &mut Plan<'a>, roots: Vec<String>| -> Result<SourceData> {
            for (path, problem) in find_problems(&roots, &paths, &host.config.state_dir)? {
                plan.note(format!("{path}: {problem}"));
            }
            plan.note("Only repositories are backed up. Working trees, and a forge's database, configuration and LFS store, need their own sources.");
            Ok(SourceData {
                kind: KIND,
                roots,
                ..SourceData::default()
            })
        };
        paths::plan(host, KIND, &paths, describe).await
    }

    async fn undo<'a>(&self, host: &'a LocalHost) -> Result<Plan<'a>> {
        paths::undo(host, KIND, &self.paths).await
    }
}
