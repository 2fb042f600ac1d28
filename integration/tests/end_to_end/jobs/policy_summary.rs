//! `policy set`, `get schedule` and `get policies` state when backups start and which of them are retained.

use holdfast_integration::{
    harness::Options,
    scenario::{SOURCE, Scenario},
    seed,
};

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is missing from: {text}");
    }
}

#[test]
fn a_policy_shows_what_it_inherits_when_it_starts_and_what_it_retains() {
    let mut scenario = Scenario::start(Options::default(), seed::of_run("policy-summary"), 20);
    scenario.backup();
    let cluster = &scenario.cluster;
    let ctl = |line: &str| cluster.ctl(line.split(' ')).ok();
    let set = |name: &str, schedule: &str, options: &str| {
        let args = ["policy", "set", name, "--schedule", schedule, "--source", SOURCE];
        cluster
            .ctl(args.into_iter().chain(options.split_whitespace()))
            .ok()
            .stderr
    };
    let _ = ctl(&format!("policy set standard --source {SOURCE}"));

    // The inherited spread delays the start.
    let words = "every day at 03:00 UTC, starting up to 2 h later";
    let printed = set("night", "0 3 * * *", "--time-zone UTC");
    assert_contains(
        &printed,
        &[
            "copied from policy standard",
            "spread 2h",
            "keep.daily 14",
            words,
            "--unset spread",
        ],
    );
    assert!(
        !printed.contains("schedule 0") && !printed.contains("--keep-within"),
        "{printed}"
    );
    let row = ctl(&format!("get schedule {SOURCE} -o json")).rows().remove(0);
    let next = &row["next"][0].as_str().unwrap()[.."2000-01-01T00:00".len()];
    assert_contains(&printed, &[&format!("Next start: {next}")]);
    assert!(row.get("in_words").is_none(), "{row}");
    assert_contains(&ctl("get schedule").text(), &[words]);
    assert_contains(&ctl("get policies night").text(), &[words, "T03:00:00Z"]);

    // The inherited rules would retain only one backup a day, and more backups are no loss.
    for schedule in ["@every 1h", "0 * * * *"] {
        let printed = set("hourly", schedule, "--dry-run");
        assert_contains(&printed, &["14 days, 8 weeks and 12 months", "keep.within 2d"]);
        assert!(!printed.contains("only the last"), "{printed}");
        assert!(!printed.contains("less frequent"), "{printed}");
    }
    let printed = set("hourly", "0 * * * *", "--unset spread --keep-hourly 24");
    assert_contains(&printed, &["every hour\n", "24 hours, 14 days"]);
    assert!(
        !printed.contains("spread") && !printed.contains("only the last"),
        "{printed}"
    );
    assert_contains(&set("hourly", "0 3 L * *", ""), &["less frequent", "0 3 L * * ("]);
}
