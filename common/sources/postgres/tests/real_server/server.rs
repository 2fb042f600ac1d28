//! Sets up the harness's PostgreSQL server for these tests, and opens sessions to it.

use holdfast_integration::{harness::Server, wait::TIMEOUT};
use std::{
    io::{BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Child, ChildStdin, Stdio},
    sync::mpsc::{Receiver, sync_channel},
};

/// Creates a cluster with checksums and without autovacuum, so that only the test changes it.
pub fn init_server(directory: &Path, settings: &str) -> Server {
    let server = Server::init(directory, "data");
    server.configure(&format!(
        "fsync = off\nautovacuum = off\nshared_buffers = 16MB\nmax_connections = 20\n\
         timezone = 'UTC'\nlog_timezone = 'UTC'\n{settings}"
    ));
    server
}

/// Creates a subdirectory that the server owns.
pub fn subdirectory(directory: &Path, name: &str) -> PathBuf {
    let path = directory.join(name);
    Server::make_dir(&path);
    path
}

/// A `psql` connection, which stays open until it is dropped.
pub struct Session {
    client: Child,
    input: Option<ChildStdin>,
    lines: Receiver<String>,
}

impl Session {
    pub fn open(server: &Server) -> Self {
        let mut client = server
            .client("psql")
            .args(["-XAtq", "-v", "ON_ERROR_STOP=1"])
            .current_dir("/")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(client.stdout.take().unwrap());
        let (sender, lines) = sync_channel(1024);
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    break;
                }
            }
        });
        let input = client.stdin.take();
        Self { client, input, lines }
    }

    /// Runs statements and returns their rows, with columns separated by `|`.
    pub fn run(&mut self, statements: &str) -> Vec<String> {
        const END: &str = "-- that was all --";
        let input = self.input.as_mut().unwrap();
        writeln!(input, "{statements}\n;\\echo '{END}'").unwrap();
        input.flush().unwrap();
        let mut rows = Vec::new();
        loop {
            match self.lines.recv_timeout(TIMEOUT) {
                Ok(line) if line == END => return rows,
                Ok(line) => rows.push(line),
                Err(error) => panic!("{error} after {rows:?} of {statements}"),
            }
        }
    }

    /// Returns the single row that a statement produces.
    pub fn value(&mut self, statement: &str) -> String {
        let mut rows = self.run(statement);
        assert_eq!(rows.len(), 1, "{statement}: {rows:?}");
        rows.remove(0)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        drop(self.input.take());
        let _ = self.client.wait();
    }
}
