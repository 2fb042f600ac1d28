//! `init`: writes the keys and configuration of a new cluster. The first controller creates the catalog when it starts.

mod bucket;
mod layout;
mod service;
mod store_dir;

pub(super) use layout::{Layout, SERVICE_CONFIG_DIR, SERVICE_USER, service_account};
pub(super) use service::is_visible;
pub(super) use store_dir::allow_writes;

use crate::{
    cli::{InitArgs, PrimaryStoreArgs},
    context::Context,
};
use holdfast_client::context::{KitRecord, Secrets};
use holdfast_core::{
    ClusterId, ErrorKind, Fault, Name, Result,
    fault::{self, invalid},
    message, shell,
};
use holdfast_net::{
    Identity, Role,
    address::with_port,
    durable,
    keys::{SealingKey, SigningKey, TlsKey},
    kit::RecoveryKit,
    pki::{HostNames, RootCa, TlsIdentity},
    seed::{ClusterSeed, ControllerIdentity},
};
use holdfast_store::BucketAddress;
use std::{
    fs,
    net::IpAddr,
    path::{Path, PathBuf},
};

/// The configuration is world-readable, because it contains no secrets.
const CONFIG_MODE: u32 = 0o644;

pub(crate) async fn run(config_dir: PathBuf, args: &InitArgs) -> Result<()> {
    let next_command = takeover_command(&args.primary);
    let next_command = next_command
        .as_deref()
        .unwrap_or("holdfastctl token create HOST --out HOST.token");
    create_and_report(config_dir, args, next_command).await
}

/// The command that imports the backups of the cluster whose bucket is taken over.
pub(super) fn takeover_command(args: &PrimaryStoreArgs) -> Option<String> {
    let (location, credentials) = args.store.as_ref().zip(args.credentials.as_ref())?;
    let credentials = credentials.to_string_lossy();
    args.take_over.then(|| {
        format!(
            "holdfastctl takeover --from {location} --credentials {} --kit OLD_KIT",
            shell::word(&credentials)
        )
    })
}

/// Creates a cluster and prints the next steps. `next_command` is the command to run once the controller has started.
pub(super) async fn create_and_report(
    config_dir: PathBuf,
    args: &InitArgs,
    next_command: &str,
) -> Result<()> {
    let created = create(config_dir, args).await?;
    report(args, &created, next_command);
    Ok(())
}

/// The files of a new cluster.
pub(super) struct CreatedCluster {
    layout: Layout,
    context: Context,
    /// Whether the service account exists, or none is needed.
    has_user: bool,
    /// Whether `controller.toml` was written; false if it already existed.
    wrote_config: bool,
    bucket: Option<BucketAddress>,
}

/// Writes the recovery kit, the controller's identity and configuration, and the administrator's context.
pub(super) async fn create(config_dir: PathBuf, args: &InitArgs) -> Result<CreatedCluster> {
    super::access::admin::check_name(&args.admin)?;
    let address = with_port(&args.address)?;
    let mut layout = Layout::of(&args.controller_dir)?;
    refuse_existing_keys(&config_dir, &layout, &args.recovery_kit)?;
    if let Some(dir) = &args.primary.store_dir {
        store_dir::prepare(&mut layout, dir)?;
    }
    let GeneratedKeys {
        kit,
        controller,
        context,
    } = generate_keys(args, config_dir, address)?;
    let address = prepare_bucket(&layout, &args.primary, context.cluster).await?;

    // Save the kit first, because a cluster without it could not be recovered. A failure in a later step loses nothing,
    // since no backups exist yet.
    kit.save(&args.recovery_kit)?;
    let saved = save_controller(&layout, &controller, address.as_ref(), &context.addresses[0]);
    let saved = saved.and_then(|wrote_config| context.save().map(|()| wrote_config));
    // Remove the kit after a failure, because an existing kit would block the next attempt.
    let wrote_config = saved.inspect_err(|_| {
        let _ = fs::remove_file(&args.recovery_kit);
    })?;
    context.save_kit_record(&KitRecord {
        original: std::path::absolute(&args.recovery_kit).ok(),
        is_confirmed: false,
    })?;
    let has_user = !layout.is_for_service() || layout.chown_to_service()?;
    Ok(CreatedCluster {
        layout,
        context,
        has_user,
        wrote_config,
        bucket: address,
    })
}

