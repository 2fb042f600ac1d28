//! Exclude rules as people write them, read for one root.

use crate::error::{AgentError, Result};
use holdfast_core::limits::{EXCLUDE_RULE_LEN_MAX, EXCLUDE_RULES_MAX};
use holdfast_restore::ExcludeRules;
use std::{
    collections::BTreeSet,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

/// A source's patterns as they were written, and which of them had an effect below any root.
#[derive(Debug, Clone, Default)]
pub(super) struct Patterns(Arc<Vec<(String, AtomicBool)>>);

impl Patterns {
    pub fn new(patterns: &[String]) -> Self {
        let patterns = patterns.iter().cloned();
        Self(Arc::new(
            patterns.map(|pattern| (pattern, AtomicBool::default())).collect(),
        ))
    }

    /// Those without effect so far.
    pub fn unused(&self) -> Vec<&str> {
        let with = |used: bool| {
            let patterns = self
                .0
                .iter()
                .filter(move |(_, is_used)| is_used.load(Relaxed) == used);
            patterns.map(|(pattern, _)| pattern.as_str())
        };
        // One that stands there twice had its effect.
        let used: BTreeSet<&str> = with(true).collect();
        let unused: BTreeSet<&str> = with(false).filter(|pattern| !used.contains(pattern)).collect();
        unused.into_iter().collect()
    }
}

/// The rules of one root; none unless it says otherwise.
#[derive(Debug, Default)]
pub struct Excludes {
    patterns: Patterns,
    /// Each pattern in gitignore's form, relative to the root.
    lines: Vec<String>,
    rules: ExcludeRules,
}

impl Excludes {
    /// Reads patterns for a root, which has these paths: as it is written, and without links.
    pub(super) fn new(patterns: &Patterns, roots: [&Path; 2], has: impl Fn(&Path) -> bool) -> Result<Self> {
        let lines = patterns
            .0
            .iter()
            .map(|(pattern, _)| ExcludeRules::line(pattern, roots, &has));
        let lines: Vec<String> = lines.collect();
        let rules = ExcludeRules::new(lines.iter().map(String::as_str)).map_err(AgentError::Invalid)?;
        Ok(Self {
            patterns: patterns.clone(),
            lines,
            rules,
        })
    }

    /// Whether nothing can be left out.
    pub(super) fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    /// Whether a path relative to the root is left out.
    pub(super) fn leave_out(&self, path: &Path, is_dir: bool) -> bool {
        let Some(decision) = self.rules.decide(path, is_dir) else {
            return false;
        };
        if let Some((_, is_used)) = self.patterns.0.get(decision.rule)
            && !is_used.load(Relaxed)
        {
            is_used.store(true, Relaxed);
        }
        decision.leaves_out
    }

    /// The rules as a snapshot records them, in what is left of `room`; what does not fit is said to leave out everything,
    /// so that no restore removes what it does not know of.
    pub(super) fn recorded(&self, room: &mut usize) -> Vec<String> {
        // Each has a length of at most 2 bytes.
        let len: usize = self.lines.iter().map(|line| line.len() + 2).sum();
        let fits = self.lines.len() <= EXCLUDE_RULES_MAX
            && self.lines.iter().all(|line| line.len() <= EXCLUDE_RULE_LEN_MAX)
            && len <= *room;
        if fits {
            *room -= len;
            self.lines.clone()
        } else {
            vec!["*".to_owned()]
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_mean_what_people_mean() {
        let roots = [Path::new("/srv/team"), Path::new("/mnt/disk/team")];
        for (pattern, expected) in [
            // As in .gitignore.
            ("*.tmp", "*.tmp"),
            ("/cache/", "/cache/"),
            ("a/b", "a/b"),
            ("\\#a", "\\#a"),
            ("!keep", "!keep"),
            ("/srv", "/srv"),
            ("/srv/teams/a", "/srv/teams/a"),
            // Not as there.
            ("#recycle", "\\#recycle"),
            ("!#recycle", "!#recycle"),
            ("./old", "/old"),
            ("././old/", "/old/"),
            ("!./old/keep", "!/old/keep"),
            ("/srv/team/thumbs", "/thumbs"),
            ("/srv//team/thumbs/", "/thumbs/"),
            ("!/srv/team/a/*.jpg", "!/a/*.jpg"),
            ("/mnt/disk/team/thumbs", "/thumbs"),
            // The root itself, which is not left out by this.
            ("/srv/team/", "/srv/team/"),
            (".", "."),
        ] {
            assert_eq!(
                ExcludeRules::line(pattern, roots, |_| false),
                expected,
                "{pattern}"
            );
        }
        // There is a /srv/team/srv.
        let has = |name: &Path| name == Path::new("srv");
        assert_eq!(
            ExcludeRules::line("/srv/team/thumbs", roots, has),
            "/srv/team/thumbs"
        );
        assert_eq!(ExcludeRules::line("/mnt/disk/team/thumbs", roots, has), "/thumbs");
    }

    #[test]
    fn patterns_without_effect_are_known() {
        let patterns = ["*.tmp", "#recycle", "old", "*.tmp", "!keep"].map(str::to_owned);
        let patterns = Patterns::new(&patterns);
        let roots = ["/a", "/b"].map(Path::new);
        let of = |root: &Path| Excludes::new(&patterns, [root, root], |_| false).unwrap();
        let (a, b) = (of(roots[0]), of(roots[1]));
        assert_eq!(patterns.unused(), ["!keep", "#recycle", "*.tmp", "old"]);
        assert!(a.leave_out(Path::new("x/y.tmp"), false) && b.leave_out(Path::new("#recycle"), true));
        assert!(!a.leave_out(Path::new("keep"), false));
        assert_eq!(patterns.unused(), ["old"]);
    }

    #[test]
    fn rules_that_do_not_fit_stand_for_everything() {
        let patterns = Patterns::new(&["*.tmp".to_owned(), "#a".to_owned()]);
        let root = Path::new("/a");
        let rules = Excludes::new(&patterns, [root, root], |_| false).unwrap();
        let mut room = 20;
        assert_eq!(rules.recorded(&mut room), ["*.tmp", "\\#a"]);
        assert_eq!(room, 8);
        assert_eq!(rules.recorded(&mut room), ["*"]);
    }
}
