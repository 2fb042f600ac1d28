//! Backs up a Kubernetes cluster: lists the selected API objects page by page, and writes them as files.
//!
//! A *list* is all objects of one resource, in one namespace or in all. A *gap* is a list, API or object that could not
//! be read, and makes the snapshot partial.

use crate::{
    Client, ClusterResources, Settings,
    claims::Records,
    client::{self, RESPONSE_MAX},
    discovery::{self, Discovery, Resource},
    error::{Failure, Outcome},
    layout::{self, FORMAT, FORMAT_WITH_CLAIMS, Gap, MANIFEST, Manifest, OBJECTS_MAX},
    object::{self, CLAIMS, DEFINITIONS, Identity, NAMESPACES, VOLUMES, encode, text},
    references,
    settings::{matches, matches_any},
    yaml,
};
use holdfast_core::{ErrorKind, Fault, Result, escape, fault};
use serde_json::Value;
use std::collections::BTreeSet;

/// Objects that describe the running cluster. They are backed up only if `resources` selects them, and never restored.
pub(crate) const TRANSIENT: [&str; 11] = [
    "events",
    "events.events.k8s.io",
    "nodes",
    "leases.coordination.k8s.io",
    "certificatesigningrequests.certificates.k8s.io",
    "csinodes.storage.k8s.io",
    "csistoragecapacities.storage.k8s.io",
    "volumeattachments.storage.k8s.io",
    "ipaddresses.networking.k8s.io",
    "servicecidrs.networking.k8s.io",
    "resourceslices.resource.k8s.io",
];

/// Maximum number of objects in a page. Fewer are requested if a page exceeds [`PAGE_BYTES_MAX`].
const PAGE_LEN_MAX: usize = 250;
/// Maximum size of a page. A parsed page takes about ten times as much memory.
const PAGE_BYTES_MAX: usize = 4 << 20;
/// Maximum number of pages in one list, in case a server never ends it.
const PAGES_MAX: usize = 2 * OBJECTS_MAX;
/// Maximum number of restarts of a list because the server has discarded the revision at which it began.
const RESTARTS_MAX: usize = 3;
/// Maximum number of gaps in the manifest.
const GAPS_MAX: usize = 1000;
/// Maximum number of objects that a note lists.
const LISTED_MAX: usize = 5;

/// Receives the files of a snapshot.
pub trait Sink {
    /// Adds a file. `modified` is in Unix seconds.
    ///
    /// # Errors
    /// Any error ends the backup.
    fn add(&mut self, path: String, content: Vec<u8>, modified: i64) -> Result<()>;

    /// Discards all but the first `len` files.
    fn truncate(&mut self, len: usize);
}

/// The result of a backup or check.
#[derive(Debug, Default)]
pub struct Summary {
    /// The lists, APIs and objects that could not be read. The snapshot is partial unless this is empty.
    pub gaps: Vec<Gap>,
    /// Limitations that do not make the snapshot partial.
    pub notes: Vec<String>,
}

/// Writes the selected objects and the manifest. `claims` lists the claims whose contents the snapshot also has.
pub fn run(
    client: &Client,
    settings: &Settings,
    sink: &mut dyn Sink,
    claims: Option<Records>,
) -> Result<Summary> {
    Reader::new(client, settings, Some(sink)).read_all(claims)
}

/// Requests one object of each list that a backup would read.
pub fn check(client: &Client, settings: &Settings) -> Result<Summary> {
    Reader::new(client, settings, None).read_all(None)
}

