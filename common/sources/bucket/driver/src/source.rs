//! The source kind `bucket`, which backs up the objects of an S3 bucket or an Azure container as one file each.

mod check;
mod copy;
mod inventory;
mod layout;
mod session;
mod stores;

use crate::{Driver, config::SECTIONS, restore::BucketRestorer};
use async_trait::async_trait;
use holdfast_bucket_spec::{BucketConfig, Settings};
use holdfast_core::{Result, SourceRef, fault};
use holdfast_engine::{
    blocking::blocking,
    config::{AnyTable, Config, named, no_section, restore_not_allowed},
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
use holdfast_proto::v1::CheckFinding;
use holdfast_restore::restorer::Restorer;
use holdfast_store::objects::ObjectBucket;
use session::Session;
use std::sync::Arc;

struct Bucket(Settings);

impl Bucket {
    async fn session(&self, context: &JobContext, source: &SourceRef) -> Result<Session> {
        context.state.membership.check_owns(source)?;
        self.0.check().map_err(fault::invalid)?;
        let name = self.0.instance.as_ref().unwrap_or(&source.source);
        let section = section(&context.config, name.as_str())?;
        Ok(Session {
            bucket: ObjectBucket::new(&section.location, &section.credentials).await?,
            settings: self.0.clone(),
            runtime: tokio::runtime::Handle::current(),
            cancel: Arc::clone(&context.cancel),
            state_dir: context.state.dir().to_owned(),
        })
    }
}

#[async_trait]
impl SourceKind for Bucket {
    async fn prepare(&self, context: &JobContext, source: &SourceRef) -> Result<Box<dyn Capture>> {
        Ok(Box::new(BucketCapture {
            session: self.session(context, source).await?,
            notes: Vec::new(),
        }))
    }

    async fn check(&self, context: &JobContext, source: &SourceRef) -> Result<Vec<CheckFinding>> {
        let session = self.session(context, source).await?;
        blocking(move || check::run(&session)).await
    }
}

struct BucketCapture {
    session: Session,
    notes: Vec<String>,
}

#[async_trait]
impl Capture for BucketCapture {
    async fn read(&mut self, writer: &SnapshotWriter<'_>) -> Result<Outcome> {
        let (session, stats) = (self.session.clone(), Arc::clone(&writer.context.stats));
        let (mut outcome, summary) = writer
            .streams(move |streams| copy::run(&session, streams, &stats))
            .await?;
        self.notes = summary.notes();
        outcome.left_out += summary.unreadable;
        outcome.problems.extend(summary.problems);
        Ok(outcome)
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
        Ok(Box::new(Bucket(work.settings()?)))
    }

    /// Builds the restorer for the bucket in the requested section of `agent.toml`. Without a section, the snapshot is
    /// restored as files. The location and the credentials never come from the job.
    fn restorer(&self, request: RestoreRequest<'_>) -> Result<Option<Box<dyn Restorer>>> {
        let (context, source) = (request.context, request.source());
        let Some(name) = request.server else {
            return Ok(None);
        };
        let section = section(&context.config, name)?;
        if !section.allow_restore {
            return Err(restore_not_allowed("bucket", name));
        }
        // A bucket may be readable by others, so a controller must not be able to choose arbitrary snapshots.
        if !context.accepts(section.restore_from.as_deref(), source) {
            return Err(fault::denied(format!(
                "[bucket.{name}] does not accept snapshots of {source}; add it to `restore_from` in agent.toml and reload the agent"
            )));
        }
        Ok(Some(Box::new(BucketRestorer {
            options: parse(request.options)?,
            into: section.clone(),
        })))
    }
}

fn section<'c>(config: &'c Config, name: &str) -> Result<&'c BucketConfig> {
    named(SECTIONS.of(config), name)
        .ok_or_else(|| no_section("bucket", name, "with `location` and `credentials`,"))
}
