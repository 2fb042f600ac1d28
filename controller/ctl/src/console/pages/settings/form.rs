//! The input of a settings form, and its conversion from and to a document.

use super::{
    objects::{self, Kind, Object},
    schema,
};
use crate::{
    cluster::Cluster,
    commands::{
        apply::{self, BucketCredentials},
        get,
    },
    console::view::schedule,
};
use holdfast_core::{
    Result,
    fault::{conflict, invalid, not_found},
};
use minijinja::{Value, context, value::Serde};
use serde::Deserialize;
use serde_json::{Value as Json, json};
use std::collections::BTreeMap;
use zeroize::Zeroize as _;

/// The field with a bucket's secret key. It is never sent back to the browser.
const SECRET: &str = "secret";

/// The fields by name. Besides the settings of [`schema`] and a bucket's credentials, they are:
///
/// - `edit` and `version`: the existing object, and its version when the form was opened.
/// - `host` and `name`: the name of a new object.
/// - `type`: the kind of a source, or whether a store is a `directory`, `s3` or `azure`.
/// - `yaml`: the whole document, instead of the settings.
#[derive(Clone, Default, Deserialize)]
#[serde(transparent)]
pub(super) struct Input(BTreeMap<String, String>);

impl Drop for Input {
    fn drop(&mut self) {
        if let Some(secret) = self.0.get_mut(SECRET) {
            secret.zeroize();
        }
    }
}

impl Input {
    pub(super) fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    fn set(&mut self, name: &str, value: &str) {
        self.0.insert(name.into(), value.into());
    }

    /// The input with which a form opens.
    pub(super) async fn initial(cluster: &Cluster, kind: Kind, query: &Self) -> Result<Self> {
        let (mut input, name) = (Self::default(), query.get("edit"));
        if name.is_empty() {
            input.set("host", query.get("host"));
            input.set("type", query.get("type"));
            input.set("copy", "on");
            return Ok(input);
        }
        let object = objects::find(cluster, kind, name).await?;
        let object = object.ok_or_else(|| not_found(format!("{} {name} does not exist.", kind.name())))?;
        let document = &object.document;
        let source_kind = source_kinds().find(|key| document.get(key).is_some());
        input.set("edit", name);
        input.set("version", &object.version());
        input.set(
            "type",
            source_kind.or(bucket_scheme(document)).unwrap_or_default(),
        );
        input.set("current_policy", object.policy.as_deref().unwrap_or("none"));
        for setting in schema::of(kind) {
            input.set(&setting.0, &setting.read(document));
        }
        Ok(input)
    }

    /// The object that is edited, if any. Fails if it has changed, because the form would then undo that change.
    pub(super) async fn edited(&self, cluster: &Cluster, kind: Kind) -> Result<Option<Object>> {
        let name = self.get("edit");
        if name.is_empty() {
            return Ok(None);
        }
        match objects::find(cluster, kind, name).await? {
            Some(object) if object.version() == self.get("version") => Ok(Some(object)),
            _ => Err(conflict(format!(
                "{} {name} has been changed or deleted since this form was opened.",
                kind.name()
            ))
            .with_hint("Select \"Discard edits\" to load its current settings.")),
        }
    }

    /// The document as YAML. It retains the settings of the edited object that the form does not offer.
    pub(super) async fn text(&self, cluster: &Cluster, kind: Kind) -> Result<String> {
        let edited = self.edited(cluster, kind).await?;
        if let Some(yaml) = self.0.get("yaml") {
            return Ok(yaml.replace("\r\n", "\n"));
        }
        let name = self.get("name").trim();
        let mut document = match (edited, kind) {
            (Some(object), _) => object.document,
            (None, Kind::Source) => {
                let (name, source_kind) = (format!("{}/{name}", self.get("host")), self.get("type"));
                json!({ "kind": kind.name(), "name": name, source_kind: {} })
            }
            (None, _) => json!({ "kind": kind.name(), "name": name }),
        };
        for setting in schema::of(kind) {
            setting.write(&mut document, self.get(&setting.0))?;
        }
        let needs_credentials = bucket_scheme(&document).is_some() && document["credentials"].is_null();
        let mut settings = document.as_object().cloned().unwrap_or_default();
        if kind == Kind::Store {
            settings.entry("site").or_insert_with(|| document["name"].clone());
            if needs_credentials || self.credentials().is_some() {
                settings.insert("credentials".into(), holdfast_policy::STORED_CREDENTIALS.into());
            }
        }
        if document["keep"] == json!({}) {
            settings.remove("keep");
        }
        let mut settings: Vec<_> = settings.into_iter().collect();
        settings.sort_by_key(|(key, _)| (key != "kind", key != "name"));
        let parts = settings
            .into_iter()
            .map(|setting| serde_norway::to_string(&BTreeMap::from([setting])).map_err(invalid));
        parts.collect()
    }

