//! `diff`: lists the differences between two snapshots.

pub(crate) mod growth;
mod text;

use super::{
    gather::{Collector, bounded},
    kind_and_size, modified_at, secrets,
};
use crate::{
    address::Address,
    cluster::Cluster,
    commands::data::Opener,
    output::{self, Format, columns, count_of},
};
use holdfast_client::latest::Purpose;
use holdfast_core::{ErrorKind, Fault, Result, fault::findings, message};
use holdfast_repo::Entry;
use holdfast_restore::{Change, Difference, Snapshot, TreeEntry, compare, shown};
use serde::Serialize;

/// Maximum number of bytes of text that `--text` collects.
const TEXT_MAX: usize = 256 << 20;

/// How text files are compared.
#[derive(Clone, Copy)]
pub(crate) struct TextOptions {
    pub show_secrets: bool,
}

/// One path that differs.
#[derive(Debug, Serialize)]
struct DifferenceRow {
    /// `added`, `removed` or `changed`.
    change: &'static str,
    path: String,
    /// The raw path in hex, if `path` does not represent it exactly.
    #[serde(skip_serializing_if = "Option::is_none")]
    path_hex: Option<String>,
    /// The attributes that changed: type, content, mode, owner or mtime.
    changed: Vec<&'static str>,
    before: Option<EntryState>,
    after: Option<EntryState>,
    /// The changed lines, with `--text`.
    #[serde(skip_serializing_if = "String::is_empty")]
    text: String,
}

/// The attributes of an entry in one of the snapshots.
#[derive(Debug, Serialize)]
struct EntryState {
    #[serde(rename = "type")]
    kind: &'static str,
    mode: String,
    uid: u32,
    gid: u32,
    size: u64,
    modified_at: String,
}

impl From<&Entry> for EntryState {
    fn from(entry: &Entry) -> Self {
        let (kind, size) = kind_and_size(&entry.kind);
        Self {
            kind,
            mode: format!("{:04o}", entry.mode),
            uid: entry.uid,
            gid: entry.gid,
            size,
            modified_at: modified_at(entry),
        }
    }
}

impl From<Difference> for DifferenceRow {
    fn from(difference: Difference) -> Self {
        match difference {
            Difference::Added(TreeEntry { path, entry }) => Self {
                text: String::new(),
                change: "added",
                path: shown(&path),
                path_hex: output::path_hex(&path),
                changed: Vec::new(),
                before: None,
                after: Some(EntryState::from(&entry)),
            },
            Difference::Removed(TreeEntry { path, entry }) => Self {
                text: String::new(),
                change: "removed",
                path: shown(&path),
                path_hex: output::path_hex(&path),
                changed: Vec::new(),
                before: Some(EntryState::from(&entry)),
                after: None,
            },
            Difference::Changed {
                path,
                before,
                after,
                change,
            } => Self {
                text: String::new(),
                change: "changed",
                path: shown(&path),
                path_hex: output::path_hex(&path),
                changed: changed_attributes(change),
                before: Some(EntryState::from(&before)),
                after: Some(EntryState::from(&after)),
            },
        }
    }
}

fn changed_attributes(change: Change) -> Vec<&'static str> {
    let Change {
        kind,
        content,
        mode,
        owner,
        mtime,
    } = change;
    let all = [
        (kind, "type"),
        (content, "content"),
        (mode, "mode"),
        (owner, "owner"),
        (mtime, "mtime"),
    ];
    all.into_iter()
        .filter(|(has_changed, _)| *has_changed)
        .map(|(_, name)| name)
        .collect()
}

columns! {
    row: DifferenceRow, list = "DifferenceList", name = row.path;
    let size = |state: &Option<EntryState>| {
        state
            .as_ref()
            .map_or_else(|| "-".into(), |s| output::bytes(s.size))
    };

    "CHANGE" => row.change,
    "PATH" => row.path,
    "DETAILS" => row.changed.join(","),
    wide:
    "SIZE" => size(&row.after),
    "OLD SIZE" => size(&row.before),
}

pub(crate) async fn run(
    cluster: &Cluster,
    before: &Address,
    after: &Address,
    text_options: Option<TextOptions>,
    only_sizes: bool,
    format: Format,
) -> Result<()> {
    let opener = Opener::new(cluster).await?;
    // Partial snapshots can be compared too.
    let needs_complete = false;
    let resolve = |address| cluster.resolve_to(Purpose::Examine, address, needs_complete);
    let before = opener.open(&resolve(before).await?).await?;
    let after = opener.open(&resolve(after).await?).await?;
    if only_sizes {
        let found = growth::measure(&before, &after).await?;
        output::print(&output::rows(&found.largest, format)?)?;
        message!("Total growth: {}", growth::signed(found.total));
        return verdict(found.differences);
    }
    let found = Collector::new();
    let rows = match text_options {
        None => {
            let mut sink = found.sink();
            let visit = move |difference: Difference| sink(DifferenceRow::from(difference));
            compare(&before, &after, visit).await?;
            bounded(found.take(), "differences")?
        }
        Some(options) => rows_with_text(&before, &after, options).await?,
    };
    if text_options.is_some() && matches!(format, Format::Table | Format::Wide) {
        for row in &rows {
            let changed = match row.changed.join(",") {
                changed if changed.is_empty() => changed,
                changed => format!(" ({changed})"),
            };
            output::print(&format!("{} {}{changed}\n{}", row.change, row.path, row.text))?;
        }
    } else {
        output::print(&output::rows(&rows, format)?)?;
    }
    let hides_secrets = text_options.is_some_and(|options| !options.show_secrets) && format != Format::Name;
    if hides_secrets && rows.iter().any(|row| row.text.contains(secrets::HIDDEN)) {
        message!("{}", secrets::NOTE);
    }
    verdict(rows.len())
}

fn verdict(differences: usize) -> Result<()> {
    match differences {
        0 => Ok(()),
        count => Err(findings(format!(
            "the snapshots differ in {}",
            count_of(count, "path")
        ))),
    }
}

/// Lists the differences together with the changed lines of text files.
async fn rows_with_text(
    before: &Snapshot,
    after: &Snapshot,
    options: TextOptions,
) -> Result<Vec<DifferenceRow>> {
    let found = Collector::new();
    compare(before, after, found.sink()).await?;
    let (mut rows, mut text_len) = (Vec::new(), 0);
    for difference in bounded(found.take(), "differences")? {
        let (path, old, new) = match &difference {
            Difference::Added(added) => (&added.path, None, Some(&added.entry)),
            Difference::Removed(removed) => (&removed.path, Some(&removed.entry), None),
            Difference::Changed {
                path,
                before,
                after,
                change,
            } if change.content || change.kind => (path, Some(before), Some(after)),
            // Only metadata changed, so there is no text to compare.
            Difference::Changed { path, .. } => (path, None, None),
        };
        let text = text::hunks(path, [(before, old), (after, new)], options.show_secrets).await?;
        text_len += text.len();
        if text_len > TEXT_MAX {
            let message = format!("the text differences exceed {} MiB", TEXT_MAX >> 20);
            return Err(Fault::new(ErrorKind::TooLarge, message)
                .with_hint("omit --text, and read single files with `cat`"));
        }
        rows.push(DifferenceRow {
            text,
            ..difference.into()
        });
    }
    Ok(rows)
}
