//! Reads a journal's stream tail (the recent frames that are not in a page yet) from the controllers or a store
//! directory.

use crate::{RestoreError, Result};
use holdfast_core::{
    Generation, SourceRef,
    limits::{MESSAGE_MAX, STREAM_TAIL_MAX},
};
use holdfast_net::{client::Connection, retry::across_failover};
use holdfast_proto::v1::{self, stream_service_client::StreamServiceClient};
use holdfast_repo::{
    stream::Frame,
    tail::{TAIL_DIR, TailEnd, TailFile, TailId},
};
use std::{
    fs::File,
    io::{self, Read as _},
    path::Path,
};
use tonic::{Response, Status};

/// Maximum number of attempts to read a tail file. A file can look corrupt while a controller is appending to it.
const FILE_READS_MAX: usize = 3;

/// Whether a reader has the tail.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum TailState {
    /// The tail was read. It may be empty.
    Read,
    /// The store has no tails, as is normal for a secondary store.
    #[default]
    Absent,
    /// Frames were lost for this reason. The remaining ones can be read.
    Damaged(String),
}

/// The frames that were not in a page yet. Read the tail before listing the pages, so that frames that move into a page
/// in between are not missed.
#[derive(Debug, Clone, Default)]
pub struct StreamTail {
    /// The generation of the journal.
    pub generation: u64,
    /// The frames, still sealed.
    pub frames: Vec<Frame>,
    /// Whether the frames could be read, and whether any were lost.
    pub state: TailState,
    /// The file ended with an incomplete write.
    pub is_torn: bool,
}

/// Reads a tail from the controllers. If `generation` is `None`, the source's current journal generation is used.
pub async fn read_tail(
    connection: Connection,
    source: &SourceRef,
    generation: Option<Generation>,
) -> Result<StreamTail> {
    let request = v1::ReadStreamTailRequest {
        source: Some(v1::SourceRef {
            agent: source.agent.to_string(),
            source: source.source.to_string(),
        }),
        generation: generation.map(|generation| generation.0),
    };
    let client = StreamServiceClient::new(connection).max_decoding_message_size(MESSAGE_MAX);
    across_failover(|| receive(client.clone(), request.clone()))
        .await
        .map_err(RestoreError::Fetch)
}

async fn receive(
    mut client: StreamServiceClient<Connection>,
    request: v1::ReadStreamTailRequest,
) -> std::result::Result<Response<StreamTail>, Status> {
    let wanted = request.generation;
    let mut responses = client.read_stream_tail(request).await?.into_inner();
    let (mut tail, mut len) = (StreamTail::default(), 0);
    while let Some(response) = responses.message().await? {
        // Frames are bound to their generation, so a wrong claim by the controller makes them fail to open.
        tail.generation = wanted.unwrap_or(response.generation);
        if !response.problem.is_empty() {
            tail.state = TailState::Damaged(response.problem);
        } else if tail.state == TailState::Absent {
            tail.state = TailState::Read;
        }
        for bytes in response.frames {
            len += bytes.len();
            if len > STREAM_TAIL_MAX {
                return Err(Status::internal(
                    "the controller sent a journal tail that is too long",
                ));
            }
            match Frame::from_bytes(&bytes) {
                Ok(frame) => tail.frames.push(frame),
                Err(error) => tail.state = TailState::Damaged(error.to_string()),
            }
        }
    }
    if tail.state == TailState::Absent {
        return Err(Status::unavailable(
            "the controller did not send the journal tail",
        ));
    }
    Ok(Response::new(tail))
}

impl StreamTail {
    /// Reads a tail from a store directory. Blocks the thread. A failure is recorded in the state.
    pub(crate) fn from_store(store: &Path, id: &TailId) -> Self {
        let dir = store.join(TAIL_DIR);
        let path = dir.join(id.file_name());
        let mut tail = Self::default();
        for _ in 0..FILE_READS_MAX {
            let file = match read_file(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    return Self::empty(
                        id,
                        if dir.is_dir() {
                            TailState::Read
                        } else {
                            TailState::Absent
                        },
                    );
                }
                Err(error) => Err(error.to_string()),
                Ok(bytes) => TailFile::decode(&bytes).map_err(|error| error.to_string()),
            };
            tail = Self::from_file(id, &path.to_string_lossy(), file);
            if !matches!(tail.state, TailState::Damaged(_)) {
                break;
            }
        }
        tail
    }

    /// Converts the decoded file at `path`, or the reason why it could not be read.
    pub(crate) fn from_file(id: &TailId, path: &str, file: std::result::Result<TailFile, String>) -> Self {
        let damaged = |reason: &str| TailState::Damaged(format!("{path}: {reason}"));
        let file = match file {
            Err(reason) => return Self::empty(id, damaged(&reason)),
            Ok(file) if file.id != *id => return Self::empty(id, damaged("it belongs to another journal")),
            Ok(file) => file,
        };
        Self {
            generation: id.generation,
            state: match file.end {
                _ if file.has_lost_frames() => damaged("the controller recorded that frames were lost"),
                TailEnd::Clean | TailEnd::Torn => TailState::Read,
                TailEnd::Corrupt => damaged(&format!("it is corrupt at byte {}", file.len)),
            },
            is_torn: file.end == TailEnd::Torn,
            frames: file.frames,
        }
    }

    /// A tail without frames.
    pub(crate) fn empty(id: &TailId, state: TailState) -> Self {
        Self {
            generation: id.generation,
            state,
            ..Self::default()
        }
    }
}

/// Reads at most one byte more than the limit, which the decoder then rejects.
fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    if !path.symlink_metadata()?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let mut bytes = Vec::new();
    File::open(path)?
        .take(STREAM_TAIL_MAX as u64 + 1)
        .read_to_end(&mut bytes)?;
    Ok(bytes)
}
