//! Previews and applies a set of documents without printing or prompting. `apply`, `diff -f`, `store add`, `policy set`
//! and the console share this code.

use super::{
    BucketCredentials, Subject, check_run_after, difference, fetch_current, json, outcome_of, put,
    warnings::Current,
};
use crate::{
    cluster::{Cluster, Control},
    commands::stores,
    document::Document,
    effects::{
        Effect,
        retention::{self, RetentionPreview},
    },
};
use holdfast_core::{ErrorKind, Fault, Name, Result, fault::invalid};
use holdfast_proto::v1;
use serde::Serialize;
use std::collections::BTreeMap;

/// Documents to apply, in the order that `document::parse` returns.
#[derive(Clone, Default)]
pub(crate) struct ChangeSet {
    pub(crate) documents: Vec<Document>,
    /// New credentials by store name. The store's document must specify `credentials: stored`.
    pub(crate) credentials: BTreeMap<Name, BucketCredentials>,
    /// Whether a source may be replaced by one of another kind.
    pub(crate) change_kind: bool,
}

/// The change that applying one document would make. It contains no secrets.
#[derive(Serialize)]
pub(crate) struct Change {
    #[serde(flatten)]
    pub(super) subject: Subject,
    /// The kind and name, such as `policy standard`.
    #[serde(skip)]
    pub(crate) title: String,
    /// `created`, `changed` or `unchanged`.
    pub(crate) change: &'static str,
    pub(crate) before: Option<serde_json::Value>,
    pub(crate) after: serde_json::Value,
    /// A title line, then the YAML lines, each marked with `+`, `-` or a space. Empty if the document is unchanged.
    #[serde(skip)]
    pub(crate) diff: String,
    /// How the change reduces protection.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) warnings: Vec<Effect>,
    /// The controller's remarks, including what it did not test.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) notes: Vec<String>,
    #[serde(skip)]
    may_change_retention: bool,
}

/// The result of applying one document.
#[derive(Serialize)]
pub(crate) struct Applied {
    #[serde(flatten)]
    pub(super) subject: Subject,
    #[serde(skip)]
    pub(crate) title: String,
    /// `created`, `changed` or `unchanged`.
    pub(crate) outcome: &'static str,
    /// How the change reduces protection.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) warnings: Vec<Effect>,
}

/// The documents that took effect, and the error that stopped the remaining ones.
#[derive(Default)]
pub(crate) struct Outcome {
    pub(crate) applied: Vec<Applied>,
    pub(crate) error: Option<Fault>,
}

impl Change {
    /// The warnings for a person. `has_preview` is set if a preview of retention accompanies them.
    pub(crate) fn shown_warnings(&self, has_preview: bool) -> Vec<&str> {
        let shown = self.warnings.iter().filter(|effect| effect.is_shown(has_preview));
        shown.map(Effect::as_str).collect()
    }
}

impl ChangeSet {
    pub(crate) fn new(documents: Vec<Document>) -> Self {
        Self {
            documents,
            ..Self::default()
        }
    }

    /// Returns one change per document, after the controller has checked the stores and policies. Changes nothing.
    pub(crate) async fn preview(&self, cluster: &Cluster) -> Result<Vec<Change>> {
        let mut changes = self.changes(cluster).await?;
        for (document, change) in self.documents.iter().zip(&mut changes) {
            let checked = self.check(cluster, document).await?;
            change.notes = checked.notes;
            if checked.changes_credentials && change.before.is_some() {
                change.change = "changed";
            }
        }
        Ok(changes)
    }

    /// What retention deletes after `changes`. The controller is asked only if one of them can change retention.
    pub(crate) async fn preview_retention(
        &self,
        cluster: &Cluster,
        changes: &[Change],
    ) -> Result<Option<RetentionPreview>> {
        if !changes.iter().any(|change| change.may_change_retention) {
            return Ok(None);
        }
        retention::of_documents(cluster, &self.documents).await
    }

