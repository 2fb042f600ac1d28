//! Tests the selection, mostly with the scenarios and costs of the committed baseline.

use crate::{
    Decision, Scenario,
    changes::{Effect, effects, folders, is_within},
    parse_scenarios, plan,
    plan::{BUDGET_SECONDS, SHARES},
};
use std::{collections::BTreeSet, fs, path::Path};

const WORKSPACE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
const BASELINE: &str = include_str!("../../run/baseline.tsv");
/// Its scenarios use all of the budget that the share leaves. This is the worst case for the rotation.
const POSTGRES_FILE: &str = "common/sources/postgres/src/lib.rs";
/// The number of changes within which every scenario runs, with a probability of 99.9%. `CONTRIBUTING.md` states it.
const CHANGES_MAX: usize = 200;

fn recorded_scenarios() -> Vec<Scenario> {
    let ids = BASELINE.lines().filter_map(|line| Some(line.split_once('\t')?.0));
    let scenarios = parse_scenarios(&Vec::from_iter(ids).join("\n"), BASELINE).unwrap();
    assert!(scenarios.len() > 400, "the baseline is incomplete");
    scenarios
}

fn seconds_of(scenarios: &[Scenario], decisions: &[Decision], wanted: Decision) -> u32 {
    let chosen = scenarios
        .iter()
        .zip(decisions)
        .filter(|(_, decision)| **decision == wanted);
    chosen.map(|(scenario, _)| scenario.seconds()).sum()
}

/// Returns how many of the seeds it takes until every scenario has run.
fn changes_until_complete(scenarios: &[Scenario], mut seeds: impl Iterator<Item = u64>) -> Option<usize> {
    let mut waiting = Vec::from_iter(0..scenarios.len());
    let last = seeds.position(|seed| {
        let decisions = plan(scenarios, &[POSTGRES_FILE], seed);
        waiting.retain(|&index| decisions[index] == Decision::Deferred);
        waiting.is_empty()
    });
    last.map(|position| position + 1)
}

#[test]
fn the_shares_cover_every_scenario_even_beyond_the_budget() {
    let mut scenarios = recorded_scenarios();
    scenarios[0].cost = Some(2 * BUDGET_SECONDS);
    assert!(changes_until_complete(&scenarios, (1000..).take(SHARES)).is_some());
}

#[test]
fn every_scenario_is_chosen_within_200_changes() {
    // Hashes are independent, so this bounds the probability that some share is never drawn.
    let shares = SHARES as f64;
    assert!(shares * (1.0 - 1.0 / shares).powi(CHANGES_MAX as i32) < 0.001);

    let scenarios = recorded_scenarios();
    for history in 0..8 {
        let seeds = (0..CHANGES_MAX).map(|change| {
            let hash = blake3::hash(format!("sources {history} {change}").as_bytes());
            u64::from_str_radix(&hash.to_hex()[..12], 16).unwrap()
        });
        let changes = changes_until_complete(&scenarios, seeds).expect("a scenario was never chosen");
        println!("history {history}: every scenario ran within {changes} changes");
    }
}

#[test]
fn a_changed_scenario_is_always_chosen() {
    let scenarios = recorded_scenarios();
    let modules: Vec<String> = scenarios.iter().map(Scenario::module).collect();
    for (seed, changed) in (0..).zip(BTreeSet::from_iter(&modules)) {
        let file = format!("integration/tests/{changed}.rs");
        let decisions = plan(&scenarios, &[&file], seed);
        for (module, decision) in modules.iter().zip(decisions) {
            assert!(module != changed || decision == Decision::Changed, "{file}");
        }
    }
}

#[test]
fn changed_and_new_scenarios_are_exempt_from_the_budget() {
    let [changed, new, other] = ["changed", "new", "other"]
        .map(|file| format!("holdfast-integration::end_to_end jobs::{file}::test"));
    let baseline = format!("# comment\n{changed}\t9000\n{other}\t1\n");
    let scenarios = parse_scenarios(&[changed, new, other].join("\n"), &baseline).unwrap();
    for seed in 0..SHARES as u64 {
        let decisions = plan(
            &scenarios,
            &["integration/tests/end_to_end/jobs/changed.rs"],
            seed,
        );
        assert_eq!(
            decisions,
            [Decision::Changed, Decision::Changed, Decision::Rotation]
        );
    }
}

#[test]
fn a_support_file_affects_the_nearest_scenarios() {
    use Effect::{Changed, Related, Unrelated};
    let modules = ["undo", "undo/twin", "undo_log"].map(|name| format!("end_to_end/recovery/{name}"));
    for (file, expected) in [
        (
            "end_to_end/recovery/undo/twin/state.sql",
            [Unrelated, Changed, Unrelated],
        ),
        ("end_to_end/recovery/undo.rs", [Changed, Changed, Unrelated]),
        ("end_to_end/recovery.rs", [Related; 3]),
        ("end_to_end/released/commands.txt", [Unrelated; 3]),
        ("tidy/main.rs", [Unrelated; 3]),
    ] {
        assert_eq!(
            effects(&format!("integration/tests/{file}"), &modules),
            expected,
            "{file}"
        );
    }
}

#[test]
fn the_budget_is_divided_between_the_share_and_the_changed_folder() {
    let scenarios = recorded_scenarios();
    for seed in 0..SHARES as u64 {
        let decisions = plan(&scenarios, &["controller/src/storage/objects.rs"], seed);
        let related = seconds_of(&scenarios, &decisions, Decision::Related);
        let total = related + seconds_of(&scenarios, &decisions, Decision::Rotation);
        assert!(
            (BUDGET_SECONDS * 9 / 10..=BUDGET_SECONDS).contains(&total),
            "{total}"
        );
        assert!(
            related > BUDGET_SECONDS / 10,
            "a share leaves only {related} s: increase SHARES"
        );
        for (scenario, decision) in scenarios.iter().zip(decisions) {
            let tests_storage = ["stores", "controllers/bucket"]
                .iter()
                .any(|parent| is_within(&scenario.module(), parent));
            assert!(tests_storage || decision != Decision::Related, "{}", scenario.id);
        }
    }
}

#[test]
fn the_seed_determines_the_selection() {
    let scenarios = recorded_scenarios();
    assert_eq!(plan(&scenarios, &[], 5), plan(&scenarios, &[], 5));
    assert_ne!(plan(&scenarios, &[], 5), plan(&scenarios, &[], 6));
}

#[test]
fn the_table_of_folders_matches_the_source_tree() {
    let exists = |path: &str| {
        let path = Path::new(WORKSPACE).join(path);
        path.exists() || path.with_extension("rs").exists()
    };
    for (path, modules) in folders() {
        assert!(exists(path), "{path}");
        for module in modules {
            let program = if is_within(module, "mounts") {
                ""
            } else {
                "end_to_end/"
            };
            assert!(
                exists(&format!("integration/tests/{program}{module}")),
                "{module}"
            );
        }
    }
    for entry in fs::read_dir(Path::new(WORKSPACE).join("common")).unwrap() {
        let folder = format!("common/{}/", entry.unwrap().file_name().display());
        assert!(
            folders().any(|(path, _)| path == folder),
            "add {folder} to FOLDERS"
        );
    }
}

#[test]
fn an_invalid_baseline_is_refused() {
    for line in ["no tab", "name\t", "name\t1.5", "name\t-1"] {
        assert!(parse_scenarios("name", line).is_err(), "{line}");
    }
}
