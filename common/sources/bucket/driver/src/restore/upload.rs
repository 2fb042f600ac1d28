//! Copies objects from a snapshot to a bucket, without writing them to disk.

use super::{objects::StoredObject, transfer_limit, wait};
use holdfast_core::ErrorKind;
use holdfast_repo::{ChunkRef, Content};
use holdfast_restore::{BlobOpener, RestoreOptions, Result, Snapshot};
use holdfast_store::{
    Slot, TransferLimit,
    objects::{MultipartUpload, ObjectBucket, ObjectError, PART_LEN, Written},
};
use std::{io, time::Duration};
use tokio::{runtime::Handle, task::JoinSet};

/// Maximum size of the objects that are uploaded concurrently.
pub(super) const UPLOAD_BYTES_MAX: u64 = PART_LEN as u64;
/// How long a failed or cancelled restore tries to delete the parts of an unfinished upload.
const ABORT_TIMEOUT: Duration = Duration::from_secs(10);

/// The result for one object. An error is the reason why the service refused it.
pub(super) type Verdict<T> = std::result::Result<T, String>;

/// Separates the refusal of one object from a failure that ends the restore.
pub(super) fn verdict<T>(outcome: Result<T, ObjectError>) -> Result<Verdict<T>, ObjectError> {
    match outcome {
        Err(error @ ObjectError::Failed { .. }) => Err(error),
        outcome => Ok(outcome.map_err(|error| error.to_string())),
    }
}

/// The state of a key in the target.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Absent,
    /// The object has the size, entity tag and metadata of the one in the snapshot.
    Identical,
    Different,
}

/// An upload that has finished.
pub(super) struct Uploaded {
    pub object: StoredObject,
    /// The state of its key before the upload.
    pub state: State,
    pub verdict: Verdict<Written>,
}

/// The uploads of a restore. They continue while the next batch is read, and are cancelled when this is dropped.
pub(super) struct Uploads<'u> {
    target: &'u Target<'u>,
    limit: TransferLimit,
    /// A slot is held until its result is collected, so that no failure stays unnoticed.
    running: JoinSet<(Result<Uploaded, ObjectError>, Slot)>,
}

impl<'u> Uploads<'u> {
    pub fn new(target: &'u Target<'u>) -> Self {
        Self {
            target,
            limit: transfer_limit(UPLOAD_BYTES_MAX),
            running: JoinSet::new(),
        }
    }

    /// Starts to upload a batch. Returns the uploads that have finished meanwhile, which may be of earlier batches.
    pub fn start(
        &mut self,
        opener: &mut BlobOpener,
        mut batch: Vec<(StoredObject, State)>,
    ) -> Result<Vec<Uploaded>> {
        let target = self.target;
        let large = batch.pop_if(|(object, _)| object.size > PART_LEN as u64);
        let bodies = target.read(opener, &batch)?;
        let mut finished = Vec::new();
        for ((object, state), body) in batch.into_iter().zip(bodies) {
            let slot = loop {
                match self.limit.try_admit(object.size) {
                    Some(slot) => break slot,
                    None => finished.extend(self.next_finished()?),
                }
            };
            let bucket = target.bucket.clone();
            let replaces = target.replaces;
            let upload = async move {
                let metadata = &object.record.metadata;
                let written = bucket.put(&object.key, metadata, body.into(), replaces).await;
                let outcome = verdict(written).map(|verdict| Uploaded {
                    object,
                    state,
                    verdict,
                });
                (outcome, slot)
            };
            self.running.spawn_on(upload, &target.runtime);
        }
        if let Some((object, state)) = large {
            // Its parts need the memory of the other uploads.
            finished.extend(self.finish()?);
            let verdict = verdict(target.upload_in_parts(opener, &object)?)?;
            finished.push(Uploaded {
                object,
                state,
                verdict,
            });
        }
        Ok(finished)
    }

    /// Waits for all running uploads, and returns them.
    pub fn finish(&mut self) -> Result<Vec<Uploaded>> {
        let mut finished = Vec::new();
        while let Some(uploaded) = self.next_finished()? {
            finished.push(uploaded);
        }
        Ok(finished)
    }

