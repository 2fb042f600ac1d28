//! Exclude rules in gitignore's form: backups leave out what they fit, and restores with `--delete` leave that alone.

use ignore::gitignore::{Gitignore, GitignoreBuilder};
use std::{collections::HashMap, path::Path};

/// The rules of one tree.
#[derive(Debug)]
pub struct ExcludeRules {
    matcher: Gitignore,
    /// Which rule a line is; of equal ones the first.
    numbers: HashMap<String, usize>,
}

/// What decided on a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Decision {
    /// The rule, by its place among all.
    pub rule: usize,
    /// Whether it leaves the path out; otherwise it takes it back in (`!`).
    pub leaves_out: bool,
}

impl Default for ExcludeRules {
    fn default() -> Self {
        Self {
            matcher: Gitignore::empty(),
            numbers: HashMap::new(),
        }
    }
}

impl ExcludeRules {
    /// Reads them, one line each.
    ///
    /// # Errors
    /// The line that is no pattern, and why.
    pub fn new<'l>(lines: impl IntoIterator<Item = &'l str>) -> Result<Self, String> {
        let mut builder = GitignoreBuilder::new("");
        let mut numbers = HashMap::new();
        for (number, line) in lines.into_iter().enumerate() {
            let added = builder.add_line(None, line);
            added.map_err(|error| format!("exclude rule {line:?}: {error}"))?;
            // The matcher names its rules without blanks at the end.
            let name = if line.ends_with("\\ ") {
                line
            } else {
                line.trim_end()
            };
            numbers.entry(name.to_owned()).or_insert(number);
        }
        let matcher = builder.build();
        let matcher = matcher.map_err(|error| format!("exclude rules: {error}"))?;
        Ok(Self { matcher, numbers })
    }

    /// A pattern in gitignore's form. What is meant otherwise there, and never so by people: `#name` is a comment, `./name`
    /// fits nothing, and a whole path below the root is looked for a second time below it. Such a path is still read like that
    /// where the root `has` its first name.
    #[must_use]
    pub fn line(pattern: &str, roots: [&Path; 2], has: impl Fn(&Path) -> bool) -> String {
        let (sign, written) = match pattern.strip_prefix('!') {
            Some(written) => ("!", written),
            None if pattern.starts_with('#') => return format!("\\{pattern}"),
            None => ("", pattern),
        };
        let path = Path::new(written);
        let first = path
            .components()
            .nth(1)
            .map(|name| Path::new(name.as_os_str()).to_owned());
        let below = if path.is_absolute() {
            let mut roots = roots.into_iter();
            let below = roots.find_map(|root| path.strip_prefix(root).ok());
            below.filter(|_| !first.is_some_and(|first| has(&first)))
        } else {
            path.strip_prefix(".").ok()
        };
        match below.and_then(Path::to_str) {
            Some(below) if !below.is_empty() => {
                let end = if written.ends_with('/') { "/" } else { "" };
                format!("{sign}/{below}{end}")
            }
            _ => pattern.to_owned(),
        }
    }

    /// Whether nothing can be left out.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.matcher.is_empty()
    }

    /// What decides on a path, which is relative to the tree; none when it is simply taken.
    #[must_use]
    pub fn decide(&self, path: &Path, is_dir: bool) -> Option<Decision> {
        let found = self.matcher.matched(path, is_dir);
        let leaves_out = found.is_ignore();
        let rule = found.inner().and_then(|rule| self.numbers.get(rule.original()))?;
        Some(Decision {
            rule: *rule,
            leaves_out,
        })
    }

    /// Whether a path is left out.
    #[must_use]
    pub fn leave_out(&self, path: &Path, is_dir: bool) -> bool {
        self.matcher.matched(path, is_dir).is_ignore()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_rule_that_fits_decides() {
        let rules = ExcludeRules::new(["*.tmp", "!keep.tmp", "/cache/ ", "*.tmp"]).unwrap();
        let decide = |path: &str, is_dir| {
            let decision = rules.decide(Path::new(path), is_dir);
            decision.map(|decision| (decision.rule, decision.leaves_out))
        };
        assert_eq!(decide("a/b.tmp", false), Some((0, true)));
        assert_eq!(decide("cache", true), Some((2, true)));
        assert_eq!(decide("cache", false), None);
        assert_eq!(decide("a/cache", true), None);
        let rules = ExcludeRules::new(["*.tmp", "!keep.tmp"]).unwrap();
        let kept = rules.decide(Path::new("keep.tmp"), false);
        assert_eq!(kept.map(|kept| (kept.rule, kept.leaves_out)), Some((1, false)));
        assert!(!rules.leave_out(Path::new("keep.tmp"), false));
        assert!(ExcludeRules::new(["a{b"]).unwrap_err().contains("a{b"));
    }
}
