//! `store add` and `store credentials`: build a store's document from options, and offer to copy the sources there.

use crate::{
    cli::settings::{AddStoreArgs, BucketArgs, StoreCredentialsArgs},
    cluster::Cluster,
    commands::{
        apply::{self, BucketCredentials, ChangeSet, KEEP_WITH_KIT},
        policy::set_given,
    },
    document::Document,
    output::count_of,
    prompt,
    rows::StoreRow,
};
use holdfast_core::{
    Name, Result, SourceRef,
    fault::{conflict, invalid, not_found},
    message,
};
use holdfast_net::durable;
use holdfast_policy::{Policy, STANDARD, STORED_CREDENTIALS, StoreDocument};
use holdfast_store::StoreKind;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The settings of a store's current credentials that are not secret.
pub(super) type Settings = BTreeMap<String, String>;

/// Maximum size of `--ca-file`, in bytes.
const CA_FILE_MAX: usize = 24 * 1024;
/// Maximum size of `--host-key` and `--ssh-key`, in bytes.
const KEY_FILE_MAX: usize = 16 * 1024;

/// The policy changes that copy all sources to a site.
#[derive(Default)]
pub(crate) struct CopyPlan {
    /// The default policy and the policies in use, each with the site added. Those that already name it are omitted.
    pub(crate) policies: Vec<Document>,
    /// Number of sources that use these policies.
    pub(crate) sources: usize,
    /// Sources that no policy copies.
    pub(crate) without_policy: Vec<SourceRef>,
}

pub(crate) async fn copy_plan(cluster: &Cluster, site: &Name) -> Result<CopyPlan> {
    let (sources, mut plan) = (apply::sources(cluster).await?, CopyPlan::default());
    for row in apply::policies(cluster).await? {
        let mut policy = Policy::from_json(&row.document_text).map_err(invalid)?;
        let name = policy.name.as_str();
        let users = sources
            .iter()
            .filter(|source| source.policy.as_deref() == Some(name))
            .count();
        if (users > 0 || name == STANDARD) && policy.all_sites().all(|listed| listed != site) {
            policy.sites.push(site.clone());
            plan.policies.push(Document::Policy(Box::new(policy)));
            plan.sources += users;
        }
    }
    let without_policy = sources.into_iter().filter(|source| source.policy.is_none());
    plan.without_policy = without_policy.map(|source| source.name).collect();
    Ok(plan)
}

pub(super) async fn add(cluster: &Cluster, args: &AddStoreArgs) -> Result<()> {
    let existing = find(cluster, &args.name).await?;
    let kept = existing
        .as_ref()
        .map(|row| row.settings.clone())
        .unwrap_or_default();
    let store = parse(document(args, existing.map(|row| row.document))?)?;
    let site = store.site.clone();
    let needs_credentials =
        has_credentials(&args.bucket) || (!store.is_directory() && store.credentials.is_none());
    let mut set = match needs_credentials {
        true => with_credentials(store, &args.bucket, &kept, &[])?,
        false => change_set(store)?,
    };
    let mut plan = copy_plan(cluster, &site).await?;
    let mut copies = args.yes || plan.policies.is_empty();
    if !copies && !args.no_copy && !args.change.dry_run && prompt::is_interactive() {
        // Report a wrong location or key before asking.
        set.preview(cluster).await?;
        let titles: Vec<String> = plan.policies.iter().map(Document::title).collect();
        copies = prompt::confirm(&format!(
            "Copy {} and future ones to this store? This adds site {site} to {}.",
            count_of(plan.sources, "existing source"),
            titles.join(", ")
        ))
        .await;
        // The policies may have changed while the question was open.
        plan = copy_plan(cluster, &site).await?;
    }
    if copies {
        set.documents.append(&mut plan.policies);
    }
    apply::submit(cluster, &set, args.change).await?;
    for policy in &plan.policies {
        message!(
            "note: {} does not copy to site {site}; to change that, repeat this command with --yes",
            policy.title()
        );
    }
    for source in plan.without_policy.iter().filter(|_| copies) {
        message!(
            "warning: source {source} has no policy, so no copy is required for it; assign one with: holdfastctl policy set NAME --source {source}"
        );
    }
    if copies && !args.change.dry_run {
        message!("Backups are copied in the background. To see the progress: holdfastctl get stores");
    }
    if !set.credentials.is_empty() {
        message!("{KEEP_WITH_KIT}");
    }
    Ok(())
}

pub(super) async fn replace_credentials(cluster: &Cluster, args: &StoreCredentialsArgs) -> Result<()> {
    let Some(mut row) = find(cluster, &args.name).await? else {
        return Err(not_found(format!("there is no store {}", args.name)).with_hint("holdfastctl get stores"));
    };
    set_given(&mut row.document, json!({"location": args.location}));
    let set = with_credentials(parse(row.document)?, &args.bucket, &row.settings, &args.unset)?;
    apply::submit(cluster, &set, args.change).await?;
    message!("{KEEP_WITH_KIT}");
    Ok(())
}

