//! Backs up the contents of the claims on the agent's node, with the hooks of their Pods.

use super::directory::{Directory, check_readable, locate};
use holdfast_core::{ErrorKind, Result, UnixMillis, count_of, escape, fault};
use holdfast_driver_files::source as files;
use holdfast_driver_volumes::source::{
    pending::{Entry, Pending},
    suspended,
};
use holdfast_engine::{
    blocking::blocking,
    config::default_scratch,
    detect::{find_database, mounts_of},
    engine::Outcome,
    job_context::JobContext,
    selection::Selection,
    sources::SnapshotWriter,
};
use holdfast_job::gap::{self, Cause};
use holdfast_kubernetes::{
    Client, ClusterConfig, Settings,
    claims::{ClaimSettings, Hook, NodeConfig, PodRef, Records, Survey, tree_path},
    layout::Gap,
};
use holdfast_proto::v1::{FileCount, FilesSpec};
use holdfast_repo::{EntryKind, RootTree};
use std::{
    collections::BTreeMap,
    path::Path,
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

/// How often a backup checks whether the kubelet needs to unmount a volume.
const POD_POLL_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum number of claims that a note lists.
const LISTED_MAX: usize = 5;

/// The claims of one backup or check, opened for reading.
pub(super) struct Claims {
    cluster: ClusterConfig,
    config: NodeConfig,
    survey: Survey,
    /// `None` if this node has no claims.
    selection: Option<Arc<Selection>>,
    /// The Pods whose mounts are open.
    mounted_for: Vec<PodRef>,
    hooks: Vec<Hook>,
    pub doubts: Vec<Doubt>,
}

/// A claim that is read although its application was not prepared.
pub(super) struct Doubt {
    claim: String,
    cause: Cause,
    pub why: String,
    pub fix: String,
}

/// What a backup has found out about the claims.
pub(super) struct Findings {
    pub records: Records,
    /// The subject is the path of the claim's tree.
    pub gaps: Vec<Gap>,
    /// The previous file counts of the claims that were created again on another node.
    pub replaced: Vec<FileCount>,
    /// The claims on other nodes, including those that moved there during this run.
    pub elsewhere: Vec<String>,
    /// The trees of the claims that are excluded or left to other nodes. Those of the previous snapshot come first.
    pub deselected: Vec<String>,
    pub notes: Vec<String>,
    pub warnings: Vec<String>,
}

impl Claims {
    /// Finds the claims and opens their directories. It blocks.
    pub fn open(
        client: &Client,
        cluster: &ClusterConfig,
        (settings, claims): (&Settings, &ClaimSettings),
        state_dir: &Path,
    ) -> Result<Self> {
        let config = cluster.claims.clone().ok_or_else(|| {
            fault::denied("this agent may not read claims; add a section [kubernetes.NAME.claims] to agent.toml, or set \
                 `agent.claims.enabled` in the chart")
        })?;
        let mut survey = Survey::take(client, settings, claims, &config.node()?)?;
        let (mounts, mut found) = (mounts_of("self"), Vec::new());
        for claim in std::mem::take(&mut survey.local) {
            match locate(&claim, &config, &mounts).and_then(check_readable) {
                Ok(directory) => found.push((claim, directory)),
                Err(reason) => {
                    survey.records.claims.remove(&claim.name);
                    survey.gaps.push(Gap::new(claim.name, reason));
                }
            }
        }
        let (mut hooks, mut doubts) = (BTreeMap::new(), Vec::new());
        for (claim, directory) in &found {
            let name = escape(&claim.name);
            let mut doubt = |cause, why, fix| {
                doubts.push(Doubt {
                    claim: claim.name.clone(),
                    cause,
                    why,
                    fix,
                })
            };
            let is_used = survey
                .records
                .claims
                .get(&claim.name)
                .is_some_and(|record| record.user.is_some());
            if !claim.hooks.is_empty() && !config.hooks {
                doubt(
                    Cause::MissingHooks,
                    format!("the hooks of the Pods that use claim {name} are not run"),
                    "set `hooks = true` in agent.toml, or `agent.claims.hooks` in the chart".into(),
                );
            } else if claim.hooks.is_empty()
                && is_used
                && let Some((database, _)) = find_database(&directory.path)
            {
                doubt(
                    Cause::RunningServer,
                    format!(
                        "claim {name} has the files of {}, so a copy without hooks may be unusable",
                        database.product()
                    ),
                    format!(
                        "exclude it and use {}, or add hooks to its Pod",
                        database.better_source()
                    ),
                );
            }
            for pod in &claim.skipped_hooks {
                doubt(
                    Cause::MissingHooks,
                    format!(
                        "claim {name} is read without the hooks of Pod {pod}, which is terminating but still runs"
                    ),
                    "run the backup again when the Pod has stopped".into(),
                );
            }
            for hook in claim.hooks.iter().filter(|_| config.hooks) {
                match hook.obstacle() {
                    Some(why) => doubt(
                        Cause::MissingHooks,
                        format!("claim {name} is read without its hooks, because {why}"),
                        "repair the Pod, or correct its annotation holdfast/hook-container".into(),
                    ),
                    None => drop(hooks.insert(hook.pod.to_string(), hook.clone())),
                }
            }
        }
        let named: Vec<_> = found
            .iter()
            .map(|(claim, directory)| (claim.name.as_str(), directory))
            .collect();
        Ok(Self {
            cluster: cluster.clone(),
            selection: (!found.is_empty())
                .then(|| select(&named, state_dir))
                .transpose()?,
            mounted_for: found
                .into_iter()
                .filter_map(|(_, directory)| directory.pod)
                .collect(),
            hooks: hooks.into_values().collect(),
            config,
            survey,
            doubts,
        })
    }

    /// The claims that cannot be read.
    pub fn gaps(&self) -> &[Gap] {
        &self.survey.gaps
    }

    /// Stores the claims, and closes their directories. The outcome is `None` if this node has none.
    pub async fn read(self, writer: &SnapshotWriter<'_>) -> Result<(Option<Outcome>, Findings)> {
        let (mut outcome, mut warnings) = (None, Vec::new());
        if let Some(selection) = &self.selection {
            let mut reading = pin!(self.read_with_hooks(writer, selection));
            let (stored, hook_warnings) = tokio::select! {
                result = &mut reading => result?,
                pod = self.first_ending_pod() => {
                    writer.context.cancel.store(true, Ordering::Relaxed);
                    let _ = reading.await;
                    return Err(fault::interrupted(format!(
                        "the backup was stopped so that the kubelet can unmount the volumes of Pod {pod}"
                    )));
                }
            };
            (outcome, warnings) = (Some(stored), hook_warnings);
        }
        if let Some(outcome) = &mut outcome {
            outcome.gaps.extend(self.doubts.iter().map(|doubt| {
                let text = format!("{}; {}", doubt.why, doubt.fix);
                gap::Gap::new(doubt.cause, tree_path(&doubt.claim), text)
            }));
        }
        let (mut replaced, previous_start) =
            (Vec::new(), writer.parent.map_or(0, |root| root.clear.started_at));
        for previous in writer.parent_trees() {
            let loss = self.describe_loss(previous, previous_start);
            let Some((warning, is_replaced)) = loss.filter(|_| !writer.session.ignores_anomalies) else {
                continue;
            };
            warnings.push(warning);
            // The controller then tracks the loss, as it does for a claim that was emptied on this node.
            if let (EntryKind::Dir { files, .. }, true) = (&previous.entry.kind, is_replaced) {
                replaced.push(FileCount {
                    path: previous.path.clone().into(),
                    files: *files,
                    is_lost: true,
                });
            }
        }
        let Survey {
            records,
            gaps,
            excluded,
            created_elsewhere,
            ..
        } = self.survey;
        let on_other_nodes = records
            .claims
            .iter()
            .filter(|(_, record)| record.source.is_some());
        let omitted = on_other_nodes.map(|(name, _)| name).chain(&excluded);
        let mut deselected: Vec<String> = omitted.map(|name| tree_path(name)).collect();
        let previous = writer.parent_trees();
        deselected.sort_by_cached_key(|path| previous.iter().all(|tree| tree.path != path.as_bytes()));
        let elsewhere = records
            .claims
            .iter()
            .filter_map(|(name, record)| Some(format!("{name} ({})", record.source.as_ref()?)));
        let notes = [
            listed("left to the sources of other nodes", elsewhere.collect()),
            listed("excluded", excluded),
        ];
        let gaps = gaps.into_iter().map(|gap| Gap {
            subject: tree_path(&gap.subject),
            ..gap
        });
        let findings = Findings {
            records,
            gaps: gaps.collect(),
            replaced,
            deselected,
            elsewhere: created_elsewhere.into_keys().collect(),
            notes: notes.into_iter().flatten().collect(),
            warnings,
        };
        Ok((outcome, findings))
    }

    /// Fails if the hooks of Pods would run after the source's file system snapshots were taken.
    pub fn check_hooks(&self, context: &JobContext, source: &holdfast_core::SourceRef) -> Result<()> {
        if self.hooks.is_empty() {
            return Ok(());
        }
        holdfast_engine::sources::hooks::refuse_snapshots(
            &context.config,
            &context.state,
            source,
            "the hooks of Pods",
        )
    }

    async fn read_with_hooks(
        &self,
        writer: &SnapshotWriter<'_>,
        selection: &Arc<Selection>,
    ) -> Result<(Outcome, Vec<String>)> {
        let context = writer.context;
        let read = async { Ok((files::read_trees(writer, selection).await?, Vec::new())) };
        if self.hooks.is_empty() {
            return read.await;
        }
        let mut pending = suspended::lock(writer).await?;
        let suspend = async {
            let result = self.run_pre_hooks(context, &mut pending).await;
            (pending, result.map(|()| Vec::new()))
        };
        suspended::read(context, self.config.backup_timeout()?, suspend, read).await
    }

    async fn run_pre_hooks(&self, context: &JobContext, pending: &mut Pending) -> Result<()> {
        let timeout = self.config.hook_timeout()?;
        for hook in &self.hooks {
            if hook.has_post() {
                pending.push(Entry::of_pod(&self.cluster, hook, timeout)).await?;
            }
            // A command cannot be killed through the API. It is awaited even after a cancellation, because it could
            // otherwise take effect after the hook that undoes it.
            let (own, cluster) = (hook.clone(), self.cluster.clone());
            let result =
                blocking(move || own.run_pre(&Client::connect(&cluster, Arc::default())?, timeout)).await;
            match result.as_ref().map_err(|fault| fault.kind) {
                _ if !hook.has_post() => {}
                Ok(()) | Err(ErrorKind::Io) => pending.confirm_pre().await?,
                Err(ErrorKind::Timeout) => {}
                // The command was not started, so there is nothing to undo.
                Err(_) => pending.pop().await?,
            }
            result?;
            if context.is_cancelled() {
                return Err(fault::interrupted("the job was cancelled"));
            }
        }
        Ok(())
    }

    /// Waits until a Pod ends whose mount is open. Its volume could not move to another node until the backup ends.
    async fn first_ending_pod(&self) -> PodRef {
        if self.mounted_for.is_empty() {
            return std::future::pending().await;
        }
        loop {
            tokio::time::sleep(POD_POLL_INTERVAL).await;
            let (cluster, pods) = (self.cluster.clone(), self.mounted_for.clone());
            let found = blocking(move || {
                let client = Client::connect(&cluster, Arc::default())?;
                Ok(pods
                    .into_iter()
                    .find(|pod| pod.is_ending(&client).unwrap_or(false)))
            });
            if let Ok(Some(pod)) = found.await {
                return pod;
            }
        }
    }

    /// A warning if a claim of the previous snapshot, which started at `previous_start`, is gone. Also returns whether
    /// another claim has taken its name.
    fn describe_loss(&self, previous: &RootTree, previous_start: UnixMillis) -> Option<(String, bool)> {
        let name = std::str::from_utf8(&previous.path)
            .ok()?
            .strip_prefix(&tree_path(""))?;
        let survey = &self.survey;
        let mut omitted = survey
            .excluded
            .iter()
            .chain(survey.gaps.iter().map(|gap| &gap.subject));
        let (problem, is_replaced) = match survey.created_elsewhere.get(name) {
            Some(time) if time.as_millisecond().unsigned_abs() > previous_start => {
                ("was deleted, and created again on another node".to_owned(), true)
            }
            _ if !survey.records.claims.contains_key(name) && omitted.all(|known| known != name) => {
                ("is missing or no longer selected".into(), false)
            }
            _ => return None,
        };
        let warning = format!(
            "claim {} {problem}; if its files were lost, restore it from the previous snapshot",
            escape(name)
        );
        Some((warning, is_replaced))
    }
}

/// Opens each directory as a root with its claim's path in the snapshot.
fn select(claims: &[(&str, &Directory)], state_dir: &Path) -> Result<Arc<Selection>> {
    let paths: Vec<_> = claims
        .iter()
        .map(|(_, directory)| directory.path.clone())
        .collect();
    let spec = FilesSpec {
        roots: paths.iter().map(|path| path.to_string_lossy().into()).collect(),
        ..FilesSpec::default()
    };
    let mut selection = Selection::open(&spec, &paths, &[state_dir.to_owned(), default_scratch(state_dir)])?;
    if let Some(missing) = selection.missing.pop() {
        return Err(fault::io_at("open", &missing.path)(missing.reason));
    }
    for (root, (name, _)) in selection.roots.iter_mut().zip(claims) {
        root.path = tree_path(name).into();
    }
    Ok(Arc::new(selection))
}

fn listed(what: &str, names: Vec<String>) -> Option<String> {
    let first = escape(&names[..names.len().min(LISTED_MAX)].join(", "));
    let more = if names.len() > LISTED_MAX { " and more" } else { "" };
    (!names.is_empty()).then(|| format!("{} {what}: {first}{more}", count_of(names.len() as u64, "claim")))
}
