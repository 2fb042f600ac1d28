//! The settings in a source document.

use holdfast_kind::document::{Document, Input, Narrowing, Setting, SourceSettings, check_on_change};
use serde::{Deserialize, Serialize};

pub(crate) const DOCUMENT: Document = Document {
    example: "{roots: [/srv]}",
    settings: &[
        Setting {
            is_required: true,
            ..Setting::new("roots", Narrowing::Selection).field(
                Input::Lines,
                "Paths",
                "One absolute path per line. `allow` in the host’s agent.toml must cover them.",
            )
        },
        Setting::exclude(),
        Setting::new(
            "cross_mounts",
            Narrowing::Feature("mounted file systems below the roots are no longer backed up"),
        )
        .field(
            Input::Flag,
            "Include file systems that are mounted below these paths",
            "",
        ),
        Setting::on_change("10s"),
    ],
    ..Document::DEFAULT
};

/// Maximum number of root paths, and of exclude patterns, in one source.
const LIST_MAX: usize = 256;
/// Maximum length of a path or pattern, equal to `PATH_MAX`.
const TEXT_MAX: usize = 4096;

/// The settings of a file source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// Absolute paths of the directories or files to back up.
    pub roots: Vec<String>,
    /// Patterns in gitignore's form, relative to each root.
    #[serde(default)]
    pub exclude: Vec<String>,
    /// Descend into other file systems that are mounted below a root.
    #[serde(default)]
    pub cross_mounts: bool,
    /// Back up when files have changed and then stayed unchanged for this duration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_change: Option<String>,
}

impl SourceSettings for Settings {
    fn validate(&self) -> Result<(), String> {
        let Self { roots, exclude, .. } = self;
        check_on_change(self.on_change.as_deref())?;
        if roots.is_empty() {
            return Err("`roots` is empty; specify at least one directory or file".into());
        }
        if roots.len() > LIST_MAX || exclude.len() > LIST_MAX {
            return Err(format!("more than {LIST_MAX} roots or patterns"));
        }
        for root in roots {
            if !root.starts_with('/') || root.len() > TEXT_MAX || root.contains('\0') {
                return Err(format!("root {root:?} is not an absolute path"));
            }
            if root.split('/').any(|part| part == ".." || part == ".") {
                return Err(format!("root {root:?} contains `.` or `..`"));
            }
        }
        if let Some((root, outer)) = find_nested_root(roots) {
            return Err(format!(
                "root {root:?} is inside root {outer:?}, which already includes it; remove it, and if another \
                 file system is mounted there, define a separate source or set `cross_mounts: true`"
            ));
        }
        match exclude
            .iter()
            .find(|pattern| pattern.is_empty() || pattern.len() > TEXT_MAX)
        {
            Some(pattern) => Err(format!("{pattern:?} is not a valid pattern")),
            None => Ok(()),
        }
    }
}

/// Finds a root that is inside another root or equal to it. Returns `(inner, outer)`.
fn find_nested_root(roots: &[String]) -> Option<(&str, &str)> {
    // Compare by components, since `/srv//a` equals `/srv/a`. After sorting, a root's first descendant follows it
    // directly.
    let mut sorted: Vec<(Vec<&str>, &str)> = roots
        .iter()
        .map(|root| {
            let names = root.split('/').filter(|name| !name.is_empty());
            (names.collect(), root.as_str())
        })
        .collect();
    sorted.sort();
    sorted.windows(2).find_map(|pair| match pair {
        [(outer, outer_root), (names, root)] if names.starts_with(outer) => Some((*root, *outer_root)),
        _ => None,
    })
}
