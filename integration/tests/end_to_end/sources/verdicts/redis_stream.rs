//! The verdicts for Redis with its replication stream.

use super::{Effect, Subject};
use crate::sources::redis::{
    SOURCE,
    continuous::{start_following, wait_stored},
};
use holdfast_integration::harness::{Cluster, redis::Server};
use std::path::Path;

#[test]
fn success_means_every_write() {
    super::run::<Stream>();
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Mishap {
    /// New connections fail, while the stream continues.
    RevokedPermissions,
}

struct Stream {
    cluster: Cluster,
    server: Server,
}

impl Subject for Stream {
    /// The digest of all keys.
    type State = String;
    type Mishap = Mishap;

    const SOURCE: &str = SOURCE;
    const MISHAPS: &[(Mishap, Effect)] = &[(Mishap::RevokedPermissions, Effect::Failure)];
    const HAS_JOURNAL: bool = true;

    fn start() -> Self {
        let mut cluster = Cluster::start();
        let server = Server::start(&cluster.dir().join("redis"), "");
        server.run("SET key value");
        start_following(&mut cluster, &server);
        Self { cluster, server }
    }

    fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    fn write(&mut self, round: usize, mishap: Option<Mishap>) -> String {
        self.server
            .run(&format!("ACL SETUSER default +@all; SET round {round}"));
        if mishap == Some(Mishap::RevokedPermissions) {
            self.server.run("ACL SETUSER default -sync -psync -bgsave -scan");
        }
        self.server.digest()
    }

    fn write_to_journal(&mut self, _: Option<Mishap>) -> String {
        self.server.run("INCR later");
        wait_stored(&self.cluster);
        self.server.digest()
    }

    fn read(&self, dir: &Path) -> String {
        Server::start(dir, "--appendonly yes").digest()
    }
}
