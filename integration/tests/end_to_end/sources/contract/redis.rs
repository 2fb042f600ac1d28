//! The source contract for Redis.

use super::Fixture;
use crate::sources::{commands::random_bytes, redis::SOURCE};
use holdfast_integration::{
    harness::{Cluster, Output, redis::Server},
    wait,
};
use std::path::Path;

#[test]
fn redis_meets_the_contract() {
    super::run::<Redis>();
}

struct Redis(Server);

impl Fixture for Redis {
    const SOURCE: &str = SOURCE;

    fn start(cluster: &mut Cluster) -> Self {
        let server = Server::start(&cluster.dir().join("redis"), "--repl-diskless-sync yes");
        server.populate(0, "a");
        cluster.add_redis_agent(&format!("[redis.main]\nurl = '{}'", server.url));
        Self(server)
    }

    fn settings(&self) -> String {
        "redis: {}".into()
    }

    fn change(&mut self) -> String {
        let number: u64 = self.0.query("INCR changes");
        let mut set = redis::cmd("SET");
        set.arg(number).arg(random_bytes(number, 1 << 20));
        set.exec(&mut self.0.connect()).unwrap();
        self.0.digest()
    }

    fn back_up_truncated(&self, cluster: &Cluster) -> Output {
        // Slow down the RDB transfer, so that the replication link can be cut in the middle of it.
        self.0.run("CONFIG SET rdb-key-save-delay 500000");
        let backup = cluster.ctl_in_background(&["backup", "run", SOURCE, "--wait"]);
        self.0.wait_for("rdb_bgsave_in_progress", "1");
        wait::until("the replication link", || {
            (self.0.query::<u64>("CLIENT KILL TYPE replica") > 0).then_some(())
        });
        let output = backup.join().unwrap();
        self.0.run("CONFIG SET rdb-key-save-delay 0");
        self.0.wait_for("rdb_bgsave_in_progress", "0");
        output
    }

    fn digest_of(&self, dir: &Path) -> String {
        Server::start(dir, "").digest()
    }
}
