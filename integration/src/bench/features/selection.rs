//! Parses the list of cases, sizes and links to measure.

use super::case::{Link, Size};
use anyhow::ensure;

/// What a run measures: every combination of these.
#[derive(Debug)]
pub(super) struct Selection {
    pub cases: Vec<String>,
    pub sizes: Vec<Size>,
    pub links: Vec<Link>,
}

impl Selection {
    /// Parses words that are separated by commas. A word is a size, a link, one of `names`, or the first words of some
    /// names. If the list has no word for one of the three, all its values are selected.
    pub fn parse(list: &str, names: &[String]) -> anyhow::Result<Self> {
        let words: Vec<&str> = list.split(',').filter(|word| !word.is_empty()).collect();
        let mut known = names.to_vec();
        known.extend(Size::ALL.map(|size| size.name().to_owned()));
        known.extend(Link::ALL.map(|link| link.name().to_owned()));
        for word in &words {
            ensure!(
                known.iter().any(|name| selects(word, name)),
                "{word:?} is not a case, a size or a link; choose from: {}",
                known.join(", ")
            );
        }
        let is_listed = |name: &str| words.iter().any(|word| selects(word, name));
        Ok(Self {
            cases: listed_or_all(names, |name| is_listed(name.as_str())),
            sizes: listed_or_all(&Size::ALL, |size| is_listed(size.name())),
            links: listed_or_all(&Link::ALL, |link| is_listed(link.name())),
        })
    }
}

fn selects(word: &str, name: &str) -> bool {
    name.strip_prefix(word)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
}

fn listed_or_all<T: Clone>(all: &[T], is_listed: impl Fn(&T) -> bool) -> Vec<T> {
    let mut values = all.to_vec();
    if values.iter().any(&is_listed) {
        values.retain(is_listed);
    }
    values
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_select_cases_sizes_and_links() {
        let names = ["files-ls", "files-diff", "git-ref"].map(String::from);
        let all = Selection::parse("", &names).unwrap();
        assert_eq!(all.cases, names);
        assert_eq!(all.links, Link::ALL);

        let some = Selection::parse("far,files", &names).unwrap();
        assert_eq!(some.cases, ["files-ls", "files-diff"]);
        assert_eq!(some.sizes, Size::ALL);
        assert_eq!(some.links, [Link::Far]);

        assert!(Selection::parse("files-l", &names).is_err());
    }
}
