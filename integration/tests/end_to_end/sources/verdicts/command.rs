//! The verdicts for the output of a command.

use super::{Effect, Subject};
use crate::sources::commands::{SOURCE, add_agent};
use holdfast_integration::harness::Cluster;
use std::{fs, path::Path};

#[test]
fn success_means_complete_output() {
    super::run::<Command>();
}

#[derive(Debug, Clone, Copy)]
enum Mishap {
    FailingCommand,
    /// The command exits with 0 before its last line.
    TruncatedOutput,
    /// The test command rejects the output.
    CorruptOutput,
    ShrunkOutput,
}

struct Command(Cluster);

impl Subject for Command {
    type State = String;
    type Mishap = Mishap;

    const SOURCE: &str = SOURCE;
    const MISHAPS: &[(Mishap, Effect)] = &[
        (Mishap::FailingCommand, Effect::Failure),
        (Mishap::TruncatedOutput, Effect::Failure),
        (Mishap::CorruptOutput, Effect::Unusable),
        (Mishap::ShrunkOutput, Effect::Collapse),
    ];
    const IS_TESTED: bool = true;

    fn start() -> Self {
        let mut cluster = Cluster::start();
        add_agent(
            &mut cluster,
            "[command.app]\nbackup = 'cat DIR/output; exit $(cat DIR/status)'\nlast_line = 'end'\n\
             test = '[ $(grep -c corrupt) = 0 ]'",
        );
        cluster.apply(&format!("kind: Source\nname: {SOURCE}\ncommand: {{}}\n"));
        Self(cluster)
    }

    fn cluster(&self) -> &Cluster {
        &self.0
    }

    fn write(&mut self, round: usize, mishap: Option<Mishap>) -> String {
        let row = format!("row of round {round}\n");
        let rows = row.repeat(200);
        let (output, status) = match mishap {
            None => (rows + "end\n", "0"),
            Some(Mishap::FailingCommand) => (rows + "end\n", "1"),
            Some(Mishap::TruncatedOutput) => (rows, "0"),
            Some(Mishap::CorruptOutput) => (rows + "corrupt\nend\n", "0"),
            Some(Mishap::ShrunkOutput) => (row + "end\n", "0"),
        };
        fs::write(self.0.dir().join("output"), &output).unwrap();
        fs::write(self.0.dir().join("status"), status).unwrap();
        output
    }

    fn read(&self, dir: &Path) -> String {
        fs::read_to_string(dir.join("app")).unwrap()
    }
}
