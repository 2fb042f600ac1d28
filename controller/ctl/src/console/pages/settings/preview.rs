//! Builds the preview of a change: its diffs, warnings and equivalent commands. Nothing is applied.

use super::{
    form::Input,
    objects::{self, Kind},
};
use crate::{
    cluster::Cluster,
    commands::{
        apply::{BucketCredentials, ChangeSet, KEEP_WITH_KIT, change_set::Change},
        stores::add::copy_plan,
    },
    console::{
        http::failure::section,
        view::{
            command::{CommandLine, program},
            schedule,
        },
    },
    document::{self, Document},
};
use holdfast_core::{
    Result,
    fault::{conflict, invalid},
};
use holdfast_policy::StoreDocument;
use minijinja::{Value, context, value::Serde};

pub(super) struct Preview {
    pub(super) set: ChangeSet,
    /// One change for each document of the set.
    pub(super) changes: Vec<Change>,
    /// The template values.
    pub(super) view: Value,
}

pub(super) async fn create(cluster: &Cluster, kind: Kind, input: &Input) -> Result<Preview> {
    let mut set = ChangeSet::new(document::parse(&input.text(cluster, kind).await?)?);
    let (name, store) = match (&set.documents[..], kind) {
        ([Document::Source(source)], Kind::Source) => (source.name.to_string(), None),
        ([Document::Policy(policy)], Kind::Policy) => (policy.name.to_string(), None),
        ([Document::Store(store)], Kind::Store) => (store.name.to_string(), Some(store.clone())),
        _ => {
            return Err(invalid(format!(
                "Enter exactly one document of kind {}.",
                kind.name()
            )));
        }
    };
    let is_new = input.get("edit").is_empty();
    if !is_new && input.get("edit") != name {
        return Err(invalid("The name cannot be changed."));
    }
    let exists = || {
        conflict(format!("{} {name} already exists.", kind.name()))
            .with_hint("Choose another name, or edit the existing one.")
    };
    if is_new && objects::find(cluster, kind, &name).await?.is_some() {
        return Err(exists());
    }
    let (mut commands, mut not_copied) = (Vec::new(), Vec::new());
    if let Some(store) = store {
        if let Some(credentials) = input.credentials() {
            commands.push(credentials_command(&store, &credentials, is_new).text(cluster));
            set.credentials.insert(store.name.clone(), credentials);
        }
        if is_new && !input.get("copy").is_empty() {
            let plan = copy_plan(cluster, &store.site).await?;
            set.documents.extend(plan.policies);
            not_copied = plan.without_policy;
        }
    }
    let changes = set.preview(cluster).await?;
    let deletions = set.preview_retention(cluster, &changes).await;
    let has_preview = matches!(deletions, Ok(Some(_)));
    let deletions = section(deletions);
    // The object may have been created or edited while the preview was made.
    input.edited(cluster, kind).await?;
    if is_new && changes.first().is_some_and(|change| change.before.is_some()) {
        return Err(exists());
    }
    let documents: Vec<String> = set
        .documents
        .iter()
        .map(Document::to_yaml)
        .collect::<Result<_>>()?;
    commands.push(format!(
        "{} apply -f - <<'EOF'\n{}EOF",
        program(cluster),
        documents.join("---\n")
    ));
    let policy_words = match set.documents.first() {
        Some(Document::Policy(policy)) => Some(schedule::of_edited(cluster, policy).await),
        _ => None,
    };
    let view = context! {
        policy_words,
        deletions,
        kind => Serde(kind),
        name => name.clone(),
        fields => input.public(),
        changes => changes.iter().map(|change| change_view(change, has_preview)).collect::<Value>(),
        is_unchanged => changes.iter().all(|change| change.change == "unchanged"),
        not_copied => Serde(not_copied),
        credentials_reminder => (!set.credentials.is_empty()).then_some(KEEP_WITH_KIT),
        commands => Serde(commands),
    };
    Ok(Preview { set, changes, view })
}

fn change_view(change: &Change, has_preview: bool) -> Value {
    context! {
        title => change.title.clone(),
        change => change.change,
        // The first line is the title.
        lines => change.diff.lines().skip(1).map(str::to_owned).collect::<Value>(),
        warnings => Serde(change.shown_warnings(has_preview)),
        notes => Serde(&change.notes),
    }
}

/// The command that stores a bucket's credentials, which a document cannot contain. It prompts for the secret.
fn credentials_command(store: &StoreDocument, credentials: &BucketCredentials, is_new: bool) -> CommandLine {
    let mut command = CommandLine::new("store credentials", &[store.name.as_str()]);
    if is_new {
        command = CommandLine::new("store add", &[store.name.as_str(), &store.location]);
        command.option("site", store.site.as_str());
        // The documents that follow have the other settings and the policies.
        command.flag("no-copy", true);
        command.flag("offsite", store.offsite);
        command.flag("object-lock", store.object_lock);
    }
    command.option("endpoint", &credentials.endpoint);
    command.option("access-key-id", &credentials.access_key_id);
    command.option("region", &credentials.region);
    command.flag("virtual-hosted", credentials.virtual_hosted);
    command.option("account", &credentials.account);
    command
}
