//! Tests the grouping of transactions, and the steps of an incident.

use super::*;
use crate::{
    Lsn, TimelineId,
    events::{burst::Lookahead, steps::Steps, tracker::Tracker, versions::RowChange},
};

/// Builds transactions from lines of the form `PAUSE_MS OPERATION TABLE [ROWS [FIRST [NEW]]]`. Every table has 5,000
/// rows, and `items` references `orders`. Without the number of the first one, the rows are in no order. An update moves
/// its last row to the number `NEW`.
fn commits(script: &[&str]) -> Vec<Commit> {
    let mut at = 1_000_000;
    let build = |(index, line): (usize, &&str)| {
        let words: Vec<_> = line.split(' ').collect();
        at += words[0].parse::<u64>().unwrap();
        let lsn = Lsn(index as u64);
        let mut commit = Commit::new(Mark { lsn, check: 0 }, index as u32, at);
        let (name, rows) = (
            words[2].as_bytes().to_vec(),
            words.get(3).map_or(0, |rows| rows.parse().unwrap()),
        );
        let mut table = TableChange {
            size: 5000,
            ..TableChange::default()
        };
        let places = Some(match words.get(4).map(|first| first.parse::<u16>().unwrap()) {
            Some(first) => [(0, (0, first)), (0, (0, first + rows as u16 - 1))],
            None => [(0, (index as u32 * 37 % 100, 1)); 2],
        });
        table.rows.last_version = words.get(5).map(|new| (0, (0, new.parse::<u16>().unwrap())));
        let mut lost = None;
        match words[1] {
            "insert" => table.rows.inserted = rows,
            "update" => (table.rows.updated, table.rows.updates) = (rows, places),
            "work" => {
                (table.rows.deleted, table.rows.updated) = (1, 1);
                table.rows.deletions = places;
            }
            "copy" => {
                (table.rows.inserted, table.rows.copied, table.loaded_files) =
                    (rows, rows, vec![name[0].into()])
            }
            "delete" => {
                table.rows.deleted = rows;
                table.rows.deletions = places;
                table
                    .references
                    .extend((name == b"items").then(|| b"orders".to_vec()));
            }
            operation => {
                commit.schema_change = Some(b"shop".to_vec());
                commit.drops_objects = matches!(operation, "drop" | "drop-constraint");
                table.is_altered = true;
                table.is_created = operation == "create";
                table.is_dropped = operation == "drop";
                table.is_truncated = operation == "truncate";
                lost = table
                    .is_dropped
                    .then_some(DamageKind::DropTable)
                    .or(table.is_truncated.then_some(DamageKind::Truncate));
            }
        }
        commit.lost.extend(lost.map(|kind| Damage {
            kind,
            name: name.clone(),
            rows: None,
            bytes: None,
        }));
        commit.tables.insert(name, table);
        commit
    };
    script.iter().enumerate().map(build).collect()
}

/// The group of each transaction.
fn assign(groups: &mut Groups, script: &[&str]) -> Vec<Option<Mark>> {
    let mut lookahead = Lookahead::default();
    commits(script)
        .into_iter()
        .for_each(|commit| lookahead.push(commit));
    std::iter::from_fn(|| lookahead.pop(true))
        .map(|(commit, shape)| groups.add(&commit, shape.as_ref()))
        .collect()
}

/// The line numbers of the members of each incident with several transactions.
fn incidents(script: &[&str]) -> Vec<Vec<usize>> {
    let mut groups = Groups::default();
    let assigned = assign(&mut groups, script);
    groups.close(|_| true);
    let closed = groups.take_closed().into_iter().filter(Group::is_incident);
    let members = |group: Group| {
        (0..script.len())
            .filter(|line| assigned[*line] == Some(group.first))
            .collect()
    };
    closed.map(members).collect()
}

/// The line numbers of the transactions in the group of `line`, whether or not that is an incident.
fn group_of(line: usize, script: &[&str]) -> Vec<usize> {
    let assigned = assign(&mut Groups::default(), script);
    let group = assigned[line].unwrap();
    let members = (0..script.len()).filter(|other| assigned[*other] == Some(group));
    members.collect()
}

