//! S3 and Azure Blob Storage servers on loopback, and proxies that inject faults into their requests.

mod clusters;

use super::{
    Process, free_port,
    http_mock::{self, Request, exchange},
};
use crate::{seed::Rng, wait};
use std::{
    fs,
    io::Write as _,
    net::TcpStream,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Command,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
        mpsc::SyncSender,
    },
};

/// A running object storage server and its data directory.
pub struct ObjectServer {
    _process: Process,
    _other_processes: Vec<Process>,
    dir: tempfile::TempDir,
    scheme: &'static str,
    /// Returns the lines of a credentials file for a secret.
    s3_keys: fn(&str) -> String,
    /// Its port on loopback.
    pub port: u16,
    /// Whether it rejects wrong access keys; moto does not.
    pub checks_keys: bool,
    /// Whether Object Lock and versions are tested on it.
    pub has_locks: bool,
}

impl ObjectServer {
    /// The secret key of every server.
    pub const SECRET: &str = "b25seSBmb3IgdGVzdHMgb2YgaG9sZGZhc3Qh";

    /// Starts MinIO if it is installed, otherwise moto.
    pub fn s3() -> Self {
        Self::s3_at("127.0.0.1")
    }

    /// Like [`Self::s3`], listening at `host`, which must include loopback. For tests with a network of their own.
    pub fn s3_at(host: &str) -> Self {
        let (dir, port) = (tempfile::tempdir().unwrap(), free_port());
        let has_minio =
            std::env::split_paths(&std::env::var_os("PATH").unwrap()).any(|dir| dir.join("minio").exists());
        let command = if has_minio {
            minio_command(host, port, &["data".into()])
        } else {
            let mut command = Command::new("moto_server");
            command
                .args(["-H", host, "-p", &port.to_string()])
                .env("AWS_EC2_METADATA_DISABLED", "true");
            command
        };
        Self {
            has_locks: true,
            ..Self::start("s3", command, dir, port, has_minio)
        }
    }

    /// Starts MinIO with a built-in KMS that has one key.
    pub fn minio_with_kms(key_name: &str) -> Self {
        let (dir, port) = (tempfile::tempdir().unwrap(), free_port());
        let mut command = minio_command("127.0.0.1", port, &["data".into()]);
        // The key is 32 zero bytes, in Base64.
        command.env("MINIO_KMS_SECRET_KEY", format!("{key_name}:{}=", "A".repeat(43)));
        Self::start("s3", command, dir, port, true)
    }

    /// Starts MinIO on four nodes, of which one may fail. Returns the first node, and the processes of the others.
    ///
    /// In a container, MinIO's nodes refuse loopback. They therefore meet at `host`, in the test's own network.
    pub fn minio_on_four_nodes(host: &str) -> (Self, Vec<Process>) {
        let (dir, ports) = (tempfile::tempdir().unwrap(), [(); 4].map(|()| free_port()));
        let drives = ports.map(|port| format!("http://{host}:{port}{}/{port}", dir.path().display()));
        let [first, others @ ..] = ports.map(|port| {
            let mut command = minio_command("0.0.0.0", port, &drives);
            // Allows drives on the root file system.
            command.env("MINIO_CI_CD", "on").current_dir(dir.path());
            command
        });
        let others = others.map(|command| Process::start("minio", command, None));
        let server = Self::start("s3", first, dir, ports[0], true);
        for port in ports {
            wait::until("a quorum of MinIO nodes", || {
                let request =
                    b"GET /minio/health/cluster HTTP/1.1\r\nhost: 127.0.0.1\r\nconnection: close\r\n\r\n";
                exchange(port, request)
                    .ok()?
                    .starts_with(b"HTTP/1.1 200")
                    .then_some(())
            });
        }
        (server, others.into())
    }

    /// Starts SeaweedFS with its S3 gateway.
    pub fn seaweedfs() -> Self {
        let (dir, port) = (tempfile::tempdir().unwrap(), free_port());
        let identity = serde_json::json!({"identities": [{
            "name": "tester",
            "credentials": [{"accessKey": "tester", "secretKey": Self::SECRET}],
            "actions": ["Admin", "Read", "Write", "List"],
        }]});
        fs::write(dir.path().join("s3.json"), identity.to_string()).unwrap();
        let options = "server -ip=127.0.0.1 -ip.bind=127.0.0.1 -dir=. -master.telemetry=false -master.peers=none \
            -master.volumeSizeLimitMB=64 -volume.max=50 -filer.localSocket=filer.sock \
            -s3 -s3.localSocket=s3.sock -s3.port.iceberg=0 -s3.config=s3.json";
        let mut command = Command::new("weed");
        command.args(options.split(' ')).arg(format!("-s3.port={port}"));
        for service in ["master", "volume", "filer"] {
            command.arg(format!("-{service}.port={}", free_port()));
        }
        for service in ["master", "volume", "filer", "s3"] {
            command.arg(format!("-{service}.port.grpc={}", free_port()));
        }
        Self::start("s3", command, dir, port, true)
    }

    /// Starts `rclone serve s3` over a directory.
    pub fn rclone() -> Self {
        let (dir, port) = (tempfile::tempdir().unwrap(), free_port());
        fs::create_dir(dir.path().join("data")).unwrap();
        let mut command = Command::new("rclone");
        command
            .args([
                "--config",
                "/dev/null",
                "--cache-dir",
                "cache",
                "serve",
                "s3",
                "data",
            ])
            .arg(format!("--addr=127.0.0.1:{port}"))
            .arg(format!("--auth-key=tester,{}", Self::SECRET));
        Self::start("s3", command, dir, port, true)
    }

