//! The verdicts for logs. They have no snapshots, so this test has rounds of its own.

use super::{recover, state_of};
use crate::sources::{
    logs::{AGENT, SOURCE, append, apply, shell, start, wait_for},
    redis::ctl,
};
use holdfast_integration::{
    harness::{exit_code::PARTIAL, restored_root},
    seed::{self, Rng},
    wait,
};
use std::{fs, path::Path};

#[derive(Debug, Clone, Copy, PartialEq)]
enum Mishap {
    Rotation,
    Outage,
    RotationDuringOutage,
    DeletionDuringOutage,
}

#[test]
fn success_means_every_line() {
    let mut rng = Rng::new(seed::of_run("verdicts"));
    let harmless = [Mishap::Rotation, Mishap::Outage, Mishap::RotationDuringOutage];
    let mut mishaps = Vec::from_iter((0..seed::count(3, 40)).map(|_| harmless[rng.index(harmless.len())]));
    // Lost lines never return, so this mishap is the last.
    mishaps.push(Mishap::DeletionDuringOutage);

    let (mut cluster, dir) = start("");
    let log = dir.join("app.log");
    let mut written = String::new();
    let mut write = |line: &str| {
        append(&log, line.as_bytes());
        written.push_str(line);
        written.clone()
    };
    write("first\n");
    apply(&cluster, &format!("files: [{log:?}]"));
    wait_for(&cluster, "", "first");
    for (round, mishap) in mishaps.into_iter().enumerate() {
        println!("round {round}: {mishap:?}");
        let is_outage = mishap != Mishap::Rotation;
        if is_outage {
            cluster.kill_agent(AGENT);
        }
        write(&format!("before {round}.\n"));
        match mishap {
            Mishap::Outage => {}
            Mishap::DeletionDuringOutage => fs::remove_file(&log).unwrap(),
            Mishap::Rotation | Mishap::RotationDuringOutage => {
                drop(shell(&dir, &format!("mv app.log app.log-{}", 20_270_301 + round)))
            }
        }
        let last = format!("after {round}.\n");
        let expected = write(&last);
        if is_outage {
            cluster.start_agent(AGENT, None);
        }
        wait_for(&cluster, "", &last);

        let is_lost = mishap == Mishap::DeletionDuringOutage;
        let [online, offline] =
            ["online", "offline"].map(|name| cluster.dir().join(format!("{name}{round}")));
        let arguments = |target: &Path| format!("{SOURCE} --to {}", target.display());
        let outputs = [
            ctl(&cluster, &format!("restore {}", arguments(&online))),
            recover(&cluster, &arguments(&offline)),
        ];
        for (output, target) in outputs.into_iter().zip([online, offline]) {
            let _ = output.expect_code(if is_lost { PARTIAL } else { 0 });
            assert_eq!(
                fs::read_to_string(restored_root(&target, &log)).unwrap() == expected,
                !is_lost
            );
        }
        // The lines after a loss are protected again, so that only the gap itself is reported.
        wait::until("the verdict", || {
            let has_gap = ctl(&cluster, "status").text().contains("its stream has a gap");
            (state_of(&cluster, SOURCE) == "protected" && has_gap == is_lost).then_some(())
        });
    }
}
