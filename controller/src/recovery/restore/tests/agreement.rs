//! Compares the choices of recovery plans, `PlanRestore` and the client library over random histories.

use super::*;
use crate::{
    api::control::snapshot_with_findings,
    catalog::model::{Lost, Problem},
    selection::SnapshotFacts,
};
use holdfast_client::{address::At, latest, rows::SnapshotRow};
use holdfast_job::stored::UNUSABLE_DATABASE;
use holdfast_policy::Anomaly;
use holdfast_restore::latest::LatestRule;
use proptest::{prelude::*, test_runner::RngSeed};

/// Each flaw, with the words by which a restore that delivers it must report it.
const FLAWS: [(&str, &str); 10] = [
    ("partial", "is partial"),
    ("root", "is damaged"),
    ("chunks", "no connected store has"),
    ("anomaly", "has an anomaly"),
    ("page", "changed page"),
    ("failed", "failed its test"),
    ("findings", "had findings"),
    ("database", "no consistent copy"),
    ("item", "/lost"),
    // The first snapshots of a source may be small, so this is a flaw only by comparison.
    ("small", ""),
];

fn add_snapshot(fixture: &mut Fixture, number: u8, flaw: &str) -> Snapshot {
    let snapshot = fixture.snapshot(number, |snapshot| match flaw {
        "partial" => snapshot.partial = true,
        "small" => snapshot.stats.files = 1,
        "page" => snapshot.anomaly = Some(Anomaly::MissedChanges),
        "anomaly" => snapshot.anomaly = Some(Anomaly::Zeroed { unit: holdfast_policy::Unit::Files, replaced: 90 }),
        "database" => snapshot.problems.push(Problem { path: b"/a.db".to_vec(), reason: UNUSABLE_DATABASE.into() }),
        "failed" | "findings" => {
            snapshot.last_test = from_value(json!({
                "job": snapshot.job, "snapshot": snapshot.id, "agent": "b", "verdict": flaw, "at": 1, "duration_ms": 1,
                "databases": 1, "tables": 0, "rows": 0, "findings": 1, "not_run": [], "damage": "a corrupt index",
            }))
            .unwrap();
        }
        _ => {}
    });
    let (id, noted_at) = (snapshot.id, snapshot.finished_at);
    if flaw == "root" || flaw == "chunks" {
        let damage = crate::catalog::model::RootDamage {
            id,
            vault: VAULT,
            is_page: false,
            noted_at,
            lost: if flaw == "root" {
                Lost::Root
            } else {
                Lost::Chunks { extent: 1 }
            },
            is_accepted: false,
        };
        fixture.put(keys::root_damage(&snapshot.source, id), &damage);
    } else if flaw == "item" {
        let mut shortfall = fixture.kv.shortfall(&snapshot.source).unwrap();
        let loss =
            json!({"path": format!("/lost{number}"), "files": 50, "since": noted_at, "until": noted_at + 1});
        shortfall.losses.push(from_value(loss).unwrap());
        fixture.put(keys::shortfall(&snapshot.source), &shortfall);
    }
    snapshot
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(83), failure_persistence: None, ..ProptestConfig::with_cases(500) })]

    #[test]
    fn a_replay_crosses_no_avoidable_gap_and_reports_its_flaws(
        history in prop::collection::vec((prop::sample::select(&["", "", "failed", "partial", "root", "anomaly"][..]), any::<bool>()), 1..8),
    ) {
        let mut fixture = Fixture::new("postgres");
        for (number, (flaw, has_gap)) in (1_u8..).zip(&history) {
            let (mut snapshot, segment) = (add_snapshot(&mut fixture, number, flaw), 3 * u32::from(number));
            snapshot.wal = Some(WalRange { first: segment_name(1, segment), last: segment_name(1, segment), stop_lsn: 0 });
            fixture.put(keys::snapshot(snapshot.id), &snapshot);
            for offset in (0..3).filter(|offset| *offset != 1 || !has_gap) {
                fixture.archive(1, segment + offset, snapshot.finished_at + 1, snapshot.finished_at + 1);
            }
        }
        let is_usable = |(flaw, _): &(&str, bool)| !["partial", "root"].contains(flaw);
        let resolved = fixture.resolve(json!({"to": "/srv"}), None);
        prop_assert_eq!(resolved.is_ok(), history.iter().any(is_usable));
        if let Ok(resolved) = resolved {
            let chosen = resolved.jobs[0].point.snapshot;
            let (index, after_gaps) = (usize::from(chosen.0[0]) - 1, history.iter().rposition(|(_, has_gap)| *has_gap).map_or(0, |last| last + 1));
            prop_assert_eq!(index >= after_gaps, history[after_gaps..].iter().any(is_usable));
            let limit = replay_limit(&fixture.kv, &TailSpans::default(), chosen).unwrap().unwrap();
            prop_assert_eq!(limit.gap.is_some(), index < after_gaps);
            let words = FLAWS.iter().find(|(flaw, _)| *flaw == history[index].0).map_or("", |(_, words)| words);
            prop_assert!(resolved.warnings.join("\n").contains(words));
        }
    }

    #[test]
    fn entry_points_agree_and_report_every_delivered_flaw(
        history in prop::collection::vec(0..FLAWS.len() + 2, 1..8),
        at in prop::option::of(100_000..NOW),
    ) {
        let flaw_of = |number: u8| FLAWS.get(history[usize::from(number) - 1]).copied().unwrap_or_default();
        let mut fixture = Fixture::new("files");
        let numbers = (1..=history.len() as u8).rev();
        let snapshots = Vec::from_iter(numbers.map(|number| add_snapshot(&mut fixture, number, flaw_of(number).0)));
        let source = &fixture.source.source;
        let facts = SnapshotFacts::read(&fixture.kv, source).unwrap();
        let wire = snapshots.iter().map(|snapshot| snapshot_with_findings(snapshot, &facts, 0));
        let rows = Vec::from_iter(wire.map(|snapshot| SnapshotRow::try_from(snapshot).unwrap()));

        let by_controller = |is_preview| {
            let step = from_value(json!({"source": source, "agent": "b", "to": "/srv"})).unwrap();
            let goal = Goal { at, is_preview, ..Goal::default() };
            let resolved = match resolve(&fixture.kv, &TailSpans::default(), &*empty_fleet(), &step, goal, NOW, UnixMillis::MAX) {
                // Known damage is refused after the selection, and the refusal names the snapshot.
                Err(Error::Refused(refusal)) if refusal.text.contains("had findings") => {
                    let is_named = |found: &&Snapshot| refusal.text.contains(&format!("snapshot {} of", found.id));
                    return Some((snapshots.iter().find(is_named)?.id.0[0], refusal.text));
                }
                other => other.ok()?,
            };
            Some((resolved.jobs[0].point.snapshot.0[0], resolved.warnings.join("\n")))
        };
        let by_client = |rule| {
            let choice = latest::choose(source, at.map_or(At::Latest, At::Time), rule, &rows).ok()?;
            Some((choice.snapshot.id.0[0], choice.note.unwrap_or_default()))
        };
        let choices = [by_controller(false), by_controller(true), by_client(LatestRule::WholeFiles), by_client(LatestRule::Files)];
        // Only the last one, an interactive restore of files, may use a partial snapshot.
        let compared = if snapshots.iter().any(|snapshot| snapshot.partial) { &choices[..3] } else { &choices[..] };
        let number_of = |choice: &Option<(u8, String)>| choice.as_ref().map(|(number, _)| *number);
        prop_assert!(compared.iter().all(|choice| number_of(choice) == number_of(&choices[0])), "{choices:?}");

        // The files of a consistent point, in a plan and in `restore --group`.
        let step = from_value(json!({"source": source, "agent": "b", "to": "/srv"})).unwrap();
        let point = RecoveryPoint { source: source.clone(), snapshot: snapshots[0].id, at: NOW, measured_from: NOW };
        let in_plan = first_covering(&fixture.kv, |found| Ok(found.started_at), &step, &point, at.unwrap_or(0)).unwrap();
        let in_group = latest::first_covering(&rows, |row| row.sequence * 100_000, at.unwrap_or(0));
        prop_assert_eq!(in_plan.map(|point| point.snapshot), in_group.map(|row| row.id));

        let newest = snapshots.iter().find(|snapshot| at.is_none_or(|at| snapshot.finished_at <= at));
        for (number, reasons) in choices.iter().flatten() {
            let newest = newest.unwrap().id.0[0];
            prop_assert!(reasons.contains(flaw_of(*number).1), "{number}: {reasons}");
            prop_assert!(*number == newest || (*number < newest && !reasons.is_empty() && !flaw_of(newest).0.is_empty()));
        }
    }
}
