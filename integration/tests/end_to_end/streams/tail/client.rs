//! A stream writer and reader that call the controller directly, so that a test knows exactly what was acknowledged.

use holdfast_core::{StreamId, VaultId};
use holdfast_integration::{
    harness::{Cluster, entries},
    wait,
};
use holdfast_net::{
    client::{ClientTls, ConnectOptions, Connection, connect},
    pem,
    pki::TlsIdentity,
};
use holdfast_proto::v1::{
    self, data_service_client::DataServiceClient, stream_service_client::StreamServiceClient,
};
use holdfast_repo::{
    VaultKeys,
    stream::{Batch, Frame, FrameCodec},
    tail::{TAIL_DIR, TailFile, TailId},
};
use std::{
    collections::BTreeSet,
    fs,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};
use tokio::{runtime::Runtime, sync::mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

pub(crate) const SOURCE: &str = "db1/main";
pub(crate) const DOCUMENT: &str = "kind: Source\nname: db1/main\npostgres: {streaming: async}\n";
/// The length of a record. Each frame has one record, which holds the frame's number.
const RECORD_LEN: u64 = 8;

pub(crate) struct Client {
    runtime: Runtime,
    tls: ClientTls,
    keys: Arc<VaultKeys>,
}

/// An open append call for the stream tail.
pub(crate) struct Writer<'a> {
    client: &'a Client,
    connection: Connection,
    session: Option<v1::SessionRef>,
    requests: mpsc::Sender<v1::AppendStreamRequest>,
    responses: Streaming<v1::AppendStreamResponse>,
    /// The number of frames sent in this call.
    sent: u64,
}

impl Client {
    /// Adds the streamed source and returns a client with its agent's identity. The agent itself never runs.
    pub fn with_source(cluster: &mut Cluster) -> Self {
        let client = Self::of_agent(cluster, "db1");
        cluster.apply(DOCUMENT);
        client
    }

    pub fn of_agent(cluster: &mut Cluster, name: &str) -> Self {
        let dir = cluster.dir().join(format!("{name}-data"));
        fs::create_dir(&dir).unwrap();
        cluster.join_agent(name, &[&dir]);
        let identities = entries(&cluster.agent(name).state_dir.join("identity"));
        let identity = identities.iter().find_map(|path| TlsIdentity::load(path).ok());
        let root = fs::read_to_string(cluster.config_dir().join("root-certificate.pem")).unwrap();
        Self {
            runtime: Runtime::new().unwrap(),
            tls: ClientTls::new(&identity.unwrap(), &pem::certificates(&root).unwrap()[0]).unwrap(),
            // The controller cannot decrypt frames, so any keys work.
            keys: Arc::new(VaultKeys::generate(VaultId([1; 16])).unwrap()),
        }
    }

    /// Opens a new session and starts an append call for the stream tail.
    pub fn open(&self, address: &str, is_synchronous: bool) -> Result<Writer<'_>, Status> {
        let connection = self.connect(address)?;
        let request = v1::OpenJournalRequest {
            source: source(),
            system_id: 1,
            ..Default::default()
        };
        let mut data = DataServiceClient::new(connection.clone());
        let opened = self.run(data.open_journal(request))?.into_inner();
        self.open_tail(connection, opened.session, is_synchronous)
    }

    /// Appends the frames with these numbers, and retries after an error.
    pub fn append(&self, address: &str, numbers: Range<u64>) {
        retried("an acknowledgement", || {
            self.open(address, false)?.append(numbers.clone())
        });
    }

    /// Reads the stream tail of a journal generation, or of the current one. Returns the frame numbers and the reported
    /// problem, which is empty if there is none.
    pub fn try_read(
        &self,
        address: &str,
        generation: Option<u64>,
    ) -> Result<(BTreeSet<u64>, String), Status> {
        let mut streams = StreamServiceClient::new(self.connect(address)?);
        let request = v1::ReadStreamTailRequest {
            source: source(),
            generation,
        };
        let mut responses = self.run(streams.read_stream_tail(request))?.into_inner();
        let (mut numbers, mut problem, mut codec) = (BTreeSet::new(), String::new(), self.codec());
        while let Some(response) = self.run(responses.message())? {
            for bytes in &response.frames {
                let batch = codec.open(&Frame::from_bytes(bytes).unwrap()).unwrap();
                let records = batch.records();
                numbers.extend(records.map(|record| u64::from_le_bytes(record.bytes.try_into().unwrap())));
            }
            problem = response.problem;
        }
        Ok((numbers, problem))
    }

    /// Asserts that the stream tail has exactly these frames and reports no problem.
    pub fn assert_has(&self, address: &str, numbers: Range<u64>) {
        let found = retried("a complete tail", || match self.try_read(address, None)? {
            (found, problem) if problem.is_empty() => Ok(found),
            (_, problem) => Err(Status::unavailable(problem)),
        });
        assert_eq!(found, numbers.collect::<BTreeSet<_>>());
    }

    fn open_tail(
        &self,
        connection: Connection,
        session: Option<v1::SessionRef>,
        is_synchronous: bool,
    ) -> Result<Writer<'_>, Status> {
        let (requests, queue) = mpsc::channel(16);
        let first = v1::AppendStreamRequest {
            session: session.clone(),
            is_synchronous,
            ..Default::default()
        };
        requests.try_send(first).unwrap();
        let mut streams = StreamServiceClient::new(connection.clone());
        let responses = self.run(streams.append_stream(ReceiverStream::new(queue)))?;
        let mut writer = Writer {
            client: self,
            connection,
            session,
            requests,
            responses: responses.into_inner(),
            sent: 0,
        };
        assert_eq!(writer.next_acknowledgement()?, 0);
        Ok(writer)
    }

    fn connect(&self, address: &str) -> Result<Connection, Status> {
        self.run(async {
            let connected = connect(&[address.to_owned()], &self.tls, &ConnectOptions::default()).await;
            connected.map_err(|error| Status::unavailable(error.to_string()))
        })
    }

    fn run<T>(&self, work: impl Future<Output = T>) -> T {
        let limited = async { tokio::time::timeout(wait::TIMEOUT, work).await };
        self.runtime.block_on(limited).expect("an answer")
    }

    fn codec(&self) -> FrameCodec {
        FrameCodec::new(Arc::clone(&self.keys), &SOURCE.parse().unwrap(), 0).unwrap()
    }
}

