//! The source kind `git`: repositories below local roots, or mirrors of remote repositories.

mod alternates;
mod capture;
mod discover;
mod integrity;
mod mirror;

use crate::{
    Driver,
    config::{RemoteConfig, SECTIONS},
    restore::{self as git, GitRestorer},
};
use async_trait::async_trait;
use discover::Inventory;
use holdfast_core::{Code, Name, Result, SourceRef, fault, limits::LISTED_PROBLEMS_MAX};
use holdfast_engine::{
    blocking::blocking,
    config::{AnyTable, no_section},
    driver::{AgentDriver, RestoreRequest},
    engine::Outcome,
    job_context::JobContext,
    sources::{
        Work,
        interface::{Capture, SourceKind},
        parse,
        writer::SnapshotWriter,
    },
};
use holdfast_git_spec::Settings;
use holdfast_proto::v1::CheckFinding;
use holdfast_restore::restorer::Restorer;
use mirror::Mirrors;
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

struct Git(Settings);

/// The backup of a Git source, whose remotes have been looked up in `agent.toml`.
#[derive(Clone)]
struct GitCapture {
    settings: Settings,
    remotes: Vec<(Name, RemoteConfig)>,
    notes: Vec<String>,
}

impl Git {
    fn capture(&self, context: &JobContext, source: &SourceRef) -> Result<GitCapture> {
        context.state.membership.check_owns(source)?;
        self.0.check().map_err(fault::invalid)?;
        let remote = |name: &Name| match SECTIONS.of(&context.config).get(name) {
            Some(remote) => Ok((name.clone(), remote.clone())),
            None => Err(no_section("git", name, "with the repository's url")),
        };
        Ok(GitCapture {
            settings: self.0.clone(),
            remotes: self.0.remotes.iter().map(remote).collect::<Result<_>>()?,
            notes: Vec::new(),
        })
    }
}

#[async_trait]
impl SourceKind for Git {
    async fn prepare(&self, context: &JobContext, source: &SourceRef) -> Result<Box<dyn Capture>> {
        Ok(Box::new(self.capture(context, source)?))
    }

    async fn check(&self, context: &JobContext, source: &SourceRef) -> Result<Vec<CheckFinding>> {
        let capture = self.capture(context, source)?;
        let mut findings = Vec::new();
        let finding = |what: &str, why: String, fix: &str| {
            CheckFinding::about(Code::Problem, holdfast_core::escape(what), why).with_fix(fix)
        };
        if context.config.scratch.is_some() {
            let program = git::Git::new(Path::new("/"), &context.cancel);
            if let Err(error) = blocking(move || Ok(program.run(&["version"]))).await? {
                findings.push(finding("git", error.to_string(), "test restores need Git"));
            }
        }
        if capture.remotes.is_empty() {
            let inventory = capture.discover(context).await?;
            let fix = "correct it, or add the path to `exclude`";
            let problems = inventory.all_problems().chain(inventory.warnings.iter().cloned());
            findings.extend(problems.map(|(path, why)| finding(&path, why, fix)));
        } else {
            let mirrors = Mirrors::new(context, source);
            let fix = "check the URL and credentials in that section of agent.toml";
            let failures = blocking(move || mirrors.probe(&capture.remotes)).await?;
            findings.extend(
                failures
                    .into_iter()
                    .map(|(name, why)| finding(&format!("[git.{name}]"), why, fix)),
            );
        }
        findings.truncate(LISTED_PROBLEMS_MAX);
        Ok(findings)
    }
}

/// Searches `roots` as a backup would, and returns the paths that it could not save, each with the reason. Blocks.
pub fn find_problems(roots: &[String], allow: &[PathBuf], state_dir: &Path) -> Result<Vec<(String, String)>> {
    let settings = Settings {
        roots: roots.to_vec(),
        ..Settings::default()
    };
    settings.check().map_err(fault::invalid)?;
    let inventory = Inventory::of_roots(&settings, allow, state_dir, &false.into())?;
    Ok(inventory.all_problems().take(LISTED_PROBLEMS_MAX).collect())
}

impl GitCapture {
    async fn discover(&self, context: &JobContext) -> Result<Inventory> {
        let (settings, allow) = (self.settings.clone(), context.config.allow.clone());
        let (state_dir, cancel) = (context.state.dir().to_owned(), Arc::clone(&context.cancel));
        blocking(move || Inventory::of_roots(&settings, &allow, &state_dir, &cancel)).await
    }
}

#[async_trait]
impl Capture for GitCapture {
    async fn read(&mut self, writer: &SnapshotWriter<'_>) -> Result<Outcome> {
        let inventory = if self.remotes.is_empty() {
            self.discover(writer.context).await?
        } else {
            let (mirrors, remotes) = (Mirrors::new(writer.context, writer.source), self.remotes.clone());
            blocking(move || mirrors.update(&remotes)).await?
        };
        self.notes = inventory.notes();
        capture::store(writer, inventory).await
    }

    fn notes(&self) -> Vec<String> {
        self.notes.clone()
    }
}

impl AgentDriver for Driver {
    fn tables(&self) -> Vec<&'static dyn AnyTable> {
        vec![&SECTIONS]
    }

    fn open(&self, work: Work) -> Result<Box<dyn SourceKind>> {
        Ok(Box::new(Git(work.settings()?)))
    }

    fn restorer(&self, request: RestoreRequest<'_>) -> Result<Option<Box<dyn Restorer>>> {
        let mut restorer: GitRestorer = parse(request.options)?;
        restorer.temporary_dir.clone_from(&request.context.config.scratch);
        match request.server {
            Some(_) => Err(fault::invalid(
                "a Git snapshot can only be restored to a directory",
            )),
            None => Ok(Some(Box::new(restorer))),
        }
    }
}
