//! Writes the files of the new controller: its primary store, configuration and identity, and the administrator's
//! context. The identity is written last, so an installation without one is repeated in full.

use super::survey::{FoundStore, Place, Presence, Survey};
use crate::{
    cli::{PrimaryStoreArgs, ReplaceArgs},
    commands::{
        access::admin,
        init::{self, Layout},
        recover::rebuild,
        setup,
    },
    context::Context,
};
use holdfast_core::{
    Fault, Result, cluster_generation,
    fault::{conflict, invalid, io},
    message,
};
use holdfast_net::{
    address::with_port,
    client::{ClientTls, ConnectOptions, NewestGeneration, connect},
    durable,
    kit::{KIT_ADMIN, RecoveryKit},
    replacement::{PLAN_FILE, Plan, SecondaryStore},
    seed::ControllerIdentity,
};
use holdfast_policy::{STORED_CREDENTIALS, StoreDocument};
use holdfast_restore::OfflineRepository;
use holdfast_store::{BucketAddress, CredentialSource};
use rustix::fs::{Access, access};
use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use zeroize::Zeroizing;

/// The name of the plan's file once the replacement has finished.
const FINISHED_FILE: &str = "replaced.json";
/// Maximum size of the plan.
const PLAN_MAX: usize = 16 << 20;
/// Maximum size of a credentials file, or of a file that it names.
const CREDENTIALS_MAX: usize = 1 << 20;
/// An incarnation that no earlier certificate of an administrator has.
const UNUSED_INCARNATION: u32 = 1000;
/// How long to wait for an answer from the lost controller.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The files of the new controller.
pub(super) struct Installation {
    pub layout: Layout,
    pub plan: Plan,
    /// Whether an earlier run has finished, so that the controller already serves its agents.
    pub is_finished: bool,
}

impl Installation {
    /// Loads the installation of an earlier run; `None` if there is no controller in this directory.
    pub fn load(controller_dir: &Path, kit: &RecoveryKit) -> Result<Option<Self>> {
        let layout = Layout::of(controller_dir)?;
        if !ControllerIdentity::exists(&layout.identity) {
            return Ok(None);
        }
        let is_finished = !layout.identity.join(PLAN_FILE).exists();
        let file = plan_path(&layout, is_finished);
        let cluster = ControllerIdentity::load(&layout.identity)?.seed.cluster;
        if !file.exists() || cluster != kit.cluster {
            return Err(occupied(&layout));
        }
        let plan = serde_json::from_slice(&durable::read(&file, PLAN_MAX)?);
        Ok(Some(Self {
            plan: plan.map_err(invalid)?,
            layout,
            is_finished,
        }))
    }

    /// Checks this host, and then writes all files.
    pub async fn create(
        args: &ReplaceArgs,
        config_dir: &Path,
        kit: &RecoveryKit,
        survey: &Survey,
    ) -> Result<Self> {
        let mut layout = Layout::of(&args.controller_dir)?;
        if layout.has_catalog() {
            return Err(occupied(&layout));
        }
        let address = address(args, survey)?;
        let generation = next_generation(config_dir, kit, survey)?;
        let context = context(args, config_dir, kit, survey, Some(address.clone()))?;
        refuse_if_running(kit, survey, &address).await?;
        if !layout.config().exists() {
            setup::check_first_address(&address).map_err(|fault| {
                fault.with_hint("give this host that address, or pass another with --address")
            })?;
        }

        let bucket = prepare_primary(&mut layout, kit, survey).await?;
        if let Some((_, server)) = survey.signed() {
            layout.site = server.site.to_string();
        }
        layout.make_config_dir()?;
        durable::create_private_dir(&layout.identity)?;
        let (primary, primary_credentials) = match &bucket {
            Some(bucket) => (bucket.location.clone(), Some(bucket.credentials.clone())),
            None => (layout.store()?.display().to_string(), None),
        };
        context.save()?;
        let installation = Self {
            plan: plan(survey, &context, primary, primary_credentials)?,
            layout,
            is_finished: false,
        };
        installation.save_plan()?;
        let name = "ctl1".parse().map_err(invalid)?;
        let mut identity = init::controller_identity(kit, &name, generation)?;
        identity.seed.admin_public_keys = context.admin_public_keys;
        init::save_controller(&installation.layout, &identity, bucket.as_ref(), &address)?;
        Ok(installation)
    }

    /// Brings an earlier run's installation up to date with the stores that can be reached now.
    pub fn resume(
        mut self,
        args: &ReplaceArgs,
        config_dir: &Path,
        kit: &RecoveryKit,
        survey: &Survey,
    ) -> Result<Self> {
        let address = if Context::exists(config_dir) {
            None
        } else {
            Some(address(args, survey)?)
        };
        let context = context(args, config_dir, kit, survey, address)?;
        context.save()?;
        self.plan = Plan {
            origin: self.plan.origin,
            merged: self.plan.merged,
            ..plan(survey, &context, self.plan.primary, self.plan.primary_credentials)?
        };
        self.save_plan()?;
        Ok(self)
    }

