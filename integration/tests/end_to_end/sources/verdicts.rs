//! A restore that exits with 0 has delivered the source's data as of the time that it prints, and a protected source has
//! such a restore. Both hold after any sequence of mishaps, for every kind of source and every entry point.
//!
//! A kind implements [`Subject`] and calls [`run`] from one test.

mod bucket;
mod command;
pub(crate) mod files;
mod git;
mod kubernetes;
mod logs;
mod postgres;
mod postgres_dump;
mod postgres_logical;
mod redis;
mod redis_stream;
mod volumes;

use crate::{
    security::access::registration::withdraw_as_agent,
    sources::redis::{assert_reports, ctl},
};
use holdfast_integration::{
    harness::{
        Cluster, Output,
        exit_code::{CONFLICT, PARTIAL},
    },
    seed::{self, Rng},
};
use jiff::Timestamp;
use std::{
    fmt::Debug,
    path::{Path, PathBuf},
};

/// A source of one kind, with its cluster and its data.
trait Subject: Sized {
    type State: PartialEq;
    type Mishap: Copy + Debug + 'static;

    /// The source's name, as `AGENT/NAME`.
    const SOURCE: &str;
    const MISHAPS: &[(Self::Mishap, Effect)];
    /// Whether each snapshot gets a test restore, because only that reveals one of the mishaps.
    const IS_TESTED: bool = false;
    /// Whether restores replay a journal to its end.
    const HAS_JOURNAL: bool = false;

    /// Starts the cluster and the agent, and declares the source.
    fn start() -> Self;

    fn cluster(&self) -> &Cluster;

    /// Repairs the previous mishap, writes new data, and lets `mishap` occur. Returns the application's data.
    fn write(&mut self, round: usize, mishap: Option<Self::Mishap>) -> Self::State;

    /// Writes data that only the journal will have, and returns the application's data. Some mishaps occur only now.
    fn write_to_journal(&mut self, _mishap: Option<Self::Mishap>) -> Self::State {
        panic!("{} has no journal", Self::SOURCE)
    }

    /// Reads the data that was restored with `--to DIR`.
    fn read(&self, dir: &Path) -> Self::State;

    /// Makes the kind's own assertions about a restore that has exited with 3.
    fn check_partial(&self, _dir: &Path) {}

    /// Checks the restores of single items at the end of a round.
    fn check_items(&self, _mishap: Option<Self::Mishap>) {}
}

/// What a mishap does to the next backup. Each one except a failure puts the source at risk at once.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Effect {
    /// The snapshot lacks data, or has a doubtful copy.
    Gap,
    /// The snapshot is accurate, but an item has disappeared from the source.
    Loss,
    /// The snapshot is accurate, but most data has disappeared from the source.
    Collapse,
    /// The snapshot is unusable, so restores start from an earlier one.
    Unusable,
    /// The backup creates no snapshot.
    Failure,
}

