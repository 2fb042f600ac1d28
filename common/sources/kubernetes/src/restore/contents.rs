//! Restores the contents of claims. Only a claim that a restore has created is ever written to.
//!
//! The annotation [`INCOMPLETE`] marks such a claim until its volume is complete. No workload is created before that, and a
//! repeated restore continues with the claims that still have it.

use super::{
    files::Files,
    helper::{self, Helper, Request},
    options::{Existing, Options},
    plan::Item,
    report::{Audience, Notes},
    storage::{Supply, needed_size, retain_volume},
    volumes,
};
use crate::{
    Client,
    claims::{INCOMPLETE, Record, tree_path, used_by},
    object::{self, CLAIMS, Identity, PODS, remove, text},
};
use holdfast_core::{ErrorKind, Fault, Result, escape, fault};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// The value of [`INCOMPLETE`] until the volume has been found empty. It then becomes the ID of the snapshot.
const NEW: &str = "new";
/// The annotations that name the original volume's provisioner.
const PROVISIONER: [&str; 3] = [
    "volume.kubernetes.io/storage-provisioner",
    "volume.beta.kubernetes.io/storage-provisioner",
    "volume.kubernetes.io/storage-resizer",
];
/// The note for a claim whose own volume has outlived it.
const RETAINED: &str = "claims that get the snapshot's files, although their retained volume still exists and may have \
    newer ones (to use that, stop the workload, delete the claim, and restore the claim with the options shown)";
/// The fields with which a claim is filled from another claim, a snapshot or a populator.
const DATA_SOURCE: [&str; 2] = ["dataSource", "dataSourceRef"];
/// The note for a claim that had a data source. The field cannot be added to an existing claim.
const NO_DATA_SOURCE: &str = "claims that are created without their dataSource and dataSourceRef, which would fill them \
    with other data (remove these fields from your charts or manifests too, or applying those fails)";
/// How long a restore waits for the claims of another node while no helper Pod exists.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// How long it waits for them in all.
const WAIT_TIMEOUT: Duration = Duration::from_secs(48 * 3600);
const WAIT_INTERVAL: Duration = Duration::from_secs(2);

/// A claim whose contents were backed up.
#[derive(Clone)]
pub(super) struct Contents {
    /// Its `NAMESPACE/NAME` in the snapshot.
    pub name: String,
    pub record: Record,
}

/// Makes a saved claim request a new, empty volume, optionally of another size in MiB, and marks it as incomplete.
pub(super) fn request_new_volume(claim: &mut Value, size: Option<u64>) {
    if let Some(size) = size {
        object::set(claim, "/spec/resources/requests", "storage", format!("{size}Mi"));
    }
    remove(claim, "/spec", &["volumeName"]);
    remove(claim, "/spec", &DATA_SOURCE);
    remove(claim, "/metadata/annotations", &PROVISIONER);
    if !claim["metadata"]["annotations"].is_object() {
        object::set(claim, "/metadata", "annotations", json!({}));
    }
    object::set(claim, "/metadata/annotations", INCOMPLETE, NEW);
}

/// A claim that this restore fills.
struct Target<'t> {
    id: &'t Identity,
    contents: &'t Contents,
    owner: Option<(u32, u32)>,
    /// The size in MiB that it needs, if its saved request is smaller than its files.
    needed: Option<u64>,
}

/// The claims of one restore.
pub(super) struct Filler<'f> {
    client: &'f Client,
    options: &'f Options,
    audience: Audience,
    targets: Vec<Target<'f>>,
    /// The claims that the restores of other nodes' snapshots have yet to fill.
    awaited: Vec<&'f Identity>,
}

