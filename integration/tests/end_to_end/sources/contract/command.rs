//! The source contract for commands.

use super::Fixture;
use crate::sources::commands::{SOURCE, add_agent, random_bytes};
use holdfast_integration::harness::{Cluster, Output};
use std::{
    fs,
    path::{Path, PathBuf},
};

#[test]
fn commands_meet_the_contract() {
    super::run::<Command>();
}

struct Command {
    data: Vec<u8>,
    dir: PathBuf,
}

impl Fixture for Command {
    const SOURCE: &str = SOURCE;

    fn start(cluster: &mut Cluster) -> Self {
        add_agent(
            cluster,
            "[command.app]\nbackup = 'if [ -e DIR/fail ]; then head -c 1500000 DIR/data; exit 1; fi; cat DIR/data'",
        );
        Self {
            data: Vec::new(),
            dir: cluster.dir().into(),
        }
    }

    fn settings(&self) -> String {
        "command: {}".into()
    }

    fn change(&mut self) -> String {
        self.data.extend(random_bytes(self.data.len() as u64, 1 << 20));
        fs::write(self.dir.join("data"), &self.data).unwrap();
        blake3::hash(&self.data).to_string()
    }

    fn back_up_truncated(&self, cluster: &Cluster) -> Output {
        fs::write(self.dir.join("fail"), "").unwrap();
        let output = cluster.backup(SOURCE);
        fs::remove_file(self.dir.join("fail")).unwrap();
        output
    }

    fn digest_of(&self, dir: &Path) -> String {
        blake3::hash(&fs::read(dir.join("app")).unwrap()).to_string()
    }
}
