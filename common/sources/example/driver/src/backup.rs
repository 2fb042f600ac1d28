//! Stores the file in a snapshot, with its length as the position in the stream.

use crate::{
    DATA_PATH, POSITION_PATH,
    config::SECTIONS,
    follower::{FileFollower, Followed, open},
};
use async_trait::async_trait;
use holdfast_core::{Result, SourceRef, fault};
use holdfast_engine::{
    blocking::blocking,
    engine::Outcome,
    job_context::JobContext,
    sources::{Capture, Follower, SnapshotWriter, SourceKind},
};
use holdfast_example_spec::{Section, Settings};
use holdfast_proto::v1;
use holdfast_restore::client::to_json;
use std::{io::Read as _, path::PathBuf};

pub(crate) struct Source(pub Settings);

#[async_trait]
impl SourceKind for Source {
    async fn prepare(&self, context: &JobContext, source: &SourceRef) -> Result<Box<dyn Capture>> {
        let name = self.0.instance.as_ref().unwrap_or(&source.source);
        let Section { path } = SECTIONS.section(&context.config, name.as_str())?.clone();
        Ok(Box::new(FileCapture {
            path,
            is_continuous: self.0.continuous,
            position: None,
        }))
    }

    fn follower(&self) -> Option<Box<dyn Follower>> {
        Some(Box::new(FileFollower(self.0.clone())))
    }
}

struct FileCapture {
    path: PathBuf,
    is_continuous: bool,
    position: Option<v1::StreamPosition>,
}

#[async_trait]
impl Capture for FileCapture {
    async fn read(&mut self, writer: &SnapshotWriter<'_>) -> Result<Outcome> {
        // The stream is looked up first, so that it cannot begin after the length that is read below.
        let followed = writer.context.state.followers.get::<Followed>(writer.source);
        let path = self.path.clone();
        let (file, metadata) = blocking(move || open(&path)).await?;
        let position = match followed {
            Some(followed) => followed.locate(&metadata).await,
            None => None,
        };
        self.position = position.map(|at| v1::StreamPosition {
            stream: at.stream.0,
            offset: at.offset,
        });
        let position_json = self.is_continuous.then(|| to_json(&position)).transpose()?;
        let stored = writer.streams(move |streams| {
            let mut content = file.take(metadata.len());
            streams.stream(DATA_PATH, &mut content)?;
            // The engine takes end of file as success.
            if content.limit() > 0 {
                return Err(fault::invalid("the file was truncated during the backup"));
            }
            position_json.map_or(Ok(()), |json| streams.stream(POSITION_PATH, json.as_bytes()))
        });
        Ok(stored.await?.0)
    }

    fn position(&self) -> Option<v1::StreamPosition> {
        self.position
    }
}