impl Effect {
    /// Whether the snapshot equals the source, and may be restored once the change is accepted.
    fn is_accurate(self) -> bool {
        matches!(self, Self::Loss | Self::Collapse)
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum EntryPoint {
    Local,
    Agent,
    Plan,
    Offline,
}

const ENTRY_POINTS: [EntryPoint; 4] = [
    EntryPoint::Local,
    EntryPoint::Agent,
    EntryPoint::Plan,
    EntryPoint::Offline,
];

/// A mishap, or `None` for a round in which nothing goes wrong.
type Draw<S> = Option<(<S as Subject>::Mishap, Effect)>;

/// Checks the verdicts after each of a seeded sequence of mishaps, and after the end of the source.
fn run<S: Subject>() {
    let draws = draw_rounds::<S>(&mut Rng::new(seed::of_run("verdicts")));
    let mut history = History {
        subject: S::start(),
        states: Vec::new(),
        exit_code: 0,
        restores: 0,
    };
    for (round, draw) in draws.into_iter().enumerate() {
        println!("round {round}: {draw:?}");
        history.play_round(round, draw);
    }
    history.end_source();
}

/// The first and the last round have no mishap.
fn draw_rounds<S: Subject>(rng: &mut Rng) -> Vec<Draw<S>> {
    let mut drawn = Vec::from_iter(rng.subset(S::MISHAPS, 4).into_iter().map(Some));
    for _ in 0..seed::count(1, 40) {
        let extra = S::MISHAPS.get(rng.index(S::MISHAPS.len() + 1)).copied();
        drawn.insert(rng.index(drawn.len() + 1), extra);
    }
    let mut rounds = vec![None];
    for draw in drawn {
        rounds.push(draw);
        // Data must return before it can disappear again.
        if draw.is_some_and(|(_, effect)| effect.is_accurate()) {
            rounds.push(None);
        }
    }
    if rounds.last().is_some_and(Option::is_some) {
        rounds.push(None);
    }
    rounds
}

/// Runs `recover` on the primary store, once that has a current catalog backup.
pub(crate) fn recover(cluster: &Cluster, arguments: &str) -> Output {
    // `doctor` waits for the catalog backup.
    let _ = cluster.ctl(["doctor"]);
    let store = cluster.store_dir();
    ctl(
        cluster,
        &format!("recover --kit kit.txt --from {} {arguments}", store.display()),
    )
}

pub(super) fn state_of(cluster: &Cluster, source: &str) -> String {
    let status = ctl(cluster, "status -o json").json();
    let mut rows = status["protection"].as_array().unwrap().iter();
    let row = rows.find(|row| row["source"] == source).unwrap();
    row["state"].as_str().unwrap().into()
}

/// The first time that a restore prints after the words "recovery point".
fn recovery_point(output: &Output) -> Timestamp {
    let printed = output.text() + &output.stderr;
    let line = printed.lines().find_map(|line| line.split_once("recovery point"));
    let time = line.and_then(|(_, rest)| rest.split([' ', ',', ')']).find_map(|word| word.parse().ok()));
    time.unwrap_or_else(|| panic!("no recovery point: {output:?}"))
}

/// The current time, rounded down like the printed ones.
fn now() -> Timestamp {
    let exact = Timestamp::try_from(holdfast_core::now()).unwrap();
    Timestamp::from_millisecond(exact.as_millisecond()).unwrap()
}

struct History<S: Subject> {
    subject: S,
    /// The source's data from each time on. It is `None` while no backup can be expected to have all of it.
    states: Vec<(Timestamp, Option<S::State>)>,
    /// The exit code that `restore` and `recover` must have now.
    exit_code: i32,
    /// The number of restores so far, which gives each one its own target.
    restores: usize,
}

impl<S: Subject> History<S> {
    fn play_round(&mut self, round: usize, draw: Draw<S>) {
        let (mishap, effect) = draw.unzip();
        let started = now();
        self.back_up(round, draw);
        if round == 0 {
            // Only a scheduled source is protected. This schedule starts no backup during the test.
            let policy = [
                "policy",
                "set",
                "rare",
                "--schedule",
                "0 0 29 2 *",
                "--source",
                S::SOURCE,
            ];
            let _ = self.subject.cluster().ctl(policy).ok();
        }
        let is_protected = self.is_protected();
        if effect != Some(Effect::Failure) {
            assert_eq!(is_protected, draw.is_none(), "{}", self.ctl("status").text());
        }
        self.exit_code = match effect {
            None => 0,
            Some(Effect::Gap | Effect::Loss) => PARTIAL,
            // Restores use the same snapshot as before.
            Some(Effect::Collapse | Effect::Unusable | Effect::Failure) => self.exit_code,
        };

        for entry in ENTRY_POINTS {
            let (output, dir) = self.restore(entry, "");
            assert!(output.code == 0 || !is_protected, "{entry:?}");
            if output.code == 0 {
                let time = self.assert_complete(entry, &output, &dir);
                assert!(
                    draw.is_some() || time >= started,
                    "{entry:?} has restored old data"
                );
            }
            // A plan may refuse a snapshot with a mishap, or restore the last good one.
            if entry == EntryPoint::Plan {
                continue;
            }
            if output.expect_code(self.exit_code).code == PARTIAL {
                self.subject.check_partial(&dir);
            }
        }
        self.subject.check_items(mishap);
        let _ = self.ctl(&format!("retention accept {}", S::SOURCE));
    }

    /// Writes and backs up new data, and records it.
    fn back_up(&mut self, round: usize, draw: Draw<S>) {
        let (mishap, effect) = draw.unzip();
        let since = now();
        let written = self.subject.write(round, mishap);
        self.states
            .push((since, effect.is_none_or(Effect::is_accurate).then_some(written)));
        let cluster = self.subject.cluster();
        let earlier = cluster.snapshots(S::SOURCE);
        let backup = cluster.backup(S::SOURCE);
        assert!(draw.is_some() || backup.code == 0, "{backup:?}");
        let newest = cluster.snapshots(S::SOURCE).remove(0);
        let has_failed = earlier.contains(&newest);
        assert_eq!(has_failed, effect == Some(Effect::Failure), "{backup:?}");
        if S::IS_TESTED && !has_failed {
            let _ = self.ctl(&format!("verify {}@{newest} --test-restore --wait", S::SOURCE));
        }
        if S::HAS_JOURNAL {
            let since = now();
            let written = self.subject.write_to_journal(mishap);
            self.states
                .push((since, (effect != Some(Effect::Gap)).then_some(written)));
        }
    }

    /// An ended source is restored only if a time or a snapshot is named.
    fn end_source(&mut self) {
        println!("the source ends");
        withdraw_as_agent(self.subject.cluster(), S::SOURCE);
        assert!(!self.is_protected());
        for entry in ENTRY_POINTS {
            let (output, dir) = self.restore(entry, "");
            assert!(!dir.exists(), "{entry:?}");
            match entry {
                EntryPoint::Plan => assert!(![0, PARTIAL].contains(&output.code), "{output:?}"),
                _ => assert_reports(output, CONFLICT, "has ended"),
            }
        }
        let newest = self.subject.cluster().snapshots(S::SOURCE).remove(0);
        for entry in [EntryPoint::Local, EntryPoint::Offline] {
            let (output, dir) = self.restore(entry, &format!("@{newest}"));
            self.assert_complete(entry, &output.ok(), &dir);
        }
    }

    /// Asserts that a successful restore has delivered the data of its recovery point, and returns that time.
    fn assert_complete(&self, entry: EntryPoint, output: &Output, dir: &Path) -> Timestamp {
        // A plan allows for an offset of the server's clock, so its time may precede the end of the journal.
        let time = match entry {
            EntryPoint::Plan if S::HAS_JOURNAL => now(),
            _ => recovery_point(output),
        };
        let (_, expected) = self.states.iter().rfind(|(since, _)| *since <= time).unwrap();
        assert!(
            *expected == Some(self.subject.read(dir)),
            "{entry:?} has exited with 0, but lacks the complete data of {time}"
        );
        time
    }

    /// Restores the source into a new directory. `suffix` is empty, or selects a snapshot.
    fn restore(&mut self, entry: EntryPoint, suffix: &str) -> (Output, PathBuf) {
        self.restores += 1;
        let cluster = self.subject.cluster();
        let name = format!("restore{}", self.restores);
        let dir = cluster.dir().join("agent-restores").join(&name);
        let source = S::SOURCE;
        let (agent, _) = source.split_once('/').unwrap();
        let arguments = format!("{source}{suffix} --to {}", dir.display());
        let output = match entry {
            EntryPoint::Local => self.ctl(&format!("restore {arguments}")),
            EntryPoint::Agent => self.ctl(&format!("restore {arguments} --agent {agent}")),
            EntryPoint::Plan => {
                cluster.apply(&format!(
                    "kind: RecoveryPlan\nname: {name}\n\
                     steps: [{{name: data, restore: {{source: {source}, agent: {agent}, to: {dir:?}}}}}]\n"
                ));
                self.ctl(&format!("plan run {name} --yes"))
            }
            EntryPoint::Offline => recover(cluster, &arguments),
        };
        println!(
            "{entry:?}: exit code {}\n{}{}",
            output.code,
            output.text(),
            output.stderr
        );
        (output, dir)
    }

    fn is_protected(&self) -> bool {
        state_of(self.subject.cluster(), S::SOURCE) == "protected"
    }

    fn ctl(&self, line: &str) -> Output {
        ctl(self.subject.cluster(), line)
    }
}