    /// Waits for any upload to finish. Returns `None` if none is running.
    fn next_finished(&mut self) -> Result<Option<Uploaded>> {
        let target = self.target;
        let Some(joined) = target.wait(async { Ok(self.running.join_next().await) })? else {
            return Ok(None);
        };
        let (outcome, mut slot) =
            joined.map_err(|error| ObjectError::failed(ErrorKind::Internal, error.to_string()))?;
        let uploaded = outcome?;
        if uploaded.verdict.is_ok() {
            slot.mark_complete();
        }
        target.options.progress.add_bytes(uploaded.object.size);
        Ok(Some(uploaded))
    }
}

/// The bucket that a restore writes to.
pub(super) struct Target<'t> {
    pub bucket: ObjectBucket,
    pub runtime: Handle,
    pub snapshot: &'t Snapshot,
    pub options: &'t RestoreOptions,
    /// Whether uploads replace existing objects.
    pub replaces: bool,
    /// Limits the requests that compare the target with the snapshot.
    pub lookups: TransferLimit,
}

impl Target<'_> {
    pub fn wait<T>(&self, work: impl Future<Output = Result<T, ObjectError>>) -> Result<T, ObjectError> {
        wait(&self.runtime, &self.options.cancel, work)
    }

    /// Reads objects into memory. The chunks that their entries list directly are fetched together.
    fn read(&self, opener: &mut BlobOpener, objects: &[(StoredObject, State)]) -> Result<Vec<Vec<u8>>> {
        let chunks = objects
            .iter()
            .filter_map(|(object, _)| inline_chunks(object))
            .flatten();
        let fetched = opener.fetch(chunks.map(|chunk| chunk.id))?;
        let mut bodies = Vec::new();
        let mut raw = Vec::new();
        for (object, _) in objects {
            let mut body = Vec::with_capacity(object.size as usize);
            if let Some(chunks) = inline_chunks(object) {
                for chunk in chunks {
                    let opened = opener.open_data(chunk, fetched.get(&chunk.id), &mut raw);
                    opened.map_err(|error| error.at(&object.path))?;
                    body.extend_from_slice(&raw);
                }
            } else {
                self.snapshot.write_file(opener, &object.path, &mut body)?;
            }
            bodies.push(body);
        }
        Ok(bodies)
    }

    /// The outer error is from the snapshot, and the inner one from the bucket.
    fn upload_in_parts(
        &self,
        opener: &mut BlobOpener,
        object: &StoredObject,
    ) -> Result<Result<Written, ObjectError>> {
        let begin = self
            .bucket
            .begin_upload(&object.key, &object.record.metadata, object.size);
        let mut writer = match self.wait(begin) {
            Ok(upload) => PartWriter {
                target: self,
                upload,
                part: Vec::new(),
                error: None,
            },
            Err(error) => return Ok(Err(error)),
        };
        let read = self.snapshot.write_file(opener, &object.path, &mut writer);
        let outcome = match writer.error.take() {
            Some(error) => Ok(Err(error)),
            None => read.map(|_| {
                writer.send_part()?;
                self.wait(writer.upload.complete(self.replaces))
            }),
        };
        if !matches!(outcome, Ok(Ok(Written::Stored))) {
            let abort = async { tokio::time::timeout(ABORT_TIMEOUT, writer.upload.abort()).await };
            if !matches!(self.runtime.block_on(abort), Ok(Ok(()))) {
                tracing::warn!("cannot abort a multipart upload; its parts remain in the bucket");
            }
        }
        outcome
    }
}

fn inline_chunks(object: &StoredObject) -> Option<&[ChunkRef]> {
    match &object.content {
        Content::Inline(chunks) => Some(chunks),
        Content::Node(_) => None,
    }
}

/// Uploads each part once it is full.
struct PartWriter<'w> {
    target: &'w Target<'w>,
    upload: MultipartUpload,
    part: Vec<u8>,
    /// The bucket's error, which `Write` cannot return.
    error: Option<ObjectError>,
}

impl PartWriter<'_> {
    fn send_part(&mut self) -> Result<(), ObjectError> {
        let part = std::mem::take(&mut self.part);
        let len = part.len() as u64;
        self.target.wait(self.upload.put_part(part.into()))?;
        self.target.options.progress.add_bytes(len);
        Ok(())
    }
}

impl io::Write for PartWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // A full part is sent only when more bytes follow, so the last part is never empty.
        if self.part.len() == self.upload.part_len()
            && let Err(error) = self.send_part()
        {
            self.error = Some(error);
            return Err(io::ErrorKind::Other.into());
        }
        let free = self.upload.part_len() - self.part.len();
        let len = bytes.len().min(free);
        self.part.reserve_exact(free);
        self.part.extend_from_slice(&bytes[..len]);
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
