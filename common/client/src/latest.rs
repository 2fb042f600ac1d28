//! Which snapshot is meant where none is named, and what is to be said of that.

use crate::{
    address::At,
    error::{Result, fault},
    format::{count_of, short_time},
    rows::SnapshotRow,
};
use holdfast_core::{ErrorKind, SourceRef};
use holdfast_restore::latest::{Candidate, Wanted, latest};

/// The snapshot that was chosen.
#[derive(Debug)]
pub struct Choice {
    pub snapshot: SnapshotRow,
    /// The same in words, where people should know something before they rely on it: behind "taking …".
    pub note: Option<String>,
}

/// Chooses among a source's snapshots, which are sorted newest first.
pub fn choose(source: &SourceRef, at: At, wanted: Wanted, all: &[SnapshotRow]) -> Result<Choice> {
    let is_in_time = |row: &SnapshotRow| match at {
        At::Latest => true,
        At::Time(time) => row.finished_millis <= time,
        At::Snapshot(id) => row.id == id,
    };
    let visible = || all.iter().filter(|row| row.state == "visible");
    let fitting: Vec<&SnapshotRow> = visible().filter(|row| is_in_time(row)).collect();
    let candidates: Vec<Candidate> = fitting
        .iter()
        .map(|row| Candidate {
            finished_at: row.finished_millis,
            files: row.stats.as_ref().map(|stats| stats.files),
            partial: row.partial,
        })
        .collect();
    if let Some(place) = latest(&candidates, wanted) {
        return Ok(Choice {
            snapshot: fitting[place].clone(),
            note: note(fitting[place], fitting[0]),
        });
    }
    Err(match visible().next() {
        Some(other) => fault(
            ErrorKind::NotFound,
            format!("no complete snapshot of {source} matches"),
        )
        .with_hint(format!(
            "choose one: holdfastctl get snapshots {source}, for example {source}@{}",
            other.id
        )),
        None => fault(ErrorKind::NotFound, format!("{source} has no snapshot")).with_hint(format!(
            "holdfastctl get sources, then: holdfastctl backup run {source} --wait"
        )),
    })
}

fn note(chosen: &SnapshotRow, newest: &SnapshotRow) -> Option<String> {
    let (id, at) = (chosen.id, short_time(chosen.finished_millis));
    let stats = |row: &SnapshotRow| row.stats.clone().unwrap_or_default();
    let (has, had) = (stats(newest).files, stats(chosen).files);
    if chosen.id == newest.id {
        let unreadable = count_of(stats(chosen).unreadable, "path");
        return chosen.partial.then(|| {
            format!(
                "snapshot {id} from {at}, which is partial: {unreadable} could not be read (holdfastctl describe \
                 snapshots {id})"
            )
        });
    }
    let why = if newest.partial && has >= had / 2 {
        "is partial".to_owned()
    } else {
        format!(
            "has only {} compared with {had} in this one, which suggests an unmounted disk",
            count_of(has, "file")
        )
    };
    Some(format!(
        "snapshot {id} from {at}: the newest snapshot {why}; to use it anyway, specify {}@{}",
        newest.source, newest.id
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::{Stats, tests::snapshot};
    use holdfast_proto::v1;

    #[test]
    fn the_latest_is_visible_and_in_time_and_older_ones_are_named() {
        let source: SourceRef = "web1/a".parse().unwrap();
        let mut all = vec![snapshot(4), snapshot(3), snapshot(2), snapshot(1)];
        let files = |files| {
            let counted = v1::RunStats {
                files,
                ..v1::RunStats::default()
            };
            Some(Stats::from(counted))
        };
        all.iter_mut().for_each(|row| row.stats = files(40));
        all[0].partial = true;
        all[1].state = "deleted".into();
        let choose = |at, wanted, all: &[SnapshotRow]| {
            let Choice { snapshot, note } = choose(&source, at, wanted, all)?;
            Ok::<_, holdfast_net::Fault>((snapshot.sequence, note.unwrap_or_default()))
        };
        let (taken, note) = choose(At::Latest, Wanted::Files, &all).unwrap();
        assert!(taken == 4 && note.contains("partial"), "{taken} {note}");
        for wanted in [Wanted::Cluster, Wanted::WholeFiles] {
            let (taken, note) = choose(At::Latest, wanted, &all).unwrap();
            let newest = format!("{source}@{}", all[0].id);
            assert!(
                taken == 2 && note.contains("partial") && note.ends_with(&newest),
                "{taken} {note}"
            );
        }
        let at = |time| choose(At::Time(time), Wanted::Files, &all);
        assert_eq!(at(1_999).unwrap(), (1, String::new()));
        assert_eq!(at(999).unwrap_err().kind, ErrorKind::NotFound);
        let fault = choose(At::Latest, Wanted::Files, &[]).unwrap_err();
        assert!(fault.hint.unwrap().contains("backup run"));

        all[0].stats = files(0);
        let (taken, note) = choose(At::Latest, Wanted::Files, &all).unwrap();
        assert!(taken == 2 && note.contains("0 files"), "{taken} {note}");
    }
}