/// Fails if any keys already exist. Overwriting them would lose the data that they protect.
pub(super) fn refuse_existing_keys(config_dir: &Path, layout: &Layout, kit: &Path) -> Result<()> {
    let conflict = |text: String, hint: &str| Err(Fault::new(ErrorKind::Conflict, text).with_hint(hint));
    if Context::exists(config_dir) {
        return conflict(
            format!(
                "{} already contains an administrator's context",
                config_dir.display()
            ),
            "set HOLDFAST_CONFIG_DIR to another directory for a second cluster",
        );
    }
    // Older versions stored the identity next to the configuration, even for the packaged service.
    let legacy_identity = layout.config_dir.join("identity");
    if let Some(dir) = [&layout.identity, &legacy_identity]
        .into_iter()
        .find(|dir| ControllerIdentity::exists(dir))
    {
        return conflict(
            format!("{} already contains a controller's identity", dir.display()),
            "choose another --controller-dir",
        );
    }
    if kit.exists() {
        return conflict(
            format!("{} already exists", kit.display()),
            "choose another file for --recovery-kit",
        );
    }
    Ok(())
}

/// The generated keys and identities of a cluster, before they are saved.
struct GeneratedKeys {
    kit: RecoveryKit,
    controller: ControllerIdentity,
    context: Context,
}

fn generate_keys(args: &InitArgs, config_dir: PathBuf, address: String) -> Result<GeneratedKeys> {
    let cluster = ClusterId::generate();
    let signing = SigningKey::generate()?;
    let kit = RecoveryKit {
        cluster,
        cluster_name: args.name.clone(),
        recovery_key: SealingKey::generate(),
        admin_keys: vec![signing.public()],
        root: RootCa::generate(cluster, holdfast_core::now())?,
    };
    let context = Context {
        dir: config_dir,
        cluster,
        cluster_name: args.name.clone(),
        addresses: vec![address],
        recovery_recipient: kit.recovery_key.recipient(),
        admin_public_keys: kit.admin_keys.clone(),
        tls: super::access::admin::issue(&kit, args.admin.clone(), 1)?,
        root: kit.root.certificate().clone(),
        secrets: Secrets {
            signing,
            sealing: SealingKey::generate(),
        }
        .into(),
    };
    Ok(GeneratedKeys {
        controller: controller_identity(&kit, &args.controller, 1)?,
        kit,
        context,
    })
}

/// Creates the identity of the controller that starts a `generation` of the kit's cluster.
pub(super) fn controller_identity(
    kit: &RecoveryKit,
    name: &Name,
    generation: u32,
) -> Result<ControllerIdentity> {
    let now = holdfast_core::now();
    let issuing = kit.root.make_issuing_ca(kit.cluster, now)?;
    let identity = Identity {
        cluster: kit.cluster,
        role: Role::Controller,
        name: name.clone(),
        incarnation: generation,
    };
    let key = TlsKey::generate()?;
    let request = key.certificate_request()?;
    let chain = issuing.issue(&identity, &request, now)?;
    Ok(ControllerIdentity {
        seed: ClusterSeed {
            cluster: kit.cluster,
            name: kit.cluster_name.clone(),
            recovery_recipient: kit.recovery_key.recipient(),
            admin_public_keys: kit.admin_keys.clone(),
        },
        issuing,
        tls: TlsIdentity::new(chain, key)?,
    })
}

/// Tests the primary bucket, if there is one, and makes `cluster` the owner of one that is taken over.
pub(super) async fn prepare_bucket(
    layout: &Layout,
    args: &PrimaryStoreArgs,
    cluster: ClusterId,
) -> Result<Option<BucketAddress>> {
    let Some(bucket) = bucket::prepare(layout, args).await? else {
        return Ok(None);
    };
    // A cluster for which the bucket is a secondary store would otherwise keep deleting there.
    if args.take_over {
        bucket.store.set_owner(cluster).await?;
    }
    Ok(Some(bucket.address))
}

