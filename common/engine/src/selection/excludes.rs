//! Converts a source's exclude patterns, as users write them, into the rules for one root, and tracks which patterns
//! had an effect.

use holdfast_core::{
    Result, fault,
    limits::{EXCLUDE_RULE_LEN_MAX, EXCLUDE_RULES_MAX},
};
use holdfast_restore::ExcludeRules;
use std::{
    collections::BTreeSet,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

/// A source's patterns as written, each with a flag for whether it has matched below any root.
#[derive(Debug, Clone, Default)]
pub(super) struct Patterns(Arc<Vec<(String, AtomicBool)>>);

impl Patterns {
    pub fn new(patterns: &[String]) -> Self {
        let patterns = patterns.iter().cloned();
        Self(Arc::new(
            patterns.map(|pattern| (pattern, AtomicBool::default())).collect(),
        ))
    }

    /// Returns the patterns that have not matched so far.
    pub fn unused(&self) -> Vec<&str> {
        let patterns_where = |used: bool| {
            let patterns = self
                .0
                .iter()
                .filter(move |(_, is_used)| is_used.load(Relaxed) == used);
            patterns.map(|(pattern, _)| pattern.as_str())
        };
        // A duplicated pattern counts as used if any of its copies matched.
        let used: BTreeSet<&str> = patterns_where(true).collect();
        let unused: BTreeSet<&str> = patterns_where(false)
            .filter(|pattern| !used.contains(pattern))
            .collect();
        unused.into_iter().collect()
    }
}

/// The exclude rules of one root. The default excludes nothing.
#[derive(Debug, Clone, Default)]
pub struct Excludes {
    patterns: Patterns,
    /// Each pattern in gitignore syntax, relative to the root, in the order of `patterns`.
    lines: Vec<String>,
    rules: ExcludeRules,
}

impl Excludes {
    /// Compiles the patterns for one root. `roots` holds its path as written and with symbolic links resolved.
    /// `root_has_entry` reports whether a name exists in the root.
    pub(super) fn new(
        patterns: &Patterns,
        roots: [&Path; 2],
        root_has_entry: impl Fn(&Path) -> bool,
    ) -> Result<Self> {
        let lines = patterns
            .0
            .iter()
            .map(|(pattern, _)| ExcludeRules::line(pattern, roots, &root_has_entry));
        let lines: Vec<String> = lines.collect();
        let rules = ExcludeRules::new(lines.iter().map(String::as_str)).map_err(fault::invalid)?;
        Ok(Self {
            patterns: patterns.clone(),
            lines,
            rules,
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    /// Whether a path, relative to the root, is excluded. Marks the deciding pattern as used.
    pub(super) fn is_excluded(&self, path: &Path, is_dir: bool) -> bool {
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

    /// Returns the rules to record in the snapshot, and subtracts their size from `budget`. If they do not fit, returns
    /// the single rule `*`. A restore does not delete excluded files, so `*` protects every file that the real rules
    /// may have excluded.
    pub(super) fn recorded(&self, budget: &mut usize) -> Vec<String> {
        // Each rule's length prefix takes at most 2 bytes.
        let len: usize = self.lines.iter().map(|line| line.len() + 2).sum();
        let fits = self.lines.len() <= EXCLUDE_RULES_MAX
            && self.lines.iter().all(|line| line.len() <= EXCLUDE_RULE_LEN_MAX)
            && len <= *budget;
        if fits {
            *budget -= len;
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
    fn patterns_are_translated_to_gitignore_syntax() {
        let roots = [Path::new("/srv/team"), Path::new("/mnt/disk/team")];
        for (pattern, expected) in [
            // Patterns that mean the same as in .gitignore.
            ("*.tmp", "*.tmp"),
            ("/cache/", "/cache/"),
            ("a/b", "a/b"),
            ("\\#a", "\\#a"),
            ("!keep", "!keep"),
            ("/srv", "/srv"),
            ("/srv/teams/a", "/srv/teams/a"),
            // Patterns that are interpreted differently.
            ("#recycle", "\\#recycle"),
            ("!#recycle", "!#recycle"),
            ("./old", "/old"),
            ("././old/", "/old/"),
            ("!./old/keep", "!/old/keep"),
            ("/srv/team/thumbs", "/thumbs"),
            ("/srv//team/thumbs/", "/thumbs/"),
            ("!/srv/team/a/*.jpg", "!/a/*.jpg"),
            ("/mnt/disk/team/thumbs", "/thumbs"),
            // The root itself, which these patterns do not exclude.
            ("/srv/team/", "/srv/team/"),
            (".", "."),
        ] {
            assert_eq!(
                ExcludeRules::line(pattern, roots, |_| false),
                expected,
                "{pattern}"
            );
        }
        // The root has an entry named `srv`, so the pattern is taken as relative to the root.
        let root_has_entry = |name: &Path| name == Path::new("srv");
        assert_eq!(
            ExcludeRules::line("/srv/team/thumbs", roots, root_has_entry),
            "/srv/team/thumbs"
        );
        assert_eq!(
            ExcludeRules::line("/mnt/disk/team/thumbs", roots, root_has_entry),
            "/thumbs"
        );
    }

    #[test]
    fn unused_patterns_are_tracked() {
        let patterns = ["*.tmp", "#recycle", "old", "*.tmp", "!keep"].map(str::to_owned);
        let patterns = Patterns::new(&patterns);
        let roots = ["/a", "/b"].map(Path::new);
        let excludes_for = |root: &Path| Excludes::new(&patterns, [root, root], |_| false).unwrap();
        let (a, b) = (excludes_for(roots[0]), excludes_for(roots[1]));
        assert_eq!(patterns.unused(), ["!keep", "#recycle", "*.tmp", "old"]);
        assert!(a.is_excluded(Path::new("x/y.tmp"), false) && b.is_excluded(Path::new("#recycle"), true));
        assert!(!a.is_excluded(Path::new("keep"), false));
        assert_eq!(patterns.unused(), ["old"]);
    }

    #[test]
    fn oversized_rules_are_recorded_as_excluding_everything() {
        let patterns = Patterns::new(&["*.tmp".to_owned(), "#a".to_owned()]);
        let root = Path::new("/a");
        let rules = Excludes::new(&patterns, [root, root], |_| false).unwrap();
        let mut budget = 20;
        assert_eq!(rules.recorded(&mut budget), ["*.tmp", "\\#a"]);
        assert_eq!(budget, 8);
        assert_eq!(rules.recorded(&mut budget), ["*"]);
    }
}
