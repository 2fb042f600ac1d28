//! Parses a YAML file that contains documents of any kind, and sorts them into the order in which they are applied.

use super::{SourceDocument, bounds, mistakes};
use holdfast_core::fault::invalid;
use holdfast_policy::{GroupDocument, Policy, StoreDocument};
use holdfast_recovery::RecoveryPlan;
use serde::Deserialize;

/// A document of any kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Document {
    /// Data to back up.
    Source(Box<SourceDocument>),
    /// A backup schedule and retention rules.
    Policy(Box<Policy>),
    /// Sources that are backed up together.
    Group(Box<GroupDocument>),
    /// A secondary store.
    Store(Box<StoreDocument>),
    /// A recovery plan for an application.
    Plan(Box<RecoveryPlan>),
}

impl Document {
    /// Returns the kind and name, for display.
    pub fn title(&self) -> String {
        match self {
            Self::Source(source) => format!("source {}", source.name),
            Self::Group(group) => format!("group {}", group.name),
            Self::Store(store) => format!("store {}", store.name),
            Self::Plan(plan) => format!("plan {}", plan.name),
            Self::Policy(policy) => format!("policy {}", policy.name),
        }
    }

    /// Returns the document as YAML.
    pub fn to_yaml(&self) -> holdfast_core::Result<String> {
        match self {
            Self::Source(source) => source.to_yaml(),
            Self::Group(group) => serde_norway::to_string(group).map_err(invalid),
            Self::Store(store) => serde_norway::to_string(store).map_err(invalid),
            Self::Plan(plan) => serde_norway::to_string(plan).map_err(invalid),
            Self::Policy(policy) => serde_norway::to_string(policy).map_err(invalid),
        }
    }
}

/// The `kind` field of a document, which is read first to choose the document's type.
#[derive(Deserialize)]
struct KindField {
    #[serde(default)]
    kind: Option<String>,
}

fn is_group(kind: &str) -> bool {
    kind.eq_ignore_ascii_case("group")
}

fn is_store(kind: &str) -> bool {
    kind.eq_ignore_ascii_case("store")
}

fn is_plan(kind: &str) -> bool {
    kind.eq_ignore_ascii_case("recoveryplan") || kind.eq_ignore_ascii_case("plan")
}

fn is_policy(kind: &str) -> bool {
    kind.eq_ignore_ascii_case("policy")
}

/// Deserialises the documents of `text` without validating them, and stops after the first error. Empty documents, such
/// as after a trailing `---`, are skipped.
pub(super) fn read(text: &str) -> impl Iterator<Item = Result<Document, serde_norway::Error>> {
    let kinds =
        serde_norway::Deserializer::from_str(text).map(|part| Option::<KindField>::deserialize(part).ok());
    let mut kinds = kinds.fuse();
    // After an error, the parser would return the same error forever.
    let mut has_failed = false;
    let parts = serde_norway::Deserializer::from_str(text).enumerate();
    let documents = parts.map_while(move |(number, part)| {
        if has_failed {
            return None;
        }
        // `None` if the first pass has ended, has failed, found an empty document or found no `kind`.
        let kind = kinds.next().flatten().flatten().and_then(|kind| kind.kind);
        let document = if kind.as_deref().is_some_and(is_policy) {
            policy(part)
        } else if kind.as_deref().is_some_and(is_plan) {
            plan(part)
        } else if kind.as_deref().is_some_and(is_group) {
            group(part)
        } else if kind.as_deref().is_some_and(is_store) {
            store(part)
        } else {
            let source = Option::<SourceDocument>::deserialize(part);
            source
                .map(|source| source.map(Box::new).map(Document::Source))
                .or_else(|error| retry_as_other_kind(text, number, error))
        };
        has_failed = document.is_err();
        Some(document.transpose())
    });
    documents.flatten()
}

fn group(part: serde_norway::Deserializer<'_>) -> Result<Option<Document>, serde_norway::Error> {
    let group = Option::<GroupDocument>::deserialize(part)?;
    Ok(group.map(Box::new).map(Document::Group))
}

fn store(part: serde_norway::Deserializer<'_>) -> Result<Option<Document>, serde_norway::Error> {
    let store = Option::<StoreDocument>::deserialize(part)?;
    Ok(store.map(Box::new).map(Document::Store))
}

fn plan(part: serde_norway::Deserializer<'_>) -> Result<Option<Document>, serde_norway::Error> {
    let plan = Option::<RecoveryPlan>::deserialize(part)?;
    Ok(plan.map(Box::new).map(Document::Plan))
}

fn policy(part: serde_norway::Deserializer<'_>) -> Result<Option<Document>, serde_norway::Error> {
    let policy = Option::<Policy>::deserialize(part)?;
    Ok(policy.map(Box::new).map(Document::Policy))
}

/// Retries document `number`, which failed to parse as a source, as the kind that `error` names. A syntax error may
/// have prevented the first pass from reading `kind`.
fn retry_as_other_kind(
    text: &str,
    number: usize,
    error: serde_norway::Error,
) -> Result<Option<Document>, serde_norway::Error> {
    let message = error.to_string();
    let variant = message
        .split_once("unknown variant `")
        .and_then(|(_, rest)| rest.split_once('`'));
    let part = serde_norway::Deserializer::from_str(text).nth(number);
    match part {
        Some(part) if variant.is_some_and(|(kind, _)| is_policy(kind)) => policy(part),
        Some(part) if variant.is_some_and(|(kind, _)| is_group(kind)) => group(part),
        Some(part) if variant.is_some_and(|(kind, _)| is_store(kind)) => store(part),
        Some(part) if variant.is_some_and(|(kind, _)| is_plan(kind)) => plan(part),
        _ => Err(error),
    }
}