impl<'f> Filler<'f> {
    /// Finds the claims to fill, and refuses a restore that would start a workload on an empty volume. It writes
    /// nothing. `foreign` holds the claims that the restored workloads need from other snapshots.
    pub(super) fn plan(
        client: &'f Client,
        options: &'f Options,
        audience: Audience,
        files: &mut dyn Files,
        items: &'f [Item],
        foreign: &'f [(Identity, Record)],
        notes: &mut Notes,
    ) -> Result<Self> {
        let mut filler = Self {
            client,
            options,
            audience,
            targets: Vec::new(),
            awaited: Vec::new(),
        };
        for (id, record) in foreign {
            filler.require_foreign(id, record)?;
        }
        let mut supply = None;
        for item in items {
            let (id, Some(contents)) = (&item.id, &item.contents) else {
                continue;
            };
            match filler.read(id)? {
                None => {
                    let mut load = |item: &Item| item.load(files, options);
                    let known = supply.take().map_or_else(
                        || Supply::read(client, items, &mut load, options.drill.is_some()),
                        Ok,
                    )?;
                    let saved = load(item)?;
                    let reserved = supply.insert(known).reserve(id, &saved);
                    match volumes::find_retained(client, id, &saved)?.map(|name| escape(&name)) {
                        Some(volume) => {
                            let options = format!(
                                "--no-claim-contents --namespace {} --resource {CLAIMS}/{}",
                                escape(namespace(id)),
                                escape(&id.name)
                            );
                            reserved.map_err(|error| fault::conflict(format!(
                                "the retained volume {volume} of {id} still exists, and may have newer files than the \
                                 snapshot; to use it, restore the claim alone with {options}, and then repeat this \
                                 restore; the snapshot's files cannot be restored, because {error}"
                            )))?;
                            notes.add(RETAINED, format!("{id} (volume {volume}: {options})"));
                        }
                        None => reserved?,
                    }
                    let has_source = DATA_SOURCE.iter().any(|field| saved["spec"][*field].is_object());
                    if has_source && options.drill.is_none() {
                        notes.add(NO_DATA_SOURCE, id);
                    }
                }
                Some(live) if object::is_terminating(&live) => {
                    return Err(fault::conflict(format!(
                        "{id} is being deleted; stop its Pods, and wait until it is gone"
                    )));
                }
                Some(live) if state(&live).is_some() => {
                    check_state(id, &live, files)?;
                    let class = |claim: &Value| claim["spec"]["storageClassName"].as_str().map(String::from);
                    if class(&item.load(files, options)?).is_some_and(|wanted| Some(wanted) != class(&live)) {
                        return Err(fault::conflict(format!(
                            "an earlier restore created {id} with another storage class; delete the claim"
                        )));
                    }
                }
                Some(live) if super::writer::is_unfinished(&live) => {
                    notes.add(
                        "claims that an earlier, interrupted restore has filled or bound",
                        id,
                    );
                    continue;
                }
                Some(_) if options.existing == Existing::Replace => {
                    return Err(fault::conflict(format!(
                        "{id} exists, and a restore never overwrites a volume; delete the claim to restore its contents, \
                         or keep them with --no-claim-contents"
                    )));
                }
                Some(_) => {
                    notes.add(
                        "existing claims whose contents were NOT restored (to restore one, delete it first)",
                        id,
                    );
                    continue;
                }
            }
            filler.check_unused(id)?;
            filler.check_node(&contents.record)?;
            let tree = files.inspect_tree(&tree_path(&contents.name))?;
            let needed = needed_size(&item.load(files, options)?, tree.bytes);
            if let Some(size) = needed {
                let note = match options.enlarge_claims {
                    true => "claims that request more space than before",
                    false => {
                        "claims that are smaller than their files, which fails if the storage enforces sizes (use --enlarge-claims)"
                    }
                };
                notes.add(note, format!("{id} ({size} MiB needed)"));
            }
            filler.targets.push(Target {
                id,
                contents,
                owner: tree.owner,
                needed,
            });
        }
        Ok(filler)
    }

    /// The new size in MiB of each claim that is enlarged.
    pub(super) fn new_sizes(&self) -> BTreeMap<Identity, u64> {
        let targets = self.targets.iter().filter(|_| self.options.enlarge_claims);
        targets
            .filter_map(|target| Some((target.id.clone(), target.needed?)))
            .collect()
    }

    /// The number of claims to fill.
    pub(super) fn len(&self) -> usize {
        self.targets.len()
    }

    /// Whether this restore fills the object, which is then a claim.
    pub(super) fn fills(&self, id: &Identity) -> bool {
        self.targets.iter().any(|target| target.id == id)
    }

    /// Describes what [`Self::fill`] would do.
    pub(super) fn preview(&self, notes: &mut Notes) {
        for target in &self.targets {
            notes.add_change("would fill", target.id);
            notes.add(
                "not tried: provisioning a volume, and starting a helper Pod that may restore owners, for",
                target.id,
            );
        }
        for id in &self.awaited {
            notes.add_change(
                "would wait for the restore of another node's snapshot to fill",
                id,
            );
        }
    }

