//! The verdicts for volumes.

use super::{
    Effect, Subject,
    files::{Contents, files_below, fill, imitate_server},
};
use crate::sources::volumes::{
    add_agent,
    mock::{Mock, Quirk},
};
use holdfast_integration::harness::Cluster;
use std::{fs, path::Path};

const VOLUMES: [&str; 2] = ["data", "empty"];

#[test]
fn success_means_complete_volumes() {
    super::run::<Volumes>();
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Mishap {
    LostContainers,
    UncoveredMounts,
    RunningServer,
    EmptiedVolume,
}

struct Volumes {
    cluster: Cluster,
    engine: Mock,
}

impl Subject for Volumes {
    type State = [Contents; 2];
    type Mishap = Mishap;

    const SOURCE: &str = "web1/shop";
    const MISHAPS: &[(Mishap, Effect)] = &[
        (Mishap::LostContainers, Effect::Gap),
        (Mishap::UncoveredMounts, Effect::Gap),
        (Mishap::RunningServer, Effect::Gap),
        (Mishap::EmptiedVolume, Effect::Loss),
    ];

    fn start() -> Self {
        let mut cluster = Cluster::start();
        let engine = Mock::start(cluster.dir());
        fill(&cluster.dir().join("binds/photos"), 0);
        add_agent(
            &mut cluster,
            &engine.socket,
            &[("shop", &format!("names = {VOLUMES:?}"))],
        );
        Self { cluster, engine }
    }

    fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    fn write(&mut self, round: usize, mishap: Option<Mishap>) -> Self::State {
        self.engine.clear_quirk();
        let [data, other] = VOLUMES.map(|name| self.engine.dir(name));
        fill(&data, round);
        fill(&other, round);
        imitate_server(&data.join("pg"), mishap == Some(Mishap::RunningServer));
        match mishap {
            Some(Mishap::LostContainers) => self.engine.set_quirk(Quirk::NoContainers),
            Some(Mishap::UncoveredMounts) => self.engine.set_quirk(Quirk::OtherMounts),
            Some(Mishap::EmptiedVolume) => {
                fs::remove_dir_all(&other).unwrap();
                fs::create_dir(&other).unwrap();
            }
            Some(Mishap::RunningServer) | None => {}
        }
        [files_below(&data), files_below(&other)]
    }

    fn read(&self, dir: &Path) -> Self::State {
        VOLUMES.map(|name| files_below(&dir.join("volumes").join(name)))
    }
}
