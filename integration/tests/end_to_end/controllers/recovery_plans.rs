//! The leader, and then the agent, is killed during every step of a plan. The run continues or stops with a clear state, and no
//! command runs twice. The short run kills in a seeded subset of the steps.

use crate::recovery::plans::fixture::{App, SOURCE, add_channel, step};
use holdfast_integration::{
    harness::{Members, source_document},
    seed::{self, Rng},
    wait,
};
use serde_json::Value;
use std::{fs, time::Duration};

const COMMANDS: [&str; 3] = ["stop", "prepare", "start"];
/// The plan's steps, grouped into the stages that run one after another. `files` is a restore and `go` an approval.
const STAGES: [&[&str]; 6] = [
    &["stop"],
    &["files", "prepare"],
    &["go"],
    &["start"],
    &["health"],
    &["announce"],
];

#[derive(Clone, Copy, PartialEq)]
enum Victim {
    Leader,
    Agent,
}

struct World {
    members: Members,
    app: App,
}

#[test]
fn killing_the_leader_or_the_agent_at_any_step_repeats_no_command() {
    let mut rng = Rng::new(seed::of_run("plan_kills"));
    let mut world = World::start();
    for victim in [Victim::Leader, Victim::Agent] {
        let mut stages = rng.phases(&STAGES, 1);
        // Always kill in the stage that has both a restore and a command.
        stages.push(STAGES[1]);
        world.kill_during_stages(victim, &stages);
    }
    // Also kill at random moments: between steps, and between the creation and the start of a job.
    for round in 0..seed::count(0, 12) {
        let victim = [Victim::Leader, Victim::Agent][round % 2];
        world.start_run();
        for _ in 0..2 {
            let leader = world.app.cluster.wait_in_sync();
            world.app.run().iter().for_each(|run| world.decide(run, true));
            wait::pause_for(Duration::from_millis(rng.below(300)));
            world.kill(victim, &leader);
        }
        world.finish_run();
    }
    world.app.cluster.wait_equal_catalogs();
}

impl World {
    fn start() -> Self {
        let mut app = App::start();
        let _ = app.cluster.backup(SOURCE).ok();
        app.cluster.apply(&app.plan());
        let mut members = Members::of(&mut app.cluster);
        for _ in 0..2 {
            let name = members.join(&app.cluster, &app.cluster.next_address());
            add_channel(&app.cluster, &members.all[&name].config);
            members.start(&app.cluster, &name);
        }
        members.add_all(&app.cluster);
        Self { members, app }
    }

    /// Runs the plan once, blocking each stage in turn, and kills `victim` while a stage in `stages` is blocked.
    fn kill_during_stages(&mut self, victim: Victim, stages: &[&[&str]]) {
        STAGES
            .concat()
            .iter()
            .for_each(|name| self.set_blocked(name, true));
        self.start_run();
        for stage in STAGES {
            let before = self.drive_until(stage[0], false, |run| {
                stage.iter().all(|name| self.has_reached(run, name))
            });
            let is_chosen = stages.contains(&stage);
            if is_chosen {
                let leader = self.app.cluster.wait_in_sync();
                self.kill(victim, &leader);
            }
            let lost_agent = is_chosen && victim == Victim::Agent;
            let running_commands =
                |name: &&&str| COMMANDS.contains(name) && step(&before, name)["state"] == "running";
            let running_commands: Vec<&str> = stage.iter().filter(running_commands).copied().collect();
            if lost_agent && !running_commands.is_empty() {
                let run = self.app.wait_for_run("stopped");
                assert!(
                    running_commands
                        .iter()
                        .all(|name| step(&run, name)["state"] == "interrupted"),
                    "{run}"
                );
                let refused = self.ctl_until_answered("plan resume shop --detach");
                assert!(refused.contains("--retry"), "{refused}");
            }
            stage.iter().for_each(|name| self.set_blocked(name, false));
            let is_done = |run: &Value, name: &str| {
                ["succeeded", "skipped", "failed"]
                    .iter()
                    .any(|state| step(run, name)["state"] == *state)
                    && step(run, name)["needs_decision"] == false
            };
            let run = self.drive_until(stage[0], stage == ["go"], |run| {
                stage.iter().all(|name| is_done(run, name))
            });
            // A command that the agent has started does not depend on the leader.
            let expected = if lost_agent { "skipped" } else { "succeeded" };
            assert!(
                running_commands
                    .iter()
                    .all(|name| step(&run, name)["state"] == expected),
                "{run}"
            );
        }
        self.finish_run();
    }

