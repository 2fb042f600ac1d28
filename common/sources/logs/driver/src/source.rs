//! The source kind `logs`, which follows log files and the systemd journal. Such a source has only a stream, and no
//! snapshots.

mod check;
mod decoder;
mod disk;
mod follower;
mod journal_files;
mod journald;
mod scan;

use crate::Driver;
use async_trait::async_trait;
use holdfast_core::{Result, SourceRef, fault};
use holdfast_engine::{
    blocking::blocking,
    driver::AgentDriver,
    job_context::JobContext,
    sources::{
        Follower, Work,
        interface::{Capture, SourceKind},
    },
};
use holdfast_logs::Settings;
use holdfast_proto::v1::CheckFinding;

impl AgentDriver for Driver {
    fn open(&self, work: Work) -> Result<Box<dyn SourceKind>> {
        let settings: Settings = work.settings()?;
        settings.check().map_err(fault::invalid)?;
        Ok(Box::new(Logs(settings)))
    }
}

struct Logs(Settings);

#[async_trait]
impl SourceKind for Logs {
    async fn prepare(&self, _: &JobContext, source: &SourceRef) -> Result<Box<dyn Capture>> {
        Err(fault::invalid(format!(
            "{source} is stored continuously and has no snapshots; read it with `holdfastctl logs {source}`"
        )))
    }

    async fn check(&self, context: &JobContext, _: &SourceRef) -> Result<Vec<CheckFinding>> {
        let scanner = scan::Scanner::new(&self.0, &context.config, context.state.dir());
        let mut findings = blocking(move || Ok(check::files(&scanner))).await?;
        if let Some(settings) = self.0.journald.clone() {
            let config = context.config.journald.clone();
            findings.extend(check::journal(&settings, &config).await);
            findings.extend(blocking(move || Ok(check::namespaces(&settings, &config))).await?);
        }
        Ok(findings)
    }

    fn follower(&self) -> Option<Box<dyn Follower>> {
        Some(Box::new(follower::LogFollower(self.0.clone())))
    }
}
