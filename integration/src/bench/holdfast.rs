//! Holdfast as a benchmarked tool, set up as in production: an agent and a controller with mutual TLS, driven by
//! `holdfastctl`.

use super::{
    measure::{self, Cost, Resident},
    peers::{Step, Tool},
};
use crate::harness::{Cluster, Members, Options, restored_root};
use anyhow::{Context as _, bail};
use std::path::{Path, PathBuf};

const SOURCE: &str = "bench/data";

/// The deployments that can be measured: the default one, three controllers on this machine, and the programs in
/// `HOLDFAST_BENCH_BASELINE`.
pub const VARIANTS: [&str; 3] = ["holdfast", CLUSTER, BASELINE];
pub(super) const CLUSTER: &str = "holdfast-cluster";
pub(super) const BASELINE: &str = "holdfast-baseline";

/// The directory of a variant's programs, unless it runs those under test.
pub(super) fn programs_of(variant: &str) -> anyhow::Result<Option<PathBuf>> {
    let dir = (variant == BASELINE)
        .then(|| std::env::var("HOLDFAST_BENCH_BASELINE").context("HOLDFAST_BENCH_BASELINE"));
    Ok(dir.transpose()?.map(PathBuf::from))
}

/// Holdfast under measurement. Each repository gets a new cluster.
#[derive(Debug)]
pub struct Holdfast {
    source: PathBuf,
    dir: PathBuf,
    variant: &'static str,
    members: Option<Members>,
    cluster: Option<Cluster>,
}

impl Holdfast {
    /// Creates the tool for one source, with all its files below `dir`.
    pub fn new(source: &Path, dir: &Path) -> Self {
        Self {
            source: source.to_path_buf(),
            dir: dir.to_path_buf(),
            variant: VARIANTS[0],
            members: None,
            cluster: None,
        }
    }

    /// Selects one of [`VARIANTS`].
    #[must_use]
    pub fn variant(self, variant: &'static str) -> Self {
        Self { variant, ..self }
    }

    fn cluster(&self) -> anyhow::Result<&Cluster> {
        self.cluster.as_ref().context("the cluster was not prepared")
    }

    /// The long-running processes whose resource use is measured: the controllers and, optionally, the agent.
    fn residents(&self, with_agent: bool) -> anyhow::Result<Vec<Resident>> {
        let cluster = self.cluster()?;
        let mut residents = match &self.members {
            Some(members) => members
                .all
                .keys()
                .map(|name| Resident {
                    name: name.clone(),
                    pid: members.process(name).pid(),
                })
                .collect(),
            None => vec![Resident {
                name: "controller".into(),
                pid: cluster.controller().pid(),
            }],
        };
        if with_agent {
            residents.push(Resident {
                name: "agent".into(),
                pid: cluster.agent_process("bench").pid(),
            });
        }
        Ok(residents)
    }
}

/// Parses the agent's engine settings from text such as `level=1,workers=3`.
fn parse_pipeline_settings(text: &str) -> anyhow::Result<Vec<(String, i64)>> {
    let setting = |setting: &str| {
        let (name, value) = setting.split_once('=')?;
        Some((name.to_string(), value.parse().ok()?))
    };
    let settings = text.split(',').filter(|part| !part.is_empty());
    settings
        .map(|part| {
            setting(part).with_context(|| format!("HOLDFAST_BENCH_PIPELINE: {part:?} is not a valid setting"))
        })
        .collect()
}

impl Tool for Holdfast {
    fn name(&self) -> &'static str {
        self.variant
    }

    fn prepare(&mut self) -> anyhow::Result<()> {
        let mut cluster = Cluster::start_with(Options {
            programs: programs_of(self.variant)?,
            base: Some(self.dir.clone()),
            log: Some("warn".into()),
            pipeline: parse_pipeline_settings(&std::env::var("HOLDFAST_BENCH_PIPELINE").unwrap_or_default())?,
            ..Options::default()
        });
        let Some(parent) = self.source.parent() else {
            bail!("the source has no directory")
        };
        self.members = (self.variant == CLUSTER).then(|| Members::three(&mut cluster));
        cluster.add_agent("bench", &[parent]);
        cluster.apply_source(SOURCE, &self.source);
        self.cluster = Some(cluster);
        Ok(())
    }

    fn backup(&mut self, _: Step) -> anyhow::Result<Option<Cost>> {
        let cluster = self.cluster()?;
        let mut command = cluster.command(&cluster.binaries().ctl());
        command.args(["backup", "run", SOURCE, "--wait"]);
        measure::run("ctl", command, &self.residents(true)?).map(Some)
    }

    fn restore(&mut self, to: &Path) -> anyhow::Result<(Cost, PathBuf)> {
        let cluster = self.cluster()?;
        let target = to.join(self.variant);
        let mut command = cluster.command(&cluster.binaries().ctl());
        command.args(["restore", SOURCE, "--to"]).arg(&target);
        let cost = measure::run("ctl", command, &self.residents(false)?)?;
        Ok((cost, restored_root(&target, &self.source)))
    }

    fn repository(&self) -> PathBuf {
        self.cluster
            .as_ref()
            .map_or_else(PathBuf::new, Cluster::store_dir)
    }

    fn stored(&self) -> u64 {
        self.cluster
            .as_ref()
            .map_or(0, |cluster| measure::stored_bytes(&cluster.store_dir()))
    }

    fn finish(&mut self) -> anyhow::Result<()> {
        self.members = None;
        self.cluster = None;
        Ok(())
    }
}
