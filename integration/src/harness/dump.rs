//! An agent for PostgreSQL dumps, and the comparison of dumped databases.

use super::{Cluster, Output, Server};
use std::fs;

impl Cluster {
    /// Starts an agent with these `agent.toml` sections and a scratch directory.
    pub fn add_dump_agent(&mut self, name: &str, sections: &str) {
        self.join_agent(name, &[]);
        let (config, scratch) = (&self.agent(name).config, self.dir().join("scratch"));
        let joined = fs::read_to_string(config).unwrap();
        fs::write(config, format!("scratch = {scratch:?}\n{joined}\n{sections}\n")).unwrap();
        self.start_agent(name, None);
        self.wait_connected(name);
    }
}

impl Server {
    /// The output of `pg_dump` with these arguments, without its random key.
    #[must_use]
    pub fn dump(&self, arguments: &[&str]) -> String {
        let mut command = self.client("pg_dump");
        command.args(arguments);
        let text = Output::of(command).ok().text();
        text.lines()
            .filter(|line| !line.contains("restrict "))
            .flat_map(|line| [line, "\n"])
            .collect()
    }
}