    /// Blocks or releases a step. The restore step is blocked by a low bandwidth limit.
    fn set_blocked(&self, name: &str, is_blocked: bool) {
        if name == "files" {
            let source = source_document(SOURCE, &self.app.cluster.dir().join("data"), &[]);
            let limits = if is_blocked {
                "limits: {bandwidth: 64KiB/s}\n"
            } else {
                ""
            };
            let document = format!("{source}policy: none\n{limits}");
            wait::until("the limit to be applied", || {
                (self.app.apply("", &document).code == 0).then_some(())
            });
        } else if is_blocked {
            self.app.hold(name);
        } else {
            self.app.release(name);
        }
    }

    /// Whether the step has actually begun its work, or is past that point.
    fn has_reached(&self, run: &Value, name: &str) -> bool {
        let step = step(run, name);
        match step["state"].as_str().unwrap() {
            "running" if COMMANDS.contains(&name) || name == "announce" => self.app.count(name) > 0,
            "running" => step["progress"][0]["is_waiting"] == false,
            "interrupted" => name == "files",
            state => state != "pending",
        }
    }

    fn start_run(&self) {
        let _ = fs::remove_dir_all(self.app.target());
        fs::write(self.app.cluster.dir().join("log"), "").unwrap();
        let previous = self.ctl_until_answered("plan runs -o name");
        wait::until("the run to start", || {
            if self.ctl_until_answered("plan runs -o name") != previous {
                return Some(());
            }
            (self.app.ctl("plan run shop --repeat --detach").code == 0).then_some(())
        });
    }

    fn finish_run(&self) {
        let run = self.drive_until("the end", true, |run| run["state"] == "succeeded");
        for name in COMMANDS {
            let (step, count) = (step(&run, name), self.app.count(name));
            let is_as_reported = if step["state"] == "succeeded" {
                count == 1
            } else {
                count <= 1
            };
            assert!(
                is_as_reported && step["attempts"] == 1,
                "{name} ran {count} times: {run}"
            );
        }
        assert_eq!(step(&run, "health")["state"], "succeeded");
        assert!(self.app.count("announce") > 0 && run["rpo_met"] == true, "{run}");
        self.app.assert_restored();
    }

    fn kill(&mut self, victim: Victim, leader: &str) {
        if victim == Victim::Agent {
            self.app.cluster.kill_agent("app");
            self.app.restart_agent();
        } else {
            self.members.process(leader).kill();
            wait::until("another leader", || self.app.run());
            self.members.start(&self.app.cluster, leader);
        }
    }

    /// Polls the run until `wanted` accepts it, and meanwhile makes the operator's decisions, because an election may
    /// interrupt a step at any time. `stage` is used only in the failure message.
    fn drive_until(&self, stage: &str, approves: bool, wanted: impl Fn(&Value) -> bool) -> Value {
        let found = wait::poll(wait::TIMEOUT, || {
            let run = self.app.run()?;
            if wanted(&run) {
                return Some(run);
            }
            self.decide(&run, approves);
            None
        });
        found.unwrap_or_else(|| panic!("the run did not get past {stage}: {:?}", self.app.run()))
    }

    /// Acts as the operator: approves a waiting run if `approves` is set, retries an interrupted restore, and skips an
    /// interrupted command.
    fn decide(&self, run: &Value, approves: bool) {
        if run["state"] == "waiting" && approves {
            let _ = self.app.ctl("plan approve shop");
        } else if run["state"] == "stopped" {
            assert!(run["reason"].as_str().unwrap().starts_with("step "), "{run}");
            let mut line = "plan resume shop --detach".to_owned();
            for name in STAGES
                .concat()
                .into_iter()
                .filter(|name| step(run, name)["needs_decision"] == true)
            {
                line += &match name {
                    "files" => " --retry files --in-place".to_owned(),
                    command => format!(" --skip {command}"),
                };
            }
            let _ = self.app.ctl(&line);
        }
    }

    /// Repeats a command until the catalog accepts or refuses it, and returns its output.
    fn ctl_until_answered(&self, line: &str) -> String {
        wait::until(line, || {
            let output = self.app.ctl(line);
            match output.code {
                0 => Some(output.text()),
                // Exit code 11 is a conflict, which means that the catalog refused the command.
                11 => Some(output.stderr),
                _ => None,
            }
        })
    }
}