/// The state of one backup or check.
struct Reader<'r> {
    client: &'r Client,
    settings: &'r Settings,
    /// `None` during a check.
    sink: Option<&'r mut dyn Sink>,
    object_count: usize,
    newest_modified: i64,
    summary: Summary,
    /// The namespaces, custom resource definitions and volumes that the stored objects need, by resource and name.
    related: BTreeSet<(&'static str, String)>,
    /// The namespaces, custom resource definitions and volumes that are already stored.
    stored_related: BTreeSet<(&'static str, String)>,
    /// The namespaced objects that stored objects refer to. Tracked only if the source has filters.
    referenced: BTreeSet<Identity>,
    /// The stored objects that can satisfy such a reference.
    stored_referable: BTreeSet<Identity>,
}

impl<'r> Reader<'r> {
    fn new(client: &'r Client, settings: &'r Settings, sink: Option<&'r mut dyn Sink>) -> Self {
        Self {
            client,
            settings,
            sink,
            object_count: 0,
            newest_modified: 0,
            summary: Summary::default(),
            related: BTreeSet::new(),
            stored_related: BTreeSet::new(),
            referenced: BTreeSet::new(),
            stored_referable: BTreeSet::new(),
        }
    }

    fn read_all(mut self, claims: Option<Records>) -> Result<Summary> {
        let settings = self.settings;
        settings.check()?;
        let server_version = self.client.server_version()?;
        let discovery = discovery::discover(self.client)?;
        let unique_namespaces: BTreeSet<_> = settings.namespaces.iter().map(String::as_str).collect();
        let namespaces: Vec<_> = unique_namespaces
            .into_iter()
            .filter(|name| settings.selects_namespace(name))
            .collect();
        self.related
            .extend(namespaces.iter().map(|name| (NAMESPACES, (*name).to_owned())));
        let mut lists_read = 0;
        for resource in discovery
            .resources
            .values()
            .filter(|resource| selects(settings, resource))
        {
            let scopes: Vec<_> = if resource.is_namespaced && !settings.namespaces.is_empty() {
                namespaces.iter().copied().map(Some).collect()
            } else {
                vec![None]
            };
            for namespace in scopes {
                let scope = namespace
                    .map(|name| format!(" in namespace {name}"))
                    .unwrap_or_default();
                let outcome = self.read_list(resource, namespace);
                lists_read += usize::from(outcome.is_ok());
                self.record_outcome(format!("{}{scope}", resource.name), outcome)?;
            }
        }
        self.read_related()?;
        self.record_discovery_gaps(&discovery);
        self.note_omitted_references();
        if lists_read == 0 || self.object_count == 0 {
            return Err(self.nothing_read());
        }
        if let Some(sink) = self.sink {
            let manifest = Manifest {
                format: if claims.is_some() {
                    FORMAT_WITH_CLAIMS
                } else {
                    FORMAT
                },
                server_version,
                objects: self.object_count,
                selects_namespaces: !settings.namespaces.is_empty(),
                gaps: self.summary.gaps.iter().take(GAPS_MAX).cloned().collect(),
                claims,
            };
            let content = serde_json::to_vec_pretty(&manifest);
            let content = content.map_err(|error| fault::external(ErrorKind::Internal, error.to_string()))?;
            sink.add(MANIFEST.into(), content, self.newest_modified)?;
        }
        Ok(self.summary)
    }

    fn nothing_read(&self) -> Fault {
        match self.summary.gaps.first() {
            Some(Gap { subject, reason }) => fault::invalid(format!(
                "nothing could be backed up; check the permissions and the source's filters: {subject}: {reason}"
            )),
            None => fault::external(ErrorKind::NotFound, "the source's filters select no object"),
        }
    }

    fn add_gap(&mut self, subject: &str, reason: String) {
        self.summary.gaps.push(Gap::new(escape(subject), reason));
    }

    fn note_once(&mut self, note: &str) {
        if !self.summary.notes.iter().any(|known| known == note) {
            self.summary.notes.push(note.into());
        }
    }

    /// Adds a note on referenced objects that the filters omit. The filters are the user's choice, so the snapshot is
    /// not partial.
    fn note_omitted_references(&mut self) {
        let mut omitted = self.referenced.difference(&self.stored_referable);
        let listed: Vec<_> = omitted
            .by_ref()
            .take(LISTED_MAX)
            .map(ToString::to_string)
            .collect();
        let more = match omitted.count() {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        if !listed.is_empty() {
            self.summary.notes.push(format!(
                "the selected objects refer to objects that are not backed up (label them, or change the source's \
                 filters): {}{more}",
                listed.join(", ")
            ));
        }
    }

    /// Collects the references between objects for [`Self::note_omitted_references`].
    fn track_references(&mut self, id: &Identity, object: &Value) {
        let settings = self.settings;
        let is_filtered = settings.selector.is_some()
            || !settings.resources.is_empty()
            || !settings.exclude_resources.is_empty();
        // A check reads only one object of each list.
        if !is_filtered || self.sink.is_none() {
            return;
        }
        if references::NAMESPACED.contains(&id.resource.as_str()) {
            self.stored_referable.insert(id.clone());
        }
        let referenced = references::of(id, object)
            .into_iter()
            .filter(|id| id.namespace.is_some());
        self.referenced
            .extend(referenced.take(OBJECTS_MAX - self.referenced.len()));
    }

    /// Turns a refused request into a gap, and passes a fatal error on.
    fn record_outcome(&mut self, subject: String, outcome: Outcome<()>) -> Result<()> {
        match outcome {
            Ok(()) => {}
            Err(Failure::Refused(refusal)) => self.add_gap(&subject, refusal.summary),
            Err(Failure::Fatal(error)) => return Err(error),
        }
        Ok(())
    }

    /// Adds gaps for selected API groups that are unavailable, and for `resources` patterns that select nothing.
    fn record_discovery_gaps(&mut self, discovery: &Discovery) {
        let settings = self.settings;
        for (group, reason) in &discovery.unavailable {
            let names_group =
                |pattern: &String| pattern.split_once('.').is_none_or(|(_, named)| named == group);
            let is_selected = (settings.resources.is_empty() || settings.resources.iter().any(names_group))
                && !settings.exclude_resources.contains(&format!("*.{group}"));
            if group == "metrics.k8s.io" || group.ends_with(".metrics.k8s.io") {
                let note = format!("the API {} is unavailable; it stores no objects", escape(group));
                self.summary.notes.push(note);
            } else if is_selected {
                self.add_gap(&format!("*.{group}"), format!("the API is unavailable: {reason}"));
            }
        }
        for pattern in &settings.resources {
            let mut found = discovery
                .resources
                .values()
                .filter(|resource| matches(pattern, &resource.name))
                .peekable();
            if found.peek().is_none() {
                self.add_gap(
                    pattern,
                    "the cluster has no such resource; use its plural name".into(),
                );
            } else if found.all(|resource| !is_in_scope(settings, resource)) && pattern != NAMESPACES {
                self.add_gap(
                    pattern,
                    "the resource is cluster-scoped; set `cluster_resources: all`".into(),
                );
            }
        }
    }

    /// Reads one list. All its pages come from a single revision. If that revision expires (HTTP 410), the objects read
    /// so far are discarded and the list restarts.
    fn read_list(&mut self, resource: &Resource, namespace: Option<&str>) -> Outcome<()> {
        let (count_before, mut restarts) = (self.object_count, 0);
        loop {
            match self.read_pages(resource, namespace) {
                Err(Failure::Refused(refusal)) if refusal.code == 410 && restarts < RESTARTS_MAX => {}
                outcome => return outcome,
            }
            tracing::info!(resource = %escape(&resource.name), "a list expired; restarting it");
            restarts += 1;
            self.object_count = count_before;
            self.stored_related.retain(|(stored, _)| *stored != resource.name);
            if let Some(sink) = &mut self.sink {
                sink.truncate(count_before);
            }
        }
    }

    /// Reads a list from its first page to its last, and adapts the page length to the size of the objects.
    fn read_pages(&mut self, resource: &Resource, namespace: Option<&str>) -> Outcome<()> {
        let url = object::collection_url(&resource.api_version, &resource.name, namespace);
        let selector = encode(self.settings.selector.as_deref().unwrap_or_default());
        let is_check = self.sink.is_none();
        let (mut limit, mut token) = (if is_check { 1 } else { PAGE_LEN_MAX }, String::new());
        for _ in 0..PAGES_MAX {
            let url = format!("{url}?limit={limit}&labelSelector={selector}&continue={token}");
            let max = if limit == 1 { RESPONSE_MAX } else { PAGE_BYTES_MAX };
            let body = match self.client.request("GET", &url, &[], max) {
                // The page exceeds `PAGE_BYTES_MAX`, so request fewer objects. Small pages raise the limit again.
                Err(Failure::Refused(refusal)) if refusal.code == 413 && limit > 1 => {
                    limit = limit.div_ceil(4);
                    continue;
                }
                body => body?,
            };
            if body.len() < PAGE_BYTES_MAX / 4 {
                limit = PAGE_LEN_MAX.min(2 * limit);
            }
            let mut page = client::parse(&body)?;
            let objects = match page.get_mut("items").map(Value::take) {
                Some(Value::Array(objects)) => objects,
                Some(Value::Null) => Vec::new(),
                _ => return Err(Failure::refused("the response is not a list")),
            };
            for mut object in objects {
                // Items in lists of built-in resources omit these two fields.
                object::set(&mut object, "", "apiVersion", resource.api_version.as_str());
                object::set(&mut object, "", "kind", resource.kind.as_str());
                self.store(&resource.name, object)?;
            }
            token = encode(text(&page, "/metadata/continue"));
            if token.is_empty() || (is_check && self.object_count > 0) {
                return Ok(());
            }
        }
        Err(Failure::refused("the list does not end"))
    }

    /// Writes one object to the sink, unless its namespace is not selected.
    fn store(&mut self, resource: &str, mut object: Value) -> Outcome<()> {
        let id = Identity::of(resource, &object).ok_or_else(|| Failure::refused("an object has no name"))?;
        let namespace = id
            .namespace
            .as_deref()
            .or((resource == NAMESPACES).then_some(id.name.as_str()));
        if namespace.is_some_and(|name| !self.settings.selects_namespace(name)) {
            return Ok(());
        }
        if self.object_count == OBJECTS_MAX {
            let message =
                format!("the source selects more than {OBJECTS_MAX} objects; split it by namespace");
            return Err(fault::external(ErrorKind::TooLarge, message).into());
        }
        self.track_related(&id, &object);
        self.track_references(&id, &object);
        if object::is_deletion_postponed(resource, &object) {
            self.note_once(
                "some volumes or claims are Terminating and will be deleted when they are no longer in use; \
                 list them with `kubectl get pv,pvc -A`",
            );
        }
        if let Some(sink) = &mut self.sink {
            object::remove(&mut object, "/metadata", &["resourceVersion"]);
            let modified = modified(&object);
            self.newest_modified = self.newest_modified.max(modified);
            sink.add(
                layout::path_of(&id),
                yaml::to_text(&object).into_bytes(),
                modified,
            )?;
        }
        self.object_count += 1;
        Ok(())
    }

    /// Records the namespace, definition and volume that an object needs, for [`Self::read_related`].
    fn track_related(&mut self, id: &Identity, object: &Value) {
        if let Some(resource) = [NAMESPACES, DEFINITIONS, VOLUMES]
            .into_iter()
            .find(|name| *name == id.resource)
        {
            self.stored_related.insert((resource, id.name.clone()));
            return;
        }
        self.related
            .extend(id.namespace.clone().map(|name| (NAMESPACES, name)));
        if id.resource == CLAIMS && self.settings.claims.is_none() {
            self.note_once(
                "the contents of persistent volumes are not backed up; set `claims` in the source, or use a database source",
            );
        }
        if self.settings.cluster_scope() == ClusterResources::None {
            return;
        }
        // The resource is `PLURAL.GROUP`, and the group of a custom resource always contains a dot.
        if id.resource.matches('.').count() > 1 {
            self.related.insert((DEFINITIONS, id.resource.clone()));
        }
        let volume = text(object, "/spec/volumeName");
        if id.resource == CLAIMS && !volume.is_empty() {
            self.related.insert((VOLUMES, volume.into()));
        }
    }

    /// Reads the namespaces, definitions and volumes that a restore needs. They are exempt from `resources` and
    /// `selector`.
    fn read_related(&mut self) -> Result<()> {
        for related in std::mem::take(&mut self.related) {
            let (resource, name) = (related.0, &related.1);
            let is_named = resource == NAMESPACES && self.settings.namespaces.contains(name);
            if self.stored_related.contains(&related)
                || (matches_any(&self.settings.exclude_resources, resource) && !is_named)
            {
                continue;
            }
            let id = Identity::cluster_scoped(resource, name);
            let outcome = match self.client.find(&id.url()) {
                Ok(Some(object)) => self.store(resource, object),
                Ok(None) if is_named => Err(Failure::refused("the namespace does not exist")),
                // Built-in and aggregated resources have no definition, and a claim can outlive its volume.
                Ok(None) => Ok(()),
                Err(failure) => Err(failure),
            };
            self.record_outcome(id.to_string(), outcome)?;
        }
        Ok(())
    }
}

fn is_in_scope(settings: &Settings, resource: &Resource) -> bool {
    resource.is_namespaced || settings.cluster_scope() == ClusterResources::All
}

fn selects(settings: &Settings, resource: &Resource) -> bool {
    let name = resource.name.as_str();
    let is_included = if settings.resources.is_empty() {
        !TRANSIENT.contains(&name)
    } else {
        matches_any(&settings.resources, name)
    };
    is_included && is_in_scope(settings, resource) && !matches_any(&settings.exclude_resources, name)
}

/// The time of the last recorded change, so that an unchanged object yields an unchanged file.
fn modified(object: &Value) -> i64 {
    let changes = object::items(object, "/metadata/managedFields")
        .iter()
        .map(|entry| text(entry, "/time"));
    let times = changes.chain([text(object, "/metadata/creationTimestamp")]);
    let seconds = times
        .filter_map(|time| time.parse().ok())
        .map(jiff::Timestamp::as_second);
    seconds.max().unwrap_or(0)
}
