//! Tests of plan validation and of the state transitions of runs.

use crate::*;
use holdfast_core::JobId;
use serde_json::{Value, json};

fn plan(steps: &Value) -> Result<RecoveryPlan, String> {
    let document = json!({"kind": "RecoveryPlan", "name": "shop", "rto": "1s", "rpo": "1m", "steps": steps});
    RecoveryPlan::from_json(&document.to_string())
}

fn command(name: &str) -> Value {
    let action = json!({"agent": "web", "name": name});
    json!({"name": name, "command": action, "undo": {"command": action}})
}

fn start(steps: &Value) -> Run {
    let plan = plan(steps).unwrap();
    Run::new(JobId([1; 16]), plan.clone(), RunKind::Real, None, plan.tasks())
}

/// Starts every step that is due, and returns their names.
fn start_due(run: &mut Run) -> Vec<String> {
    let mut names = Vec::new();
    while let Some(index) = run.advance(2000) {
        run.start_step(index, Vec::new(), 2000);
        names.push(run.steps[index].task.name.clone());
    }
    names
}

fn succeed(run: &mut Run, index: usize) {
    run.finish_step(index, StepOutcome::Succeeded(String::new()), 2000);
}

fn resume(run: &mut Run, retry: &[&str], skip: &[&str]) -> Result<(), String> {
    let names = |names: &[&str]| names.iter().map(ToString::to_string).collect();
    let decision = Decision::Resume {
        retry: names(retry),
        skip: names(skip),
        in_place: false,
        force: false,
    };
    run.decide(&decision, "admin", 2000)
}

#[test]
fn no_command_starts_without_a_decision_after_a_forced_failover() {
    let mut run = start(&json!([command("a"), command("b"), command("c")]));
    start_due(&mut run);
    succeed(&mut run, 0);
    assert_eq!(start_due(&mut run), ["b"]);
    run.mark_diverged(&[], 2000);
    assert!(start_due(&mut run).is_empty());
    assert_eq!(run.state, RunState::Stopped);
    assert!(run.steps.iter().all(|step| step.has_run));
    assert!(resume(&mut run.clone(), &[], &[]).is_err());
    assert!(resume(&mut run.clone(), &[], &["b"]).is_err());
    resume(&mut run, &["c"], &["b"]).unwrap();
    assert_eq!(start_due(&mut run), ["c"]);
}