    /// Starts Azurite.
    pub fn azure() -> Self {
        let (dir, port) = (tempfile::tempdir().unwrap(), free_port());
        let mut command = Command::new("azurite-blob");
        command
            .args([
                "--silent",
                "--disableTelemetry",
                "--inMemoryPersistence",
                "--blobHost",
                "127.0.0.1",
                "--blobPort",
                &port.to_string(),
            ])
            .env("AZURITE_ACCOUNTS", format!("tester:{}", Self::SECRET));
        Self::start("azure", command, dir, port, true)
    }

    /// Starts `command` in `dir` and waits until it answers on `port`. `checks_keys` is whether it rejects wrong access
    /// keys.
    fn start(
        scheme: &'static str,
        mut command: Command,
        dir: tempfile::TempDir,
        port: u16,
        checks_keys: bool,
    ) -> Self {
        command.current_dir(dir.path());
        let process = Process::start(scheme, command, None);
        wait::until("the object server", || {
            assert!(process.exited().is_none(), "{}", process.tail(20));
            let answer = exchange(
                port,
                b"GET / HTTP/1.1\r\nhost: 127.0.0.1\r\nconnection: close\r\n\r\n",
            )
            .ok()?;
            // Byte 9 is the first digit of the status code. The server is ready once it answers without a 5xx.
            answer.get(9).filter(|class| **class != b'5').map(drop)
        });
        Self {
            _process: process,
            _other_processes: Vec::new(),
            dir,
            scheme,
            s3_keys: |secret| format!("access_key_id = 'tester'\nsecret_access_key = '{secret}'\n"),
            port,
            checks_keys,
            has_locks: false,
        }
    }

    /// The directory in which MinIO keeps its data.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The location of a store on this server.
    pub fn location(&self, prefix: &str) -> String {
        format!("{}://backups/{prefix}", self.scheme)
    }

    /// Writes a credentials file that reaches the server through `port`: its own or a proxy's.
    pub fn credentials(&self, port: u16, secret: &str) -> PathBuf {
        let text = match self.scheme {
            "s3" => format!("endpoint = 'http://127.0.0.1:{port}'\n{}", (self.s3_keys)(secret)),
            _ => {
                format!("endpoint = 'http://127.0.0.1:{port}/tester'\naccount = 'tester'\nkey = '{secret}'\n")
            }
        };
        let path = self.dir.path().join(format!("{port}.toml"));
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        path
    }

    /// Starts a proxy that fails a third of the requests at random, and returns its port. Each fault decrements
    /// `faults`, and none is injected at zero.
    pub fn faulty_proxy(&self, seed: u64, faults: Arc<AtomicUsize>) -> u16 {
        let (port, rng) = (self.port, Mutex::new(Rng::new(seed)));
        http_mock::serve(move |request| {
            let fault = {
                let mut rng = rng.lock().unwrap();
                let inject = rng.below(3) == 0
                    && faults
                        .try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1))
                        .is_ok();
                inject.then(|| FAULTS[rng.index(FAULTS.len())])
            };
            relay(&request, port, fault)
        })
    }

    /// Starts a proxy that sends each request line to `log`, and returns its port. It responds with 403 if `refuses`
    /// returns true for the line.
    pub fn logging_proxy(
        &self,
        log: SyncSender<String>,
        refuses: impl Fn(&str) -> bool + Send + 'static,
    ) -> u16 {
        let (port, refuses) = (self.port, Mutex::new(refuses));
        http_mock::serve(move |request| {
            let line = request.head.lines().next().unwrap_or_default();
            let is_refused = refuses.lock().unwrap()(line);
            let _ = log.send(line.to_owned());
            relay(&request, port, is_refused.then_some(Fault::Status(403)))
        })
    }
}

fn minio_command(host: &str, port: u16, drives: &[String]) -> Command {
    let mut command = Command::new("minio");
    command
        .args(["server", "--quiet", "--certs-dir", "certs", "--address"])
        .arg(format!("{host}:{port}"))
        .args(drives)
        .envs([
            ("MINIO_ROOT_USER", "tester"),
            ("MINIO_ROOT_PASSWORD", ObjectServer::SECRET),
            ("MINIO_UPDATE", "off"),
            ("MINIO_BROWSER", "off"),
            ("MINIO_CALLHOME_ENABLE", "off"),
        ]);
    command
}

#[derive(Clone, Copy)]
enum Fault {
    Status(u16),
    RequestTruncated,
    ResponseTruncated,
    ResponseLost,
}

const FAULTS: [Fault; 5] = [
    Fault::Status(503),
    Fault::Status(429),
    Fault::RequestTruncated,
    Fault::ResponseTruncated,
    Fault::ResponseLost,
];

/// Forwards one request with an optional fault, and returns what the client receives.
fn relay(request: &Request, port: u16, fault: Option<Fault>) -> Vec<u8> {
    match fault {
        None => request.forward(port),
        Some(Fault::Status(status)) => http_mock::response(status, ""),
        Some(Fault::RequestTruncated) => {
            // Cut within the body: a server that checks no signatures would execute a request with truncated headers.
            let bytes = request.bytes();
            let sent = match request.body.len() {
                0 => 0,
                len => bytes.len() - len.div_ceil(2),
            };
            let _ = TcpStream::connect(("127.0.0.1", port))
                .and_then(|mut server| server.write_all(&bytes[..sent]));
            Vec::new()
        }
        Some(Fault::ResponseTruncated) => {
            let mut answer = request.forward(port);
            answer.truncate(answer.len() * 3 / 4);
            answer
        }
        Some(Fault::ResponseLost) => {
            let _ = request.forward(port);
            Vec::new()
        }
    }
}
