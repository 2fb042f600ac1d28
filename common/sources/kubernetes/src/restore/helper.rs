//! The temporary Pod through which a restore writes to new volumes. It mounts the claims, and runs `tar`.

use super::options::Options;
use crate::{
    Client,
    claims::Record,
    client::{Command, Input},
    error::{Failure, Refusal},
    object::{self, Identity, PODS, has_condition, items, text},
};
use holdfast_core::{ErrorKind, Result, escape, fault};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// The label of helper Pods.
pub(super) const LABEL: &str = "holdfast/restore-helper";

const DEFAULT_IMAGE: &str = "debian:stable-slim";
const CONTAINER: &str = "helper";
/// The parent of the mount points. Each has its claim's name.
const MOUNTS: &str = "/claims";
/// The time after which a Pod that a killed restore has left exits.
const LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);
/// The limit for provisioning the volumes, scheduling the Pod and pulling its image.
const START_TIMEOUT: Duration = Duration::from_secs(10 * 60);
const START_INTERVAL: Duration = Duration::from_millis(500);
/// The limit for each short command, and for the time without progress of `tar` and `sync`.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// Maximum number of attempts to create the Pod. A new namespace gets its service account after a moment.
const CREATE_ATTEMPTS_MAX: u32 = 20;
const CREATE_PAUSE: Duration = Duration::from_secs(1);
/// The user of an unprivileged Pod, if root owns all files.
const NOBODY: u32 = 65534;
/// The reasons for a waiting container that need a change by the user.
const FATAL_REASONS: [&str; 4] = [
    "ImagePullBackOff",
    "ErrImageNeverPull",
    "InvalidImageName",
    "CreateContainerConfigError",
];

/// Checks the new volume `$1`. File systems and storage servers create the three entries that it ignores.
const CHECK_NEW: &str = r#"cd "$1" && entries=$(ls -A --ignore=lost+found --ignore=.snapshot --ignore=.zfs) || exit 1
[ -z "$entries" ] || exit 42
[ "$(id -u)" != 0 ] || { chown 1 . && chown 0 .; } || exit 43"#;
const NOT_EMPTY: i32 = 42;
const CANNOT_CHOWN: i32 = 43;
/// Extracts an archive of the volume `$2` below `$1`. The other arguments are options of `tar`. An earlier attempt may have
/// left read-only directories.
const EXTRACT: &str = r#"cd "$1" || exit 1
top=$2
shift 2
for name in lost+found .snapshot .zfs; do [ ! -e "$top/$name" ] || set -- "$@" "--exclude=$top/$name"; done
find "$top" -mindepth 1 \( -name lost+found -o -name .snapshot -o -name .zfs \) -prune -o -type d -exec chmod u+rwx {} + 2>/dev/null
tar --extract --file=- --preserve-permissions --numeric-owner --xattrs --warning=no-timestamp --anchored "$@" &&
    sync --file-system "$top""#;

/// What a helper Pod mounts, and where it runs.
pub(super) struct Request<'r> {
    pub namespace: &'r str,
    pub claims: Vec<&'r str>,
    /// The record of one of the claims. The same Pod used all of them.
    pub record: &'r Record,
    /// The first owner of their files other than root, as user and group.
    pub owner: Option<(u32, u32)>,
}

impl Request<'_> {
    /// The user and group of a Pod that does not run as root. The application's own user takes precedence.
    pub(super) fn unprivileged_ids(&self) -> (u32, u32) {
        let user = self.record.user.as_ref();
        match (
            user.and_then(|user| user.run_as_user).filter(|uid| *uid != 0),
            self.owner,
        ) {
            (Some(uid), Some(owner)) if owner.0 == uid => owner,
            (Some(uid), _) => (uid, user.and_then(|user| user.fs_group).unwrap_or(uid)),
            (None, owner) => owner.unwrap_or((NOBODY, NOBODY)),
        }
    }
}

/// A helper Pod that exists.
pub(super) struct Helper<'h> {
    client: &'h Client,
    id: Identity,
    pod: Value,
    /// Its user, unless that is root, which alone can restore owners.
    pub user: Option<u32>,
}