#[test]
fn invalid_plans_are_rejected_with_a_reason() {
    let many: Vec<Value> = (0..101).map(|number| command(&format!("s{number}"))).collect();
    for (steps, expected) in [
        (json!([]), "1 to 100 steps"),
        (json!(many), "1 to 100 steps"),
        (json!([{"parallel": many[..17]}]), "16 steps"),
        (json!([{"approval": {}}]), "step 1: `name` is required"),
        (json!([{"name": "a"}]), "step a: exactly one"),
        (
            json!([{"name": "a", "approval": {}, "notify": {"message": "m"}}]),
            "exactly one",
        ),
        (
            json!([{"name": "a", "approval": {}, "timeout": "5"}]),
            "`timeout` must be a duration",
        ),
        (
            json!([{"name": "a", "approval": {}, "optional": true}]),
            "cannot be optional",
        ),
        (
            json!([{"name": "a", "approval": {}, "undo": command("b")}]),
            "an undo step cannot",
        ),
        (
            json!([{"name": "a", "restore": {"source": "a/b"}}]),
            "`agent` is required",
        ),
        (
            json!([{"name": "a", "command": {"agent": "a", "name": "b", "run": "true"}}]),
            "unknown field",
        ),
        (json!([command("a"), command("a")]), "two steps are named a"),
        (json!([{"parallel": [{"parallel": [command("a")]}]}]), "nested"),
        (
            json!([{"parallel": [command("a")], "timeout": "1m"}]),
            "accepts only `name`",
        ),
    ] {
        let error = plan(&steps).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn stages_run_in_order_and_are_undone_in_reverse() {
    let mut run = start(&json!([command("a"), {"parallel": [command("b"), command("c")]}, command("d")]));
    run.skip(&["d".into()]).unwrap();
    assert_eq!(start_due(&mut run), ["a"]);
    succeed(&mut run, 0);
    assert_eq!(start_due(&mut run), ["b", "c"]);
    succeed(&mut run, 2);
    assert!(start_due(&mut run).is_empty() && run.decide(&Decision::Undo, "admin", 0).is_err());
    succeed(&mut run, 1);
    assert!(start_due(&mut run).is_empty());
    assert_eq!(
        (run.state, run.rto().is_met()),
        (RunState::Succeeded, Some(false))
    );
    run.decide(&Decision::Undo, "admin", 2000).unwrap();
    for (index, name) in [(4, "undo-c"), (5, "undo-b"), (6, "undo-a")] {
        assert_eq!(start_due(&mut run), [name]);
        succeed(&mut run, index);
    }
    assert!(start_due(&mut run).is_empty() && run.state == RunState::Undone);
    assert!(run.decide(&Decision::Undo, "admin", 0).is_err());
}

#[test]
fn a_command_that_started_is_repeated_only_by_a_decision() {
    for outcome in [
        StepOutcome::Interrupted("lost".into()),
        StepOutcome::Failed("exit 1".into()),
    ] {
        let mut run = start(&json!([command("a"), command("b")]));
        start_due(&mut run);
        run.finish_step(0, outcome, 2000);
        assert!(start_due(&mut run).is_empty() && run.state == RunState::Stopped);
        assert!(
            resume(&mut run.clone(), &[], &[])
                .unwrap_err()
                .contains("--retry a")
        );
        assert!(resume(&mut run.clone(), &["a"], &["a"]).is_err());
        let mut retried = run.clone();
        resume(&mut retried, &["a"], &[]).unwrap();
        assert_eq!(start_due(&mut retried), ["a"]);
        resume(&mut run, &[], &["a"]).unwrap();
        assert_eq!(start_due(&mut run), ["b"]);
    }
}

#[test]
fn an_interrupted_check_is_repeated_a_few_times() {
    let mut run = start(&json!([{"name": "a", "check": {"agent": "web", "name": "http"}}]));
    while !start_due(&mut run).is_empty() {
        run.finish_step(0, StepOutcome::Interrupted("lost".into()), 2000);
    }
    assert_eq!((run.state, run.steps[0].attempts), (RunState::Stopped, 3));
    resume(&mut run, &[], &[]).unwrap();
    assert_eq!(start_due(&mut run), ["a"]);
}

#[test]
fn a_stop_waits_for_the_running_step_and_an_approval_cannot_be_skipped() {
    let mut run = start(&json!([command("a"), {"name": "go", "approval": {}}, command("b")]));
    start_due(&mut run);
    run.decide(
        &Decision::Stop {
            now: false,
            abandon: false,
        },
        "admin",
        2000,
    )
    .unwrap();
    // The flag says whether the step's job has started. A plain stop cancels a command only before it starts.
    assert!(run.cancels(&run.steps[0], false) && !run.cancels(&run.steps[0], true));
    assert!(start_due(&mut run).is_empty() && run.state == RunState::Running);
    succeed(&mut run, 0);
    assert!(start_due(&mut run).is_empty() && run.state == RunState::Stopped);
    assert!(resume(&mut run.clone(), &[], &["go"]).is_err());
    resume(&mut run, &[], &[]).unwrap();
    assert_eq!(start_due(&mut run), ["go"]);
    assert_eq!(run.state, RunState::Waiting);
    run.decide(&Decision::Approve { step: None }, "bob", 2000)
        .unwrap();
    assert_eq!(start_due(&mut run), ["b"]);
}

#[test]
fn a_failed_drill_cannot_be_resumed() {
    let mut run = start(&json!([command("a"), command("b")]));
    run.kind = RunKind::Drill;
    start_due(&mut run);
    run.finish_step(0, StepOutcome::Failed("exit 1".into()), 2000);
    assert!(start_due(&mut run).is_empty() && run.state == RunState::Failed);
    assert_eq!(run.reason, "step a failed: exit 1");
    assert!(resume(&mut run, &["a"], &[]).is_err());
}

#[test]
fn a_long_message_is_cut_after_a_word_and_marked() {
    let mut run = start(&json!([command("a")]));
    run.steps[0].set_message(&"élément ".repeat(100));
    let message = &run.steps[0].message;
    assert!(
        message.ends_with(" élément …") && message.chars().count() <= 600,
        "{message}"
    );
}

#[test]
fn the_rpo_is_unknown_unless_every_restore_has_one() {
    let restore =
        |name: &str| json!({"name": name, "restore": {"source": "a/b", "agent": "web", "to": "/srv"}});
    let mut run = start(&json!([restore("a"), restore("b")]));
    run.steps[0].loss_ms = Some(5);
    run.skip(&["b".into()]).unwrap();
    assert_eq!(run.rpo().measured_ms, None);
    run.steps[1].loss_ms = Some(60_001);
    assert_eq!(
        (run.rpo().measured_ms, run.rpo().is_met()),
        (Some(60_001), Some(false))
    );
}