const RESTORE: [&str; 12] = [
    "0 create other",
    "9 drop-constraint orders",
    "9 update users 1",
    "9 drop orders",
    "9 drop users",
    "9 create users",
    "9 create unrelated",
    "9 insert users 3",
    "9 copy users 1",
    "9 alter users",
    "9 copy users 1",
    "9 insert users 2000",
];

#[test]
fn a_restore_starts_at_its_first_drop_and_excludes_the_application() {
    assert_eq!(incidents(&RESTORE), [[1, 3, 4, 5, 8, 9]]);
}

#[test]
fn unrelated_work_is_never_grouped() {
    for script in [
        &["0 update a 5000", "1 update a 5000", "1 delete a 10"][..],
        &[
            "0 delete a 3000",
            "1 delete a 10",
            "1 delete a 1",
            "1 delete b 3000",
        ],
        &["0 delete items 3000", "1 delete orders 1"],
        &["1 update a 1"; 4000],
        &["0 delete items 3000", "6000 delete orders 3000"],
        &["0 truncate a", "1 copy a 5000", "1 truncate a", "1 drop b"],
        &["0 drop a", "6000 drop b", "1 create c", "1 copy c 10", "1 drop d"],
        &["0 delete a 1500", "1 insert a 1500", "1 delete a 1500"],
        &["1 delete a 1"; 2000],
        &["1 work a"; 5000],
        &["11000 delete a 500"; 9],
    ] {
        assert_eq!(incidents(script), Vec::<Vec<usize>>::new(), "{:?}", &script[..2]);
    }
}

#[test]
fn scripts_and_loops_are_grouped() {
    assert_eq!(
        incidents(&["0 delete items 3000", "9 delete orders 1000"]),
        [[0, 1]]
    );
    assert_eq!(
        incidents(&["0 truncate a", "9 insert a 1", "9 truncate b"]),
        [[0, 2]]
    );
    assert_eq!(incidents(&["1 delete a 1"; 2600]), [Vec::from_iter(0..2600)]);
    let mut script = vec!["100 delete a 20"; 60];
    (script[7], script[30], script[59]) = ("1 delete a 1", "1 update a 1", "4000 delete a 20");
    let members = (0..59).filter(|line| ![7, 30].contains(line));
    assert_eq!(incidents(&script), [Vec::from_iter(members)]);
}

#[test]
fn a_step_ends_where_another_transaction_wrote_to_its_tables() {
    let steps = |script: &[&str], target: usize, is_single| {
        let (commits, mut groups) = (commits(script), Groups::default());
        let mut tracker = Tracker::of_event(commits[target].mark, is_single);
        commits
            .iter()
            .zip(assign(&mut groups, script))
            .for_each(|(commit, group)| tracker.observe(commit, group));
        groups.close(|_| true);
        groups.take_closed().iter().for_each(|group| tracker.close(group));
        let steps = tracker.finish(TimelineId::FIRST, 0).unwrap().incident.steps;
        Vec::from_iter(steps.iter().map(|step| (step.first.0, step.last.0)))
    };
    assert_eq!(steps(&RESTORE, 1, false), [(1, 3), (4, 5), (8, 9)]);
    assert_eq!(steps(&RESTORE, 4, false), [(4, 5), (8, 9)]);
    assert_eq!(steps(&RESTORE, 4, true), [(4, 4)]);
    assert_eq!(steps(&RESTORE, 7, false), [(7, 7)]);
    assert_eq!(steps(&["1 delete a 1"; 9], 2, false), [(2, 2)]);
}

#[test]
fn a_burst_begins_and_ends_where_its_pace_changes() {
    let (application, fast) = (["700 delete a 1"; 6], ["1 delete a 1"; 1500]);
    let script = [&application[..], &fast, &["3000 delete a 1"], &fast, &application].concat();
    assert_eq!(incidents(&script), [Vec::from_iter(5..3007)]);
    assert_eq!(
        incidents(&[
            "0 update a 1000",
            "9 update a 1000",
            "9 update a 700",
            "9 update a 1"
        ]),
        [[0, 1, 2]]
    );
    assert_eq!(
        incidents(&["0 delete items 3000", "1 delete orders 10"]),
        [[0, 1]]
    );
}

#[test]
fn a_short_last_batch_does_not_join_the_updates_of_the_application() {
    let script = [
        "0 update a 1",
        "1 update a 1000 1",
        "1 update a 1000 1001",
        "1 update a 1",
        "1 update a 2 2001",
    ];
    assert_eq!(incidents(&script), [[1, 2, 4]]);
}

