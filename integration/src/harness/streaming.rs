//! A PostgreSQL server whose WAL an agent streams.

use super::{
    Archiving, Cluster, Server,
    archiving::{SOURCE, attach},
};
use crate::wait;
use std::{fs::File, io::Write as _};

/// The name of the replication slot of [`SOURCE`], which is also its `application_name`.
pub const SLOT: &str = "holdfast_db1_main";

impl Archiving {
    /// Starts a server with 1 MiB segments and no `archive_command`, and waits until it is streamed. `mode` is `async` or `sync`;
    /// `settings` are appended to `postgresql.conf`.
    pub fn start_streaming(mut cluster: Cluster, mode: &str, settings: &str) -> Self {
        let base = Server::base();
        let mut server = Server::init_small(base.path(), "main");
        let _ = attach(&mut cluster, &server, base.path());
        server.configure(settings);
        server.start();
        let this = Self {
            cluster,
            server,
            base,
        };
        this.set_streaming(mode, "");
        this.wait_streamed();
        this
    }

    /// Applies the source with this streaming mode and these members.
    pub fn set_streaming(&self, mode: &str, members: &str) {
        let document = format!(
            "kind: Source\nname: {SOURCE}\npostgres: {{fast_checkpoint: true, streaming: {mode}, members: [{members}]}}\n"
        );
        self.cluster.apply_with(&document, &["--yes"]);
    }

    /// Waits until the agent has confirmed all flushed WAL.
    pub fn wait_streamed(&self) {
        self.server.wait_streamed();
    }
}

impl Server {
    /// Appends lines to `postgresql.conf`.
    pub fn configure(&self, settings: &str) {
        let path = self.data().join("postgresql.conf");
        let mut file = File::options().append(true).open(path).expect("postgresql.conf");
        writeln!(file, "{settings}").expect("to write postgresql.conf");
    }

    /// Changes a setting of the running server.
    pub fn set(&self, name: &str, value: &str) {
        self.execute(&format!("ALTER SYSTEM SET {name} = '{value}'"));
        self.execute("SELECT pg_reload_conf()");
        wait::until("the server to reload its settings", || {
            (self.query(&format!("SHOW {name}")) == value).then_some(())
        });
    }

    /// Waits until an agent has confirmed all flushed WAL.
    pub fn wait_streamed(&self) {
        let end = self.query("SELECT pg_current_wal_flush_lsn()");
        let confirmed = format!(
            "SELECT count(*) FROM pg_stat_replication WHERE application_name ~ '^holdfast_' AND replay_lsn >= '{end}'"
        );
        wait::until("the agent to confirm the WAL", || {
            (self.number(&confirmed) > 0).then_some(())
        });
    }
}