/// Parses and validates all documents in `text`.
pub fn parse(text: &str) -> holdfast_core::Result<Vec<Document>> {
    bounds::check(text)?;
    mistakes::refuse_tags(text)?;
    let listed = listed_documents(text)?;
    let text = listed.as_deref().unwrap_or(text);
    mistakes::refuse_empty_keys(text)?;
    let mut documents: Vec<Document> = Vec::new();
    for document in read(text) {
        let document = document.map_err(|error| mistakes::explain(text, &error))?;
        match &document {
            Document::Group(group) => group
                .check()
                .map_err(|error| invalid(format!("group {}: {error}", group.name)))?,
            Document::Store(store) => store
                .check()
                .map_err(|error| invalid(format!("store {}: {error}", store.name)))?,
            Document::Plan(plan) => plan
                .check()
                .map_err(|reason| invalid(format!("plan {}: {reason}", plan.name)))?,
            Document::Policy(policy) => policy
                .check()
                .map_err(|error| invalid(format!("policy {}: {error}", policy.name)))?,
            Document::Source(source) => {
                mistakes::refuse_misprints(text, source)?;
                source.check()?;
            }
        }
        documents.push(document);
    }
    sort_for_apply(documents)
}

/// Extracts the documents from the output of `get -o yaml` or `get -o json`. Returns `None` for any other text.
pub(super) fn listed_documents(text: &str) -> holdfast_core::Result<Option<String>> {
    #[derive(Deserialize)]
    struct List {
        items: Vec<Item>,
    }
    #[derive(Deserialize)]
    struct Item {
        document: serde_json::Value,
    }
    let mut documents = String::new();
    let parts = || serde_norway::Deserializer::from_str(text);
    // A deserialiser can be used only once, so each document is read twice: for its kind, then for its items.
    for (kind_reader, value_reader) in parts().zip(parts()) {
        let kind = KindField::deserialize(kind_reader)
            .ok()
            .and_then(|kind| kind.kind);
        if !kind.is_some_and(|kind| kind.ends_with("List")) {
            return Ok(None);
        }
        // Read a YAML value first, because it refuses duplicate keys. A JSON value would keep the last one.
        let value =
            serde_norway::Value::deserialize(value_reader).map_err(|error| invalid(error.to_string()))?;
        let Ok(list) = serde_norway::from_value::<List>(value) else {
            return Ok(None);
        };
        documents.extend(list.items.iter().map(|item| format!("---\n{}\n", item.document)));
    }
    Ok(Some(documents))
}

/// Sorts documents into the order in which they are applied, and refuses duplicates.
pub(super) fn sort_for_apply(mut documents: Vec<Document>) -> holdfast_core::Result<Vec<Document>> {
    let mut titles = std::collections::BTreeSet::new();
    if let Some(duplicate) = documents.iter().find(|document| !titles.insert(document.title())) {
        return Err(invalid(format!("{} is defined twice", duplicate.title())));
    }
    if documents.is_empty() {
        return Err(invalid("the input contains no document").with_hint(
            "a document starts with `kind:` and one of Source, Group, Policy, Store and RecoveryPlan",
        ));
    }
    // Sources refer to policies, and policies to sites. Apply referenced documents first, regardless of the input
    // order.
    documents.sort_by_key(|document| match document {
        Document::Store(_) => 0,
        Document::Policy(_) => 1,
        Document::Source(_) => 2,
        Document::Group(_) => 3,
        Document::Plan(_) => 4,
    });
    Ok(documents)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use holdfast_core::Result;

    /// Parses `text` and returns only its source documents.
    pub(crate) fn sources(text: &str) -> Result<Vec<SourceDocument>> {
        let documents = parse(text)?.into_iter();
        let sources = documents.filter_map(|document| match document {
            Document::Source(source) => Some(*source),
            Document::Plan(_) | Document::Group(_) | Document::Policy(_) | Document::Store(_) => None,
        });
        Ok(sources.collect())
    }

    const POLICY: &str = "kind: Policy\nname: nightly\nschedule: 30 2 * * *\nkeep:\n  daily: 7\n";

    #[test]
    fn one_file_may_contain_policies_and_sources() {
        let source = "kind: Source\nname: web1/a\npolicy: nightly\nfiles: {roots: [/srv]}\n";
        let both = parse(&format!("{source}---\n{POLICY}")).unwrap();
        assert_eq!(both[0].title(), "policy nightly");
        assert_eq!(both[1].title(), "source web1/a");
        for document in both {
            assert_eq!(parse(&document.to_yaml().unwrap()).unwrap(), [document]);
        }
        assert!(parse(&format!("{POLICY}---\n{POLICY}")).is_err());
    }

    #[test]
    fn an_unknown_kind_is_compared_with_all_kinds() {
        let fault = parse(&POLICY.replace("Policy", "Polcy")).unwrap_err();
        assert!(fault.message.contains("`RecoveryPlan`"), "{fault}");
        assert_eq!(fault.hint.unwrap_or_default(), "did you mean `Policy`?");
    }

    #[test]
    fn policy_errors_are_explained_like_source_errors() {
        for (wrong, right, expected, hint) in [
            ("shedule", "schedule", "line 3", "did you mean `schedule`?"),
            ("policy\n", "Policy\n", "line 1", "did you mean `Policy`?"),
            ("25 * * *", "2 * * *", "schedule", ""),
        ] {
            let fault = parse(&POLICY.replace(right, wrong)).unwrap_err();
            assert!(fault.message.contains(expected), "{fault}");
            assert_eq!(fault.hint.unwrap_or_default(), hint);
        }
        let fault = parse(&POLICY.replace("30 2 *", "* 2 *")).unwrap_err();
        assert!(
            fault.hint.unwrap_or_default().contains("quotes"),
            "{}",
            fault.message
        );
    }
}