/// Writes a controller's files, and its identity last. Returns whether the configuration was written.
pub(super) fn save_controller(
    layout: &Layout,
    identity: &ControllerIdentity,
    bucket: Option<&BucketAddress>,
    address: &str,
) -> Result<bool> {
    layout.make_config_dir()?;
    durable::create_private_dir(&layout.identity)?;
    if let Some(bucket) = bucket {
        bucket::save(layout, bucket)?;
    }
    let wrote_config = write_config(layout, address)?;
    identity.save(&layout.identity)?;
    Ok(wrote_config)
}

/// Writes an initial configuration unless one exists. Returns whether it was written.
fn write_config(layout: &Layout, address: &str) -> Result<bool> {
    let path = layout.config();
    if path.exists() {
        return Ok(false);
    }
    let text = config_text(layout, address)?;
    durable::create(&path, text.as_bytes(), CONFIG_MODE)?;
    Ok(true)
}

/// The wildcard address for listening on all interfaces.
const ALL_INTERFACES: &str = "0.0.0.0";

/// Returns the listen address for a controller that is reached at `host`. A host name maps to all interfaces, because
/// it may resolve to several addresses or to a proxy in front of this host.
fn listen_host(host: &str) -> &str {
    match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(_) => host,
        Err(_) if host == "localhost" => "127.0.0.1",
        Err(_) => ALL_INTERFACES,
    }
}

fn config_text(layout: &Layout, address: &str) -> Result<String> {
    let quoted = |path: &Path| -> Result<String> {
        let text = path
            .to_str()
            .ok_or_else(|| fault::invalid("the directory's name is not UTF-8"))?;
        Ok(toml::Value::from(text).to_string())
    };
    let (host, port) = address
        .rsplit_once(':')
        .ok_or_else(|| invalid(format!("{address:?} is not HOST:PORT")))?;
    // A controller that listens on all interfaces cannot derive its host name, so list the name for its certificate.
    // `add` returns whether a certificate can contain the name.
    let tls_names = if listen_host(host) == ALL_INTERFACES && HostNames::default().add(host) {
        format!("tls_names = [{}]\n", toml::Value::from(host))
    } else {
        String::new()
    };
    let host = listen_host(host);
    Ok(format!(
        "# Written by `holdfastctl init`.\n\
         data_dir = {data}\n\
         identity_dir = {identity}\n\n\
         [node]\n\
         id = 1\n\
         listen = \"{host}:{port}\"\n\
         {tls_names}\n\
         [[store]]\n\
         site = {site}\n\
         path = {store}\n\n\
         [telemetry]\n\
         log = \"console\"\n",
        data = quoted(&layout.state_dir.join("data"))?,
        identity = quoted(&layout.identity)?,
        site = toml::Value::from(layout.site.as_str()),
        store = quoted(&layout.store_dir)?,
    ))
}