impl Writer<'_> {
    /// Opens a competing writer in the same session.
    pub fn open_competing_writer(&self) -> Self {
        let opened = self
            .client
            .open_tail(self.connection.clone(), self.session.clone(), false);
        opened.unwrap()
    }

    /// Sends each frame in its own request, without waiting for an acknowledgement.
    pub fn send(&mut self, numbers: Range<u64>) {
        let mut codec = self.client.codec();
        for number in numbers {
            let mut batch = Batch::new(StreamId(1), number * RECORD_LEN);
            batch.push(number + 1, &number.to_le_bytes()).unwrap();
            self.send_bytes(codec.seal(&batch).unwrap().to_bytes());
        }
    }

    pub fn send_bytes(&mut self, frame: Vec<u8>) {
        let request = v1::AppendStreamRequest {
            frames: vec![frame.into()],
            ..Default::default()
        };
        // If the call has ended, the next response reports the reason.
        let _ = self.client.run(self.requests.send(request));
        self.sent += 1;
    }

    /// Waits for the next acknowledgement, and returns the number of this call's frames that are durable.
    pub fn next_acknowledgement(&mut self) -> Result<u64, Status> {
        let response = self.client.run(self.responses.message())?;
        Ok(response
            .ok_or_else(|| Status::unavailable("the call has ended"))?
            .acknowledged)
    }

    pub fn append(&mut self, numbers: Range<u64>) -> Result<(), Status> {
        self.send(numbers);
        while self.next_acknowledgement()? < self.sent {}
        Ok(())
    }
}

/// Retries `attempt` until it succeeds. On a busy machine, an election can interrupt any call.
pub(crate) fn retried<T>(what: &str, mut attempt: impl FnMut() -> Result<T, Status>) -> T {
    wait::until(what, || {
        attempt()
            .inspect_err(|status| println!("{what}: {}", status.message()))
            .ok()
    })
}

/// The tail files in a store.
pub(crate) fn tail_files(store: &Path) -> Vec<PathBuf> {
    let mut files = entries(&store.join(TAIL_DIR));
    files.retain(|path| TailId::from_file_name(path.file_name().unwrap().to_str().unwrap()).is_some());
    files
}

/// The numbers of the frames in a store's tail files.
pub(crate) fn stored_frames(store: &Path) -> BTreeSet<u64> {
    let files = tail_files(store)
        .into_iter()
        .filter_map(|path| TailFile::decode(&fs::read(path).ok()?).ok());
    files
        .flat_map(|file| file.frames)
        .map(|frame| frame.range.start / RECORD_LEN)
        .collect()
}

fn source() -> Option<v1::SourceRef> {
    SOURCE.split_once('/').map(|(agent, source)| v1::SourceRef {
        agent: agent.into(),
        source: source.into(),
    })
}
