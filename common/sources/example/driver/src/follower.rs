//! Copies appended bytes to the journal. The cursor is the file's inode number, so a replaced file begins a new stream.

use crate::config::SECTIONS;
use async_trait::async_trait;
use holdfast_core::{Result, StreamId, StreamPosition, fault};
use holdfast_engine::{
    blocking::blocking,
    follow::{FollowerContext, FollowerState, Gap},
    journal::{APPEND_MAX, WriterOptions},
    sources::Follower,
};
use holdfast_example_spec::{Section, Settings};
use std::{
    fs::{File, Metadata},
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::{sync::watch, time};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a backup waits for the journal to reach its position.
const DURABLE_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct FileFollower(pub Settings);

#[async_trait]
impl Follower for FileFollower {
    async fn run(&self, context: &FollowerContext) -> Result<()> {
        let name = self.0.instance.as_ref().unwrap_or(&context.source.source);
        let Section { path } = SECTIONS.section(&context.config, name.as_str())?.clone();
        context
            .stop
            .run_until_cancelled(follow(context, path))
            .await
            .unwrap_or(Ok(()))
    }
}

async fn follow(context: &FollowerContext, path: PathBuf) -> Result<()> {
    let first_path = path.clone();
    let (_, metadata) = blocking(move || open(&first_path)).await?;
    let (inode, cursor) = (metadata.ino(), metadata.ino().to_le_bytes());
    let (writer, resume) = context.open_writer(WriterOptions::default()).await?;
    let mut end = match resume {
        Some(resume) if resume.cursor == cursor && resume.position.offset <= metadata.len() => {
            resume.position
        }
        previous => {
            let now = writer.now();
            if let Some(previous) = previous {
                let reason = "the file was replaced or truncated".into();
                context.report_gap(Gap {
                    from: previous.time,
                    to: now,
                    reason,
                });
            }
            // The controllers start a backup when they find a stream without a base.
            let start = StreamPosition {
                stream: StreamId(now),
                offset: metadata.len(),
            };
            writer.switch(start, Some(cursor.as_slice())).await?;
            start
        }
    };
    context.publish(Arc::new(Followed {
        inode,
        stream: end.stream,
        durable: writer.durable(),
    }));
    context.report(|report| report.state = FollowerState::Streaming);
    loop {
        let (path, offset, polled_at) = (path.clone(), end.offset, writer.now());
        let bytes = blocking(move || read_appended(&path, inode, offset)).await?;
        if !bytes.is_empty() {
            end = writer.append(&bytes, Some(cursor.as_slice())).await?;
            continue;
        }
        writer.heartbeat_at(polled_at);
        if let Ok(error) = time::timeout(POLL_INTERVAL, writer.failed()).await {
            return Err(error);
        }
    }
}

pub(crate) fn open(path: &Path) -> Result<(File, Metadata)> {
    let file = File::open(path).map_err(fault::io_at("open", path))?;
    let metadata = file.metadata().map_err(fault::io_at("examine", path))?;
    Ok((file, metadata))
}

/// Reads at most one record from `offset`. The result is empty at the end of the file.
fn read_appended(path: &Path, inode: u64, offset: u64) -> Result<Vec<u8>> {
    let (file, metadata) = open(path)?;
    if metadata.ino() != inode || metadata.len() < offset {
        return Err(fault::interrupted("the file was replaced or truncated"));
    }
    let mut bytes = vec![0; (metadata.len() - offset).min(APPEND_MAX as u64) as usize];
    file.read_exact_at(&mut bytes, offset)
        .map_err(fault::io_at("read", path))?;
    Ok(bytes)
}

/// What a running follower publishes for the source's backups.
pub(crate) struct Followed {
    inode: u64,
    stream: StreamId,
    durable: watch::Receiver<Option<StreamPosition>>,
}

impl Followed {
    /// Returns the position of the file's end once the journal has reached it, or `None` if the snapshot is no base.
    pub async fn locate(&self, file: &Metadata) -> Option<StreamPosition> {
        if file.ino() != self.inode {
            return None;
        }
        let position = StreamPosition {
            stream: self.stream,
            offset: file.len(),
        };
        let mut durable = self.durable.clone();
        let reached = time::timeout(DURABLE_TIMEOUT, durable.wait_for(|end| *end >= Some(position))).await;
        matches!(reached, Ok(Ok(_))).then_some(position)
    }
}