fn report(args: &InitArgs, created: &CreatedCluster, next_command: &str) {
    let CreatedCluster {
        layout,
        context,
        has_user,
        wrote_config,
        bucket,
    } = created;
    let bucket_text = bucket.as_ref().map_or_else(String::new, |bucket| {
        format!(
            "Primary store:       {}\n\
             \x20                    Every controller reads its credentials from {}.\n",
            bucket.location,
            bucket.credentials.display()
        )
    });
    let config = layout.config();
    let start_command = match (layout.is_for_service(), has_user) {
        (false, _) => format!("holdfast-controller run --config {}", config.display()),
        (true, true) => "systemctl enable --now holdfast-controller".to_owned(),
        (true, false) => format!(
            "useradd --system --home-dir {} --no-create-home --shell /usr/sbin/nologin {SERVICE_USER}\n\
             Then: systemctl enable --now holdfast-controller",
            layout.state_dir.display()
        ),
    };
    let (host, port) = context.addresses[0].rsplit_once(':').unwrap_or_default();
    let listen_text = match listen_host(host) {
        _ if !wrote_config => format!("as set in the existing {}", config.display()),
        ALL_INTERFACES => format!(
            "on all interfaces, port {port}, because {host} is a host name; to restrict this, set `listen` in\n\
             \x20                    {}",
            config.display()
        ),
        host => format!("on {host}, port {port}"),
    };
    message!(
        "Created cluster {} ({}).\n\
         \n\
         Recovery kit:        {}\n\
         \x20                    It decrypts every backup. Store it offline in two places, and prove\n\
         \x20                    that with `holdfastctl key confirm-kit`.\n\
         Admin context:       {}\n\
         Controller files:    {}, {}\n\
         {bucket_text}\
         Listens:             {listen_text}\n\
         \n\
         Next: {start_command}\n\
         Then: {next_command}\n\
         Once a year, when `holdfastctl status` reminds you: holdfastctl admin renew --kit FILE",
        context.cluster_name,
        context.cluster,
        args.recovery_kit.display(),
        context.dir.display(),
        config.display(),
        layout.state_dir.display(),
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(dir: &Path) -> InitArgs {
        InitArgs {
            name: "prod".parse().unwrap(),
            address: "ctl1.example.org".into(),
            recovery_kit: dir.join("kit.txt"),
            controller_dir: dir.join("controller"),
            admin: "alice".parse().unwrap(),
            controller: "ctl1".parse().unwrap(),
            primary: PrimaryStoreArgs::default(),
        }
    }

    fn run(config_dir: PathBuf, args: &InitArgs) -> Result<()> {
        futures::executor::block_on(super::run(config_dir, args))
    }

    #[test]
    fn init_creates_consistent_files_and_never_overwrites_them() {
        let dir = tempfile::tempdir().unwrap();
        let (args, config_dir) = (args(dir.path()), dir.path().join("admin"));
        run(config_dir.clone(), &args).unwrap();

        let kit = RecoveryKit::load(&args.recovery_kit).unwrap();
        let context = Context::load(config_dir.clone()).unwrap();
        let controller = ControllerIdentity::load(&args.controller_dir.join("identity")).unwrap();
        assert_eq!(kit.cluster, context.cluster);
        assert_eq!(kit.cluster, controller.seed.cluster);
        assert_eq!(kit.root.certificate(), &context.root);
        assert_eq!(controller.root(), &context.root);
        assert_eq!(kit.admin_keys, controller.seed.admin_public_keys);
        let recipient = kit.recovery_key.recipient().to_string();
        assert_eq!(recipient, controller.seed.recovery_recipient.to_string());
        assert_eq!(recipient, context.recovery_recipient.to_string());
        assert_eq!(context.addresses, ["ctl1.example.org:7443"]);
        assert_eq!(context.tls.identity().actor(), "admin/alice");

        let fault = run(config_dir.clone(), &args).unwrap_err();
        assert_eq!(fault.kind, ErrorKind::Conflict);
        let fault = run(dir.path().join("other"), &args).unwrap_err();
        assert!(fault.message.contains("identity"), "{fault}");
        assert_eq!(
            RecoveryKit::load(&args.recovery_kit).unwrap().cluster,
            kit.cluster,
            "the kit was modified"
        );
    }

    #[test]
    fn existing_configuration_is_not_changed() {
        let dir = tempfile::tempdir().unwrap();
        let args = args(dir.path());
        fs::create_dir_all(&args.controller_dir).unwrap();
        let path = args.controller_dir.join("controller.toml");
        fs::write(&path, "mine").unwrap();
        run(dir.path().join("admin"), &args).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "mine");
    }

    #[test]
    fn the_configuration_listens_where_the_address_points() {
        let listen = |address: &str| {
            let text = config_text(&Layout::of(Path::new("/etc/hold\"fast")).unwrap(), address).unwrap();
            let table: toml::Table = text.parse().unwrap();
            assert_eq!(table["data_dir"].as_str(), Some("/etc/hold\"fast/data"));
            table["node"]["listen"].as_str().unwrap().to_owned()
        };
        assert_eq!(listen("ctl1:7443"), "0.0.0.0:7443");
        assert_eq!(listen("127.0.0.1:9"), "127.0.0.1:9");
        assert_eq!(listen("[::1]:9"), "[::1]:9");
        assert_eq!(listen("localhost:9"), "127.0.0.1:9");
        let text = config_text(&Layout::of(Path::new("/etc/holdfast")).unwrap(), "ctl1:7443").unwrap();
        assert!(text.contains("\ntls_names = [\"ctl1\"]\n"), "{text}");
    }
}