#[test]
fn a_short_last_batch_joins_the_batches_although_it_also_follows_the_application() {
    let script = [
        "0 update a 1 4000",
        "0 update a 1000 1",
        "0 update a 1000 1001",
        "0 update a 1 1999",
        "0 update a 3 2001",
    ];
    assert_eq!(incidents(&script), [[1, 2, 4]]);
}

#[test]
fn a_last_batch_joins_although_the_application_moved_its_only_row() {
    let script = [
        "0 update a 1 2001 6000",
        "1 update a 1000 1",
        "1 update a 1 6000 7000",
        "1 update a 1000 1001",
        "1 update a 1 7000 8000",
    ];
    assert_eq!(incidents(&script), [[1, 3, 4]]);
}

#[test]
fn a_loop_that_stalls_and_then_is_slower_is_one_group() {
    for interruption in [None, Some("300 update users 1")] {
        let pause = |row| match row {
            ..=40 => 1,
            41 => 300,
            _ => 60,
        };
        let mut script = Vec::from_iter((1..=50).map(|row| format!("{} update users 1 {row}", pause(row))));
        script.splice(40..40, interruption.map(String::from));
        let script = Vec::from_iter(script.iter().map(String::as_str));
        assert_eq!(group_of(10, &script), Vec::from_iter(0..script.len()));
    }
}

#[test]
fn the_last_row_of_a_loop_does_not_join_an_earlier_update_of_its_neighbour() {
    let mut script = vec![
        "0 update users 1 20".to_owned(),
        "120 update users 1 39 900".into(),
    ];
    script.extend((1..=38).map(|row| format!("{} update users 1 {row}", if row == 1 { 120 } else { 1 })));
    script.extend(
        [
            "0 update users 1 900",
            "0 update users 1 7",
            "0 update users 1 40",
        ]
        .map(String::from),
    );
    let last = script.len() - 1;
    script.extend(["120 update users 1 15", "120 update users 1 3"].map(String::from));
    let script = Vec::from_iter(script.iter().map(String::as_str));
    assert_eq!(group_of(10, &script), Vec::from_iter(2..=last));
}

#[test]
fn a_loop_that_becomes_faster_is_one_incident() {
    let lines = (1..=1500).map(|row| format!("{} delete a 1 {row}", if row < 1200 { 60 } else { 1 }));
    let lines = Vec::from_iter(lines);
    let script = Vec::from_iter(lines.iter().map(String::as_str));
    assert_eq!(incidents(&script), [Vec::from_iter(0..1500)]);
}

#[test]
fn a_step_ends_only_where_both_sides_wrote_the_same_row() {
    // Each transaction is selected or not, and moves a row from one line pointer to another.
    let steps = |moves: &[(bool, u16, u16)]| {
        let mut steps = Steps::by_row(&[]);
        for (mut commit, &(is_selected, from, to)) in
            commits(&vec!["1 update a 1"; moves.len()]).into_iter().zip(moves)
        {
            commit.tables.values_mut().for_each(|table| table.files.push(7));
            commit.written.entry(7).or_default().add(Some(&[RowChange {
                at: 0,
                old: Some((0, from)),
                new: Some((0, to)),
            }]));
            if is_selected {
                steps.add(&commit)
            } else {
                steps.interrupt(&commit)
            }
        }
        let lines = |places: BTreeSet<(u32, u32, u16)>| Vec::from_iter(places.iter().map(|place| place.2));
        Vec::from_iter(
            steps
                .finish()
                .1
                .into_iter()
                .map(|foreign| (lines(foreign.removed), lines(foreign.added))),
        )
    };
    // The other row passes through a place that the first transaction has vacated.
    assert_eq!(
        steps(&[
            (true, 1, 11),
            (false, 2, 1),
            (false, 1, 12),
            (true, 3, 13),
            (false, 4, 14)
        ]),
        [(vec![2], vec![12])]
    );
    assert_eq!(steps(&[(true, 1, 11), (false, 11, 12), (true, 3, 13)]).len(), 2);
    assert_eq!(
        steps(&[(true, 1, 11), (false, 2, 12), (true, 3, 13), (true, 12, 14)]).len(),
        2
    );
}