    /// Fills the claims, which exist by now, and waits for those of other nodes.
    pub(super) fn fill(&self, files: &mut dyn Files, notes: &mut Notes) -> Result<()> {
        // The claims of one Pod share a helper, so that their volumes are created on the same node.
        let mut sets = BTreeMap::<_, Vec<_>>::new();
        for target in &self.targets {
            let user = target.contents.record.user.as_ref();
            let key = user.map_or(&target.contents.name, |user| &user.pod);
            sets.entry((&target.id.namespace, key)).or_default().push(target);
        }
        for set in sets.values() {
            let [first, ..] = set[..] else { continue };
            for target in set {
                self.delete_helpers(target.id)?;
            }
            let request = Request {
                namespace: namespace(first.id),
                claims: set.iter().map(|target| target.id.name.as_str()).collect(),
                record: &first.contents.record,
                owner: set.iter().find_map(|target| target.owner),
            };
            let helper = Helper::create(self.client, &request, self.options)?;
            let filled = helper.wait_until_running().and_then(|()| {
                set.iter().try_for_each(|target| {
                    let filled = self.fill_one(&helper, target, files, notes);
                    filled.map_err(|error| {
                        fault::external(error.kind, format!("cannot fill {}: {error}", target.id))
                    })
                })
            });
            let deleted = helper.delete();
            filled.and(deleted)?;
        }
        self.wait_for_foreign()
    }

    fn fill_one(
        &self,
        helper: &Helper<'_>,
        target: &Target<'_>,
        files: &mut dyn Files,
        notes: &mut Notes,
    ) -> Result<()> {
        let id = target.id;
        let live = self.read(id)?.filter(|live| state(live).is_some());
        let live = live.ok_or_else(|| fault::conflict("another program has created or changed the claim"))?;
        check_state(id, &live, files)?;
        self.check_unused(id)?;
        if is_unchecked(&live) {
            if !helper.is_empty(&id.name)? {
                return Err(self.refuse_volume());
            }
            self.set_state(id, &live, files.snapshot_id().into())?;
        }
        let path = tree_path(&target.contents.name);
        let (code, stderr) = helper.extract(&id.name, &mut |out| files.write_archive(&path, out))?;
        let detail = match self.audience {
            Audience::Local => format!(" ({})", escape(&stderr.trim().replace('\n', "; "))),
            Audience::Controller => String::new(),
        };
        if code != 0 {
            let advice = match target.needed {
                Some(size) => format!(
                    "its files need {size} MiB, so if the volume is full, delete the claim and use --enlarge-claims"
                ),
                None => "check the volume's free space and the helper's image".into(),
            };
            let message = format!("tar or sync exited with status {code}{detail}; {advice}");
            return Err(fault::external(ErrorKind::Io, message));
        }
        self.check_unused(id)?;
        self.set_state(id, &live, Value::Null)?;
        // Recovery plans show notes as warnings.
        if self.audience == Audience::Local {
            notes.add("filled", id);
        }
        if !stderr.is_empty() {
            notes.add(
                "filled with warnings from tar, so access control lists or extended attributes may be missing",
                format!("{id}{detail}"),
            );
        }
        if let Some(user) = helper.user {
            notes.add(
                "filled without root, so one user owns all files, which lack the attributes user.*",
                format!("{id} (user {user})"),
            );
        }
        Ok(())
    }

