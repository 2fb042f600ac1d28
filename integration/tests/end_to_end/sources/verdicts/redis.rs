//! The verdicts for Redis snapshots.

use super::{Effect, Subject};
use crate::sources::redis::{SOURCE, setup};
use holdfast_integration::harness::{Cluster, redis::Server};
use std::path::Path;

#[test]
fn success_means_complete_keys() {
    super::run::<Redis>();
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Mishap {
    RevokedPermissions,
    Flush,
}

struct Redis {
    cluster: Cluster,
    server: Server,
}

impl Subject for Redis {
    /// The digest of all keys.
    type State = String;
    type Mishap = Mishap;

    const SOURCE: &str = SOURCE;
    const MISHAPS: &[(Mishap, Effect)] = &[
        (Mishap::RevokedPermissions, Effect::Failure),
        (Mishap::Flush, Effect::Collapse),
    ];

    fn start() -> Self {
        let (cluster, server) = setup("");
        Self { cluster, server }
    }

    fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    fn write(&mut self, round: usize, mishap: Option<Mishap>) -> String {
        self.server
            .run("ACL SETUSER default +@all; FLUSHALL; FUNCTION FLUSH");
        if mishap != Some(Mishap::Flush) {
            self.server.populate(0, "a");
        }
        self.server.run(&format!("SET round {round}"));
        let digest = self.server.digest();
        if mishap == Some(Mishap::RevokedPermissions) {
            self.server.run("ACL SETUSER default -@all +acl");
        }
        digest
    }

    fn read(&self, dir: &Path) -> String {
        Server::start(dir, "").digest()
    }
}