    /// Returns one change per document, without the controller's checks.
    pub(crate) async fn changes(&self, cluster: &Cluster) -> Result<Vec<Change>> {
        self.compare(&self.validate(cluster).await?)
    }

    /// Applies the documents in order, until one is refused. `changes` is the result of [`Self::changes`]. `announce` is
    /// called before each document is sent, and again with the warnings of a store's admission test.
    pub(crate) async fn apply(
        &self,
        cluster: &Cluster,
        changes: Vec<Change>,
        announce: fn(&Change),
    ) -> Result<Outcome> {
        let mut result = Outcome::default();
        for (document, mut change) in self.documents.iter().zip(changes) {
            announce(&change);
            let sent = match document {
                Document::Store(store) => {
                    let sent = stores::put(cluster, store, self.credentials.get(&store.name)).await;
                    sent.map(|(outcome, findings)| {
                        let announced = std::mem::replace(&mut change.warnings, Effect::all(findings));
                        announce(&change);
                        change.warnings.splice(..0, announced);
                        outcome_of(outcome)
                    })
                }
                other => put(cluster, other).await,
            };
            match sent {
                Ok(outcome) => result.applied.push(Applied {
                    subject: change.subject,
                    title: change.title,
                    outcome,
                    warnings: change.warnings,
                }),
                Err(fault) => {
                    result.error = Some(fault);
                    break;
                }
            }
        }
        Ok(result)
    }

    /// The titles of the documents that can block a server's commits.
    pub(super) async fn blocking_titles(&self, cluster: &Cluster) -> Result<Vec<String>> {
        let current = self.validate(cluster).await?;
        let mut titles = Vec::new();
        for document in &self.documents {
            if current.blocks_commits(document)? {
                titles.push(document.title());
            }
        }
        Ok(titles)
    }

    /// Runs the checks that concern the whole set, and returns the existing resources.
    async fn validate(&self, cluster: &Cluster) -> Result<Current> {
        check_run_after(cluster, &self.documents).await?;
        super::references::check(cluster, &self.documents).await?;
        let current = fetch_current(cluster, &self.documents).await?;
        if !self.change_kind {
            current.check_kinds(&self.documents)?;
        }
        Ok(current)
    }

    pub(super) fn compare(&self, current: &Current) -> Result<Vec<Change>> {
        let compare = |document: &Document| {
            let before = current.documents.get(&document.title());
            let diff = difference(before, document)?;
            Ok(Change {
                subject: Subject::of(document),
                title: document.title(),
                change: outcome_of((before.is_none(), !diff.is_empty())),
                before: before.map(json).transpose()?,
                after: json(document)?,
                diff,
                warnings: current.losses(document, &self.documents)?,
                notes: Vec::new(),
                may_change_retention: current.may_change_retention(document)?,
            })
        };
        self.documents.iter().map(compare).collect()
    }

    /// Asks the controller whether it would accept a document.
    async fn check(&self, cluster: &Cluster, document: &Document) -> Result<v1::CheckSettingsResponse> {
        let unchecked = || v1::CheckSettingsResponse {
            notes: vec!["the controller checks this document only when it is applied".into()],
            changes_credentials: false,
        };
        let mut request = v1::CheckSettingsRequest::default();
        match document {
            Document::Store(store) => {
                request.store = Some(stores::put_request(store, self.credentials.get(&store.name))?);
            }
            Document::Policy(policy) => request.policy = policy.to_json().map_err(invalid)?,
            _ => return Ok(unchecked()),
        }
        for other in &self.documents {
            if let Document::Store(store) = other {
                request.planned_sites.push(store.site.to_string());
            }
        }
        match cluster.call(Control::check_settings, &request).await {
            Err(fault) if fault.kind == ErrorKind::Unsupported && self.credentials.is_empty() => {
                Ok(unchecked())
            }
            checked => checked,
        }
    }
}