    /// The lost controller's primary store, if it was found only after another store had taken its place.
    pub fn late_primary<'s>(&self, survey: &'s Survey) -> Option<&'s Place> {
        let primary = survey.primary()?;
        let is_in_use = primary.store.id() == self.plan.origin || primary.place.location == self.plan.primary;
        (!is_in_use).then_some(&primary.place)
    }

    pub fn save_plan(&self) -> Result<()> {
        let path = plan_path(&self.layout, self.is_finished);
        let bytes = serde_json::to_vec(&self.plan).map_err(invalid)?;
        durable::write(&path, &bytes, durable::PRIVATE_FILE)?;
        if self.layout.is_for_service() {
            self.layout.chown_file_to_service(&path)?;
        }
        Ok(())
    }

    /// Lets the controller serve its agents and run its duties.
    pub fn finish(&self) -> Result<()> {
        let dir = &self.layout.identity;
        let renamed = rustix::fs::rename(plan_path(&self.layout, self.is_finished), dir.join(FINISHED_FILE));
        renamed
            .map_err(std::io::Error::from)
            .and_then(|()| fs::File::open(dir)?.sync_all())
            .map_err(io(format!("rename {PLAN_FILE} in {}", dir.display())))
    }
}

fn plan_path(layout: &Layout, is_finished: bool) -> PathBuf {
    layout
        .identity
        .join(if is_finished { FINISHED_FILE } else { PLAN_FILE })
}

pub(super) fn occupied(layout: &Layout) -> holdfast_core::Fault {
    conflict(format!("{} already belongs to a controller", layout.config_dir.display())).with_hint(format!(
        "if that controller is lost, stop it, and move {} and {} elsewhere; otherwise choose another --controller-dir",
        layout.identity.display(),
        layout.data_dir().display()
    ))
}

/// The address of the new controller.
pub(super) fn address(args: &ReplaceArgs, survey: &Survey) -> Result<String> {
    let recorded = survey.signed().and_then(|(_, server)| server.address.as_ref());
    let address = args.address.as_ref().or(recorded).ok_or_else(|| {
        invalid("the stores do not record the controller's address")
            .with_hint("add --address HOST:PORT, with the address that the agents use")
    })?;
    with_port(address).map_err(Fault::from)
}

/// The generation of the new controller. Agents and contexts refuse one that is lower than a generation they have seen.
pub(super) fn next_generation(config_dir: &Path, kit: &RecoveryKit, survey: &Survey) -> Result<u32> {
    let in_context = NewestGeneration::default();
    in_context.load(config_dir, kit.cluster);
    let next = survey.generation().max(in_context.get().into()).saturating_add(1);
    match u32::try_from(next) {
        Ok(generation) if next <= cluster_generation::MAX => Ok(generation),
        _ => Err(conflict("the cluster has used all its generations")
            .with_hint("create a new cluster with `holdfastctl recover --rebuild`")),
    }
}

/// Refuses to replace a controller that still answers, because its agents and stores would be taken from it.
async fn refuse_if_running(kit: &RecoveryKit, survey: &Survey, address: &str) -> Result<()> {
    let identity = admin::issue(kit, KIT_ADMIN.parse().map_err(invalid)?, 1)?;
    let tls = ClientTls::for_renewal(&identity, kit.root.certificate())?;
    let options = ConnectOptions {
        connect_timeout: PROBE_TIMEOUT,
        ..ConnectOptions::default()
    };
    let mut addresses = vec![address.to_owned()];
    let recorded = survey.signed().and_then(|(_, server)| server.address.as_ref());
    addresses.extend(recorded.and_then(|recorded| with_port(recorded).ok()));
    addresses.dedup();
    for address in addresses {
        if connect(std::slice::from_ref(&address), &tls, &options)
            .await
            .is_ok()
        {
            let text = format!("a controller of this cluster is still running at {address}");
            return Err(conflict(text).with_hint("for an exercise, add --dry-run; otherwise stop it first"));
        }
    }
    Ok(())
}

/// Creates the administrator's context, or gives an existing one a valid certificate. Other copies of that
/// administrator's certificate remain valid, unless no store records which ones were revoked.
fn context(
    args: &ReplaceArgs,
    config_dir: &Path,
    kit: &RecoveryKit,
    survey: &Survey,
    address: Option<String>,
) -> Result<Context> {
    let existing = admin::load_admin_context(config_dir)?;
    if let Some(existing) = &existing {
        admin::check_same_cluster(kit, existing)
            .map_err(|fault| fault.with_hint("set HOLDFAST_CONFIG_DIR to another directory"))?;
    }
    let own = existing.as_ref().map(|context| context.tls.identity());
    let name = own.map_or(&args.admin, |identity| &identity.name).clone();
    admin::check_name(&name)?;
    let valid = survey.admin_incarnation(&name, kit).unwrap_or(UNUSED_INCARNATION);
    let incarnation = own.map_or(valid, |identity| identity.incarnation.max(valid));
    let addresses = match (address, &existing) {
        (Some(address), _) => vec![address],
        (None, existing) => existing
            .iter()
            .flat_map(|context| context.addresses.clone())
            .collect(),
    };
    let tls = admin::issue(kit, name, incarnation)?;
    admin::context_with(existing, config_dir.to_owned(), kit, tls, addresses)
}