    /// Refuses a new volume that has files. The other new volumes are then suspect too.
    fn refuse_volume(&self) -> Fault {
        let retain = |target: &Target<'_>| match self.read(target.id)? {
            Some(live) if is_unchecked(&live) => retain_volume(self.client, &live),
            _ => Ok(()),
        };
        let advice = match self.targets.iter().try_for_each(retain) {
            Ok(()) => "the reclaim policy of the unfilled volumes is now Retain, so delete their claims",
            Err(_) => {
                "set the reclaim policy of the unfilled volumes to Retain before you delete their claims"
            }
        };
        fault::conflict(format!(
            "its new volume is not empty, and may be the original's storage; {advice}, and provide empty volumes"
        ))
    }

    /// Sets or removes the annotation. The UID makes this fail if the claim was replaced.
    fn set_state(&self, id: &Identity, live: &Value, state: Value) -> Result<()> {
        let patch = json!({"metadata": {"uid": live["metadata"]["uid"], "annotations": {INCOMPLETE: state}}});
        let url = format!("{}?fieldManager={}", id.url(), super::writer::MANAGER);
        let patched = self.client.write("PATCH", &url, &patch);
        patched
            .map(drop)
            .map_err(|failure| failure.into_error("update the claim"))
    }

    fn read(&self, id: &Identity) -> Result<Option<Value>> {
        let found = self.client.find(&id.url());
        found.map_err(|failure| failure.into_error(&format!("read {id}")))
    }

    fn is_complete(&self, id: &Identity) -> Result<bool> {
        Ok(self.read(id)?.is_some_and(|live| state(&live).is_none()))
    }

    /// The Pods that mount the claim or wait for it.
    fn users(&self, claim: &Identity) -> Result<Vec<Value>> {
        let mut found = Vec::new();
        self.client.list(PODS, Some(namespace(claim)), "", &mut |pod| {
            if used_by(&pod).any(|name| name == claim.name) {
                found.push(pod);
            }
        })?;
        Ok(found)
    }

    /// A Pod that waits for the claim would start on the empty volume.
    fn check_unused(&self, claim: &Identity) -> Result<()> {
        match self.users(claim)?.iter().find(|pod| !is_helper(pod)) {
            Some(pod) => Err(fault::conflict(format!(
                "Pod {} would use {claim} before it is filled; stop its workload until the restore has finished, but do not scale down a StatefulSet that has `whenScaled: Delete`",
                escape(text(pod, "/metadata/name"))
            ))),
            None => Ok(()),
        }
    }

    /// Deletes the helper Pods that a killed restore has left.
    fn delete_helpers(&self, claim: &Identity) -> Result<()> {
        for pod in self.users(claim)?.iter().filter(|pod| is_helper(pod)) {
            let id = Identity::namespaced(PODS, namespace(claim), text(pod, "/metadata/name"));
            self.client.delete(&id, pod)?;
        }
        Ok(())
    }

    /// A helper Pod for a node that does not exist would never be scheduled.
    fn check_node(&self, record: &Record) -> Result<()> {
        match self.options.map_nodes.get(&record.node) {
            Some(node) if self.read(&Identity::cluster_scoped("nodes", node))?.is_none() => {
                Err(fault::conflict(format!(
                    "the target has no node {}; correct the mapping of nodes",
                    escape(node)
                )))
            }
            _ => Ok(()),
        }
    }

    fn require_foreign(&mut self, id: &'f Identity, record: &Record) -> Result<()> {
        let Some(source) = &record.source else {
            return Ok(());
        };
        if self.options.with_sources.contains(source) {
            self.awaited.push(id);
        } else if !self.is_complete(id)? {
            return Err(fault::conflict(format!(
                "the contents of {id} are in the snapshots of {source}; restore the group of both sources, or restore \
                 that source first, and if it lacks the claim, continue with --no-claim-contents"
            )));
        }
        Ok(())
    }

    /// Waits for the restores that run at the same time. Their helper Pods show that they are still working.
    fn wait_for_foreign(&self) -> Result<()> {
        let (started, mut active_at) = (Instant::now(), Instant::now());
        for &id in &self.awaited {
            while !self.is_complete(id)? {
                let query = format!("labelSelector={}", object::encode(helper::LABEL));
                self.client
                    .list(PODS, None, &query, &mut |_| active_at = Instant::now())?;
                if active_at.elapsed() > IDLE_TIMEOUT || started.elapsed() > WAIT_TIMEOUT {
                    return Err(fault::conflict(format!(
                        "the restore of another node's snapshot has not filled {id}"
                    )));
                }
                self.client.pause(WAIT_INTERVAL)?;
            }
        }
        Ok(())
    }
}

/// Whether a restore has created the claim, and has not found its volume empty.
pub(super) fn is_unchecked(claim: &Value) -> bool {
    state(claim) == Some(NEW)
}

fn state(claim: &Value) -> Option<&str> {
    claim["metadata"]["annotations"][INCOMPLETE].as_str()
}

/// A volume that has part of another snapshot would end up with the files of both.
fn check_state(id: &Identity, live: &Value, files: &dyn Files) -> Result<()> {
    match state(live) {
        Some(other) if other != NEW && other != files.snapshot_id() => Err(fault::conflict(format!(
            "{id} has part of snapshot {}; restore that snapshot again, or delete the claim",
            escape(other)
        ))),
        _ => Ok(()),
    }
}

fn is_helper(pod: &Value) -> bool {
    pod["metadata"]["labels"][helper::LABEL].is_string()
}

fn namespace(id: &Identity) -> &str {
    id.namespace.as_deref().unwrap_or_default()
}