async fn find(cluster: &Cluster, name: &Name) -> Result<Option<StoreRow>> {
    let mut rows = super::list(cluster).await?.into_iter();
    Ok(rows.find(|row| row.document["name"] == name.as_str()))
}

/// Builds the document. An existing store keeps the settings that the options do not name.
fn document(args: &AddStoreArgs, existing: Option<Value>) -> Result<Value> {
    let name = &args.name;
    let mut store = existing
        .unwrap_or_else(|| json!({"kind": "Store", "name": name, "site": name, "location": args.location}));
    if store["location"].as_str().map(|old| old.trim_end_matches('/'))
        != Some(args.location.trim_end_matches('/'))
    {
        let text = format!("store {name} already exists at {}", store["location"]);
        return Err(conflict(text).with_hint("choose another name"));
    }
    let given = json!({
        "site": args.site,
        "offsite": args.offsite.then_some(true),
        "removable": args.removable.then_some(true),
        "object_lock": args.object_lock.then_some(true),
        "lock_for": args.lock_for,
        "max_lag": args.max_lag,
        "capacity": args.capacity,
        "bandwidth": args.bandwidth,
        "window": args.window,
    });
    set_given(&mut store, given);
    Ok(store)
}

fn parse(document: Value) -> Result<StoreDocument> {
    serde_json::from_value(document).map_err(invalid)
}

fn change_set(store: StoreDocument) -> Result<ChangeSet> {
    store
        .check()
        .map_err(|error| invalid(format!("store {}: {error}", store.name)))?;
    let mut set = ChangeSet::default();
    set.documents.push(Document::Store(Box::new(store)));
    Ok(set)
}

/// Like [`change_set`], and also reads new credentials for the store.
fn with_credentials(
    mut store: StoreDocument,
    bucket: &BucketArgs,
    kept: &Settings,
    unset: &[String],
) -> Result<ChangeSet> {
    store.credentials = Some(STORED_CREDENTIALS.into());
    let mut set = change_set(store.clone())?;
    let mut credentials = read_credentials(bucket, &store.location, kept)?;
    credentials.unset = unset.to_vec();
    set.credentials.insert(store.name, credentials);
    Ok(set)
}

pub(super) fn has_credentials(args: &BucketArgs) -> bool {
    *args != BucketArgs::default()
}

/// Reads the secret, unless a required setting is neither in `args` nor among those that the controller has `kept`.
pub(super) fn read_credentials(
    args: &BucketArgs,
    location: &str,
    kept: &Settings,
) -> Result<BucketCredentials> {
    let kind = StoreKind::of(location);
    if kind == Some(StoreKind::Sftp) {
        let ssh_key = args.ssh_key.as_ref().ok_or_else(missing_keys)?;
        let host_key = match &args.host_key {
            Some(file) => durable::read_text(file, KEY_FILE_MAX)?.to_string(),
            None if kept.contains_key("host_key") => String::new(),
            None => return Err(missing_keys()),
        };
        return Ok(BucketCredentials {
            host_key,
            secret: durable::read_text(ssh_key, KEY_FILE_MAX)?,
            ..BucketCredentials::default()
        });
    }
    let lacks = |option: &Option<String>, setting: &str| option.is_none() && !kept.contains_key(setting);
    let label = match kind == Some(StoreKind::S3) {
        _ if args.ssh_key.is_some() || lacks(&args.endpoint, "endpoint") => return Err(missing_endpoint()),
        true if lacks(&args.access_key_id, "access_key_id") => {
            return Err(invalid("an S3 bucket needs --access-key-id"));
        }
        false if lacks(&args.account, "account") => {
            return Err(invalid("an Azure container needs --account"));
        }
        true => "secret access key",
        false => "account key or SAS token",
    };
    let ca = match &args.ca_file {
        Some(file) => durable::read_text(file, CA_FILE_MAX)?.to_string(),
        None => String::new(),
    };
    Ok(BucketCredentials {
        endpoint: args.endpoint.clone().unwrap_or_default(),
        access_key_id: args.access_key_id.clone().unwrap_or_default(),
        region: args.region.clone().unwrap_or_default(),
        virtual_hosted: args.virtual_hosted,
        account: args.account.clone().unwrap_or_default(),
        secret: prompt::secret(label, "--secret-file", args.secret_file.as_deref())?,
        storage_class: args.storage_class.clone().unwrap_or_default(),
        sse: args.sse.clone().unwrap_or_default(),
        sse_kms_key_id: args.sse_kms_key_id.clone().unwrap_or_default(),
        sse_bucket_key: args.sse_bucket_key,
        encryption_scope: args.encryption_scope.clone().unwrap_or_default(),
        ca,
        ..BucketCredentials::default()
    })
}

fn missing_keys() -> holdfast_core::Fault {
    invalid("an SSH server needs --host-key and --ssh-key").with_hint(
        "--host-key is a copy of the server's /etc/ssh/ssh_host_ed25519_key.pub, and --ssh-key is a private key that \
         the server accepts",
    )
}

fn missing_endpoint() -> holdfast_core::Fault {
    invalid("a bucket needs --endpoint")
        .with_hint("for example, https://s3.REGION.amazonaws.com or https://ACCOUNT.blob.core.windows.net")
}