fn plan(
    survey: &Survey,
    context: &Context,
    primary: String,
    primary_credentials: Option<PathBuf>,
) -> Result<Plan> {
    let mut stores = Vec::new();
    for (store, presence) in &survey.listed {
        if let Some(document) = &store.document {
            let (document, _) = settings_of(document, presence, survey)?;
            stores.push(SecondaryStore {
                document: serde_json::to_string(&document).map_err(invalid)?,
                name: document.name,
                id: store.id,
                secret: None,
            });
        }
    }
    let admin = context.tls.identity();
    Ok(Plan {
        admin: admin.name.clone(),
        admin_incarnation: admin.incarnation,
        agents: survey.agents().unwrap_or_default(),
        newest_settings: survey.signed().map(|(settings, _)| settings.head),
        stores,
        channels: survey.channels().into_iter().map(|(name, _)| name).collect(),
        primary,
        primary_credentials,
        origin: survey.best_origin().store.id(),
        merged: Vec::new(),
    })
}

/// The document and the stored credentials with which the controller reaches a secondary store where it was found.
pub(super) fn settings_of(
    recorded: &StoreDocument,
    presence: &Presence,
    survey: &Survey,
) -> Result<(StoreDocument, Option<Zeroizing<String>>)> {
    let mut document = recorded.clone();
    let Presence::Found {
        index,
        is_as_recorded,
    } = presence
    else {
        return Ok((document, None));
    };
    let place = &survey.found[*index].place;
    document.location.clone_from(&place.location);
    let secret = match &place.credentials {
        Some(CredentialSource::Text(text)) => Some(text.clone()),
        Some(CredentialSource::File(file)) if !is_as_recorded => {
            let text = inline_credentials(file)?;
            let setting = text
                .as_ref()
                .map_or(file.to_string_lossy(), |_| STORED_CREDENTIALS.into());
            document.credentials = Some(setting.into_owned());
            text
        }
        _ => None,
    };
    Ok((document, secret))
}

/// Converts a credentials file into stored credentials, because the controller's account may be unable to read it.
/// Returns `None` if it selects a role of this host, which only a file can do.
fn inline_credentials(file: &Path) -> Result<Option<Zeroizing<String>>> {
    let read = |path: &Path| durable::read_text(path, CREDENTIALS_MAX).map_err(Fault::from);
    // The parser's message could quote a secret.
    let parsed = read(file)?.parse::<toml::Table>();
    let mut settings = parsed.map_err(|_| invalid(format!("{} is not valid TOML", file.display())))?;
    if settings.contains_key("auth") {
        return Ok(None);
    }
    for (reference, inline) in [("ca_file", "ca"), ("private_key_file", "private_key")] {
        if let Some(toml::Value::String(path)) = settings.remove(reference) {
            // A relative path is looked up beside the credentials file first.
            let beside = file.with_file_name("").join(&path);
            let content = read(if beside.exists() { &beside } else { path.as_ref() })?;
            settings.insert(inline.into(), content.as_str().into());
        }
    }
    Ok(Some(Zeroizing::new(settings.to_string())))
}

/// The surviving primary store, if the new controller can use it where it is.
pub(super) fn usable_primary<'s>(layout: &Layout, survey: &'s Survey) -> Result<Option<&'s FoundStore>> {
    let Some(primary) = survey.primary() else {
        return Ok(None);
    };
    if primary.place.credentials.is_some() {
        return Ok(Some(primary));
    }
    let path = Path::new(&primary.place.location);
    let is_hidden = layout.is_for_service() && !init::is_visible(path);
    let is_overridden = layout.config().exists() && layout.store()? != path;
    let is_usable = access(path, Access::WRITE_OK).is_ok() && !is_hidden && !is_overridden;
    Ok(is_usable.then_some(primary))
}

/// Adopts the surviving primary store, or fills a new directory from another store. Returns the address of a bucket.
async fn prepare_primary(
    layout: &mut Layout,
    kit: &RecoveryKit,
    survey: &Survey,
) -> Result<Option<BucketAddress>> {
    let Some(primary) = usable_primary(layout, survey)? else {
        let origin = &survey.best_origin().store;
        let repository = OfflineRepository::open_keys(Arc::clone(origin), kit).await;
        // The merge repairs damaged objects from the other stores, and reports those that remain.
        rebuild::fill_primary(layout, origin, &repository?).await?;
        return Ok(None);
    };
    let location = &primary.place.location;
    message!("Using {location} as the primary store.");
    let Some(credentials) = primary.place.credentials_file() else {
        layout.store_dir = location.into();
        return Ok(None);
    };
    let bucket = PrimaryStoreArgs {
        store_dir: None,
        store: Some(location.clone()),
        credentials: Some(credentials.to_owned()),
        take_over: true,
    };
    init::prepare_bucket(layout, &bucket, kit.cluster).await
}
