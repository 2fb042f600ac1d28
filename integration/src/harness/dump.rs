//! An agent for PostgreSQL dumps, and the comparison of dumped databases.

use super::{Cluster, Output, Server};
use std::{fs, path::Path};

impl Cluster {
    /// Starts an agent with these `agent.toml` sections and a scratch directory.
    pub fn add_dump_agent(&mut self, name: &str, sections: &str) {
        self.add_agent_with(name, None, sections);
    }
}

impl Server {
    /// The output of `pg_dump` with these arguments. The `\restrict` and `\unrestrict` lines are removed, because they
    /// contain a random key.
    pub fn dump(&self, arguments: &[&str]) -> String {
        let mut command = self.client("pg_dump");
        command.args(arguments);
        let text = Output::of(command).ok().text();
        text.lines()
            .filter(|line| !line.contains("restrict "))
            .flat_map(|line| [line, "\n"])
            .collect()
    }

    /// Loads an archive of `pg_dump` into a temporary database, and runs a query there.
    pub fn query_archive(&self, archive: &Path, query: &str) -> String {
        self.execute("CREATE DATABASE restored");
        // The server's user may be unable to read the archive, so copy it to a directory that it can read.
        let copy = self.socket_dir().join("archive");
        fs::write(&copy, fs::read(archive).expect("an archive")).expect("a copy of the archive");
        let mut command = self.client("pg_restore");
        command.args(["--exit-on-error", "--dbname=restored"]).arg(copy);
        let _ = Output::of(command).ok();
        let result = self.query_in("restored", query);
        self.execute("DROP DATABASE restored");
        result
    }
}