    pub(super) async fn to_yaml(&self, cluster: &Cluster, kind: Kind) -> Result<Self> {
        let mut converted = self.clone();
        converted.set("yaml", &self.text(cluster, kind).await?);
        Ok(converted)
    }

    /// A bucket's new credentials, if any of their fields is filled in.
    pub(super) fn credentials(&self) -> Option<BucketCredentials> {
        let field = |name| self.get(name).trim().to_owned();
        let names = [
            "endpoint",
            "access_key_id",
            "region",
            "account",
            "virtual_hosted",
            SECRET,
        ];
        names
            .iter()
            .any(|name| !self.get(name).is_empty())
            .then(|| BucketCredentials {
                endpoint: field("endpoint"),
                access_key_id: field("access_key_id"),
                region: field("region"),
                virtual_hosted: !self.get("virtual_hosted").is_empty(),
                account: field("account"),
                secret: field(SECRET).into(),
                ..BucketCredentials::default()
            })
    }

    /// The fields that a page may contain.
    pub(super) fn public(&self) -> Value {
        let fields = self
            .0
            .iter()
            .filter(|(name, _)| ![SECRET, "csrf"].contains(&name.as_str()));
        Serde(fields.collect::<BTreeMap<_, _>>()).into()
    }

    /// The template values of the form. A list of choices that cannot be read is empty, so that the input is not lost.
    pub(super) async fn view(&self, cluster: &Cluster, kind: Kind) -> Value {
        let choices = match kind {
            Kind::Source => {
                let (agents, policies) =
                    tokio::join!(get::agents(cluster), objects::list(cluster, Kind::Policy));
                let with_login = holdfast_specs::all().filter(|kind| kind.protect.creates_login);
                let documents: BTreeMap<_, _> = holdfast_specs::all()
                    .map(|kind| (kind.name, &kind.document))
                    .collect();
                context! {
                    agents => agents.into_iter().flatten().map(|agent| agent.name).collect::<Value>(),
                    policies => policies.into_iter().flatten().map(|policy| policy.name).collect::<Value>(),
                    source_kinds => source_kinds().collect::<Value>(),
                    documents => Serde(documents),
                    protect_kinds => with_login.map(|kind| kind.name).collect::<Value>(),
                }
            }
            Kind::Policy | Kind::Store => {
                let stores = objects::list(cluster, Kind::Store).await.unwrap_or_default();
                let sites: Vec<&Json> = stores.iter().map(|store| &store.document["site"]).collect();
                context! { sites => Serde(sites) }
            }
        };
        let policies = match kind {
            Kind::Policy => apply::policies(cluster).await.unwrap_or_default(),
            Kind::Source | Kind::Store => Vec::new(),
        };
        let policy_words = schedule::find(&policies, self.get("edit"));
        context! { kind => Serde(kind), fields => self.public(), policy_words, ..choices }
    }
}

fn source_kinds() -> impl Iterator<Item = &'static str> {
    holdfast_specs::all().map(|kind| kind.name)
}

fn bucket_scheme(document: &Json) -> Option<&str> {
    let (scheme, _) = document["location"].as_str()?.split_once("://")?;
    (!matches!(scheme, "file" | "sftp")).then_some(scheme)
}