impl<'h> Helper<'h> {
    /// Creates the Pod. It runs as root unless the cluster forbids that.
    pub(super) fn create(client: &'h Client, request: &Request<'_>, options: &Options) -> Result<Self> {
        let url = object::collection_url("v1", PODS, Some(request.namespace));
        // Admission policies do not say what they would accept, so the variants are tried in order of preference.
        let variants = [(true, false), (true, true), (false, false), (false, true)];
        let (mut next, mut refusal) = (
            if options.unprivileged_helper { 2 } else { 0 },
            Refusal::default(),
        );
        for _ in 0..CREATE_ATTEMPTS_MAX {
            let Some(&(is_root, has_limits)) = variants.get(next) else {
                break;
            };
            refusal = match client.write("POST", &url, &manifest(request, options, is_root, has_limits)) {
                Ok(pod) => {
                    let id = Identity::namespaced(PODS, request.namespace, text(&pod, "/metadata/name"));
                    return Ok(Self {
                        client,
                        id,
                        pod,
                        user: (!is_root).then(|| request.unprivileged_ids().0),
                    });
                }
                Err(Failure::Refused(refusal)) => refusal,
                Err(Failure::Fatal(error)) => return Err(error),
            };
            match refusal.code {
                400 | 403 | 422 if !refusal.message.contains("service account") => next += 1,
                _ => client.pause(CREATE_PAUSE)?,
            }
        }
        Err(Failure::Refused(refusal)
            .into_error(&format!("create a helper Pod in namespace {}", request.namespace)))
    }

    /// Waits until the container runs.
    pub(super) fn wait_until_running(&self) -> Result<()> {
        let started = Instant::now();
        loop {
            let pod = self.client.get(&self.id.url());
            let pod = pod.map_err(|failure| failure.into_error(&format!("read {}", self.id)))?;
            let mut containers = items(&pod, "/status/containerStatuses").iter();
            let state = containers
                .find(|status| status["name"] == CONTAINER)
                .map_or(&Value::Null, |status| &status["state"]);
            if state["running"].is_object() {
                return Ok(());
            }
            let reason = text(state, "/waiting/reason");
            let problem = if FATAL_REASONS.contains(&reason) || pod["status"]["phase"] == "Failed" {
                format!(
                    "the helper Pod cannot run its image ({}); choose an image with GNU tar with --helper-image, or with \
                     `helper_image` in agent.toml",
                    escape(if reason.is_empty() { "it failed" } else { reason })
                )
            } else if started.elapsed() < START_TIMEOUT {
                self.client.pause(START_INTERVAL)?;
                continue;
            } else {
                let stage = if has_condition(&pod, "PodScheduled") {
                    "started"
                } else {
                    "scheduled"
                };
                format!(
                    "the helper Pod was not {stage} within {} minutes; `kubectl events --namespace {}` shows whether a \
                     volume or a node is missing",
                    START_TIMEOUT.as_secs() / 60,
                    self.id.namespace.as_deref().unwrap_or_default()
                )
            };
            return Err(fault::conflict(problem));
        }
    }

    /// Whether a new volume is empty. Fails if root cannot set owners there.
    pub(super) fn is_empty(&self, claim: &str) -> Result<bool> {
        match self.shell(CHECK_NEW, &[&format!("{MOUNTS}/{claim}")], None)? {
            (0, _) => Ok(true),
            (NOT_EMPTY, _) => Ok(false),
            (CANNOT_CHOWN, _) => Err(fault::external(
                ErrorKind::Denied,
                "the volume does not let root set owners; use --unprivileged-helper, or `unprivileged_helper` in agent.toml",
            )),
            (code, _) => Err(fault::external(
                ErrorKind::Io,
                format!("listing the new volume failed with status {code}"),
            )),
        }
    }

    /// Extracts an archive whose top directory has the claim's name into its volume, and syncs it. Returns the exit
    /// status and the start of the standard error, which can name files.
    pub(super) fn extract(&self, claim: &str, archive: Input<'_>) -> Result<(i32, String)> {
        let directory = format!("--directory={claim}");
        let mut arguments = vec![MOUNTS, claim, "--xattrs-include=system.posix_acl_*"];
        match self.user.is_none() {
            // Without root, tar cannot give these to a read-only file.
            true => arguments.push("--xattrs-include=user.*"),
            // Only its owner can change the top directory.
            false => arguments.extend(["--strip-components=1", &directory]),
        }
        self.shell(EXTRACT, &arguments, Some(archive))
    }

