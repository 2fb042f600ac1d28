//! Times each feature beside the tool that a user would otherwise take, at two sizes, near and far. Every result is
//! compared with its source.

mod case;
mod files;
mod outcome;
mod postgres;
mod remote;
mod selection;
mod sources;
mod world;

use super::{run::BenchPlan, work_dirs::WorkDirs};
use anyhow::{Context as _, anyhow, ensure};
use case::{Case, Fixture, Size};
use outcome::Outcome;
use rustix::process::{Resource, getrlimit, setrlimit};
use selection::Selection;
use std::{
    env, fs,
    panic::{self, AssertUnwindSafe},
    path::Path,
    time::Instant,
};
use world::{Setting, World};

/// The disk space that the largest fixture needs at scale 1, with its stores and restores.
const FIXTURE_BYTES: f64 = 5e9;

/// Runs the cases, sizes and links that `list` names, and prints a table with the worst ratios first.
pub fn run(plan: &BenchPlan, list: &str) -> anyhow::Result<()> {
    let selection = Selection::parse(list, &case_names())?;
    let dirs = WorkDirs::acquire(plan, (FIXTURE_BYTES * plan.scale) as u64, 0)?;
    // A proxy needs four descriptors for each connection.
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit)?;

    let mut run = Run {
        plan,
        deadline: Instant::now() + plan.time,
        outcomes: Vec::new(),
    };
    for fixture in fixtures() {
        for &size in &selection.sizes {
            for &link in &selection.links {
                let [small, large] = fixture.sizes;
                let amount = match size {
                    Size::Small => small,
                    Size::Large => small.max((large as f64 * plan.scale) as u64),
                };
                let setting = Setting {
                    fixture,
                    amount,
                    link,
                    seed: plan.seed,
                    has_peer: missing(fixture.peer_needs).is_empty(),
                };
                run.measure_cases(setting, &selection.cases, &dirs.dir)?;
            }
        }
    }
    println!(
        "\n{}\nJSON: {}",
        outcome::table(&run.outcomes),
        plan.json.display()
    );
    let has_failure = run.outcomes.iter().any(|outcome| outcome.failure.is_some());
    ensure!(
        !has_failure,
        "some cases failed; their errors are above the table"
    );
    Ok(())
}

fn fixtures() -> impl Iterator<Item = &'static Fixture> {
    let groups = [
        files::FIXTURES,
        sources::FIXTURES,
        postgres::FIXTURES,
        remote::FIXTURES,
    ];
    groups.into_iter().flatten()
}

fn case_names() -> Vec<String> {
    fixtures()
        .flat_map(|fixture| fixture.cases.iter().map(move |case| fixture.name_of(case)))
        .collect()
}

/// The programs that are not installed.
fn missing(programs: &[&'static str]) -> Vec<&'static str> {
    let path = env::var_os("PATH").unwrap_or_default();
    let is_installed = |program: &str| env::split_paths(&path).any(|dir| dir.join(program).exists());
    let all = programs.iter().copied();
    all.filter(|&program| !is_installed(program)).collect()
}

struct Run<'a> {
    plan: &'a BenchPlan,
    /// After this time, each remaining case gets only one round.
    deadline: Instant,
    outcomes: Vec<Outcome>,
}

impl Run<'_> {
    /// Measures the cases of one fixture that are in `names`. A failure is recorded, and the next case still runs.
    fn measure_cases(&mut self, setting: Setting, names: &[String], dir: &Path) -> anyhow::Result<()> {
        let fixture = setting.fixture;
        let mut kept = None;
        for case in fixture.cases {
            let name = fixture.name_of(case);
            if !names.contains(&name) {
                continue;
            }
            let mut outcome = Outcome {
                case: name,
                input: format!("{} {}", setting.amount, fixture.unit),
                link: setting.link.name(),
                peer: case.peer.map(|_| fixture.peer),
                missing: missing(fixture.needs),
                ..Outcome::default()
            };
            if outcome.missing.is_empty() {
                if case.peer.is_some() {
                    outcome.missing = missing(fixture.peer_needs);
                }
                // The harness reports failures by panicking.
                let rounds = || self.measure_rounds(setting, case, dir, &mut kept, &mut outcome);
                let result = panic::catch_unwind(AssertUnwindSafe(rounds))
                    .unwrap_or_else(|_| Err(anyhow!("the harness panicked")));
                if let Err(error) = result {
                    eprintln!("{}: {error:#}", outcome.case);
                    outcome.failure = Some(format!("{error:#}"));
                }
            }
            println!("{}", outcome.row());
            self.outcomes.push(outcome);
            fs::write(&self.plan.json, serde_json::to_vec_pretty(&self.outcomes)?)
                .with_context(|| format!("write {}", self.plan.json.display()))?;
        }
        Ok(())
    }

    /// `kept` holds the world between rounds and cases, if it can be reused.
    fn measure_rounds(
        &self,
        setting: Setting,
        case: &Case,
        dir: &Path,
        kept: &mut Option<World>,
        outcome: &mut Outcome,
    ) -> anyhow::Result<()> {
        for round in 0..self.plan.rounds {
            if round > 0 && Instant::now() > self.deadline {
                break;
            }
            let world = match kept.take() {
                Some(world) => world,
                None => World::start(setting, dir)?,
            };
            let is_peer_first = !round.is_multiple_of(2);
            if is_peer_first {
                outcome.peer_rounds.extend(world.measure_peer(case)?);
            }
            outcome.holdfast_rounds.push(world.measure_holdfast(case)?);
            if !is_peer_first {
                outcome.peer_rounds.extend(world.measure_peer(case)?);
            }
            *kept = setting.fixture.is_reusable.then_some(world);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::stdout_of;
    use std::process::Command;

    #[test]
    fn each_name_selects_only_its_case() {
        let names = case_names();
        for name in &names {
            assert_eq!(Selection::parse(name, &names).unwrap().cases, [name.as_str()]);
        }
    }

    #[test]
    fn all_scripts_have_valid_syntax() {
        let mut scripts = vec![world::FUNCTIONS];
        for fixture in fixtures() {
            scripts.extend_from_slice(fixture.functions);
            scripts.push(fixture.setup);
            for case in fixture.cases {
                scripts.extend([case.prepare, case.holdfast, case.check]);
                scripts.extend(case.peer);
                scripts.extend(case.peer_check);
            }
        }
        stdout_of(Command::new("bash").arg("-nc").arg(scripts.join("\n")));
    }
}