    fn shell(&self, script: &str, arguments: &[&str], input: Option<Input<'_>>) -> Result<(i32, String)> {
        let words = [script, "sh"].into_iter().chain(arguments.iter().copied());
        let command = Command {
            pod: &self.id,
            container: CONTAINER,
            arguments: &words.map(String::from).collect::<Vec<_>>(),
            timeout: COMMAND_TIMEOUT,
        };
        self.client
            .exec_script(&command, input)
            .map(|exit| (exit.code, exit.stderr))
    }

    /// Deletes the Pod, even if the restore was cancelled.
    pub(super) fn delete(self) -> Result<()> {
        self.client
            .uncancelled(|client| client.delete(&self.id, &self.pod))
    }
}

/// The Pod's object. A volume that is provisioned for it can be used by the claims' original Pod.
fn manifest(request: &Request<'_>, options: &Options, is_root: bool, has_limits: bool) -> Value {
    let (record, numbered) = (request.record, || request.claims.iter().enumerate());
    let user = record.user.clone().unwrap_or_default();
    let on_node =
        |name: &str| json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [name]}]});
    let (node_selector, affinity) = match options.map_nodes.get(&record.node) {
        Some(node) => (
            Value::Null,
            json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [on_node(node)]}}),
        ),
        None => (
            user.node_selector,
            json!({
                "requiredDuringSchedulingIgnoredDuringExecution": user.node_affinity,
                "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": on_node(&record.node)}],
            }),
        ),
    };
    let mut security = json!({"runAsUser": 0, "runAsGroup": 0, "seccompProfile": {"type": "RuntimeDefault"}});
    let mut container = json!({
        "name": CONTAINER,
        "image": options.helper_image.as_deref().unwrap_or(DEFAULT_IMAGE),
        "imagePullPolicy": "IfNotPresent",
        "command": ["sleep", LIFETIME.as_secs().to_string()],
        "securityContext": {"allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true},
        "volumeMounts": Vec::from_iter(numbered().map(|(number, claim)| {
            json!({"name": format!("claim-{number}"), "mountPath": format!("{MOUNTS}/{claim}")})
        })),
    });
    if !is_root {
        let (uid, gid) = request.unprivileged_ids();
        let ids = [
            ("runAsUser", uid),
            ("runAsGroup", gid),
            ("fsGroup", user.fs_group.unwrap_or(gid)),
        ];
        ids.into_iter()
            .for_each(|(key, id)| object::set(&mut security, "", key, id));
        object::set(&mut security, "", "runAsNonRoot", true);
        object::set(
            &mut container,
            "/securityContext",
            "capabilities",
            json!({"drop": ["ALL"]}),
        );
    }
    if has_limits {
        let resources = json!({"requests": {"cpu": "100m", "memory": "128Mi"}, "limits": {"cpu": "500m", "memory": "256Mi"}});
        object::set(&mut container, "", "resources", resources);
    }
    json!({
        "metadata": {
            "generateName": "holdfast-restore-",
            "labels": {LABEL: "true", "sidecar.istio.io/inject": "false"},
            "annotations": {"linkerd.io/inject": "disabled", "cluster-autoscaler.kubernetes.io/safe-to-evict": "false"},
        },
        "spec": {
            "restartPolicy": "Never",
            "terminationGracePeriodSeconds": 1,
            "automountServiceAccountToken": false,
            "enableServiceLinks": false,
            "securityContext": security,
            "nodeSelector": node_selector,
            "affinity": {"nodeAffinity": affinity},
            "tolerations": user.tolerations,
            "containers": [container],
            "volumes": Vec::from_iter(numbered().map(|(number, claim)| {
                json!({"name": format!("claim-{number}"), "persistentVolumeClaim": {"claimName": claim}})
            })),
        },
    })
}
