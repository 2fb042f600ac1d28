//! Selects, validates and orders the objects of a snapshot before anything is written.
//!
//! Only the identity of each object is kept in memory. Its content is read again when it is restored.

use super::{
    caveats, claim_plan,
    contents::Contents,
    files::{Files, read_manifest, read_object},
    helm, mapping,
    options::{Options, split_filter},
    order,
    report::{Audience, Notes, Report},
    sanitise, scratch,
};
use crate::{
    claims::{Record, tree_path},
    layout,
    object::{CLAIMS, DEFINITIONS, Identity, NAMESPACES, VOLUMES, items, text},
    references,
    settings::{matches, matches_any},
};
use holdfast_core::{ErrorKind, Result, count_of, escape, fault};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// An object to restore.
pub(super) struct Item {
    /// The index of the object's file; `None` for a namespace that the snapshot lacks.
    file: Option<usize>,
    /// The object's identity in the target.
    pub id: Identity,
    /// The object's UID in the original cluster.
    pub uid: String,
    /// Whether objects outside the restore may depend on this one, in which case it is never replaced.
    pub is_shared: bool,
    /// Whether this is one of the API server's own roles or bindings, which are only compared with the target.
    pub is_built_in: bool,
    /// For a claim, its `NAMESPACE/NAME` in the snapshot.
    pub saved_claim: Option<String>,
    /// For a claim that gets a new volume, its contents.
    pub contents: Option<Contents>,
}

/// The restore plan: the objects to create and the notes about them.
pub(super) struct Plan {
    /// The objects to restore, in the order of creation.
    pub items: Vec<Item>,
    pub omitted: u64,
    pub notes: Notes,
    /// The objects that the items need and that are not among them.
    pub required: BTreeSet<Identity>,
    /// The claims that the items need from the snapshots of other nodes.
    pub foreign: Vec<(Identity, Record)>,
    /// Whether the contents of claims are restored.
    pub has_contents: bool,
    server_version: String,
    /// The index of each Service's file, by path.
    services: BTreeMap<String, usize>,
}

impl Item {
    /// The saved object, with its namespaces and storage classes renamed.
    pub(super) fn load(&self, files: &mut dyn Files, options: &Options) -> Result<Value> {
        let Some(file) = self.file else {
            return Ok(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": self.id.name}}));
        };
        let (id, object) = read_object(files, file)?;
        Ok(adapt(options, &id, object)?.1)
    }
}

/// Reads and validates every object, as a restore does before it contacts a cluster.
///
/// # Errors
/// `Corrupt` if an object is missing or invalid.
pub fn test(files: &mut dyn Files) -> Result<Report> {
    let mut plan = Plan::new(files, &Options::default(), Audience::Controller)?;
    for id in plan.required.iter().filter(|id| id.namespace.is_some()) {
        plan.notes
            .add("needed by other objects, but not in the snapshot", id);
    }
    // Every file except the manifest is an object.
    let objects = files.paths().len() as u64 - 1;
    let mut claims = 0;
    for contents in plan.items.iter().filter_map(|item| item.contents.as_ref()) {
        files.write_archive(&tree_path(&contents.name), &mut std::io::sink())?;
        claims += 1;
    }
    let contents = match claims {
        0 => String::new(),
        count => format!(", and the contents of {}", count_of(count, "claim")),
    };
    let mut notes = plan.notes.lines();
    notes.push("the objects were not sent to a cluster".into());
    Ok(Report {
        changes: plan.notes.changes(),
        summary: format!(
            "read and validated {} from Kubernetes {}{contents}",
            count_of(objects, "object"),
            escape(&plan.server_version)
        ),
        notes,
        counts: [("objects", objects)].into(),
    })
}

/// The snapshot's webhooks and policies that change Pods, whether they are selected or not.
pub(super) fn pod_mutators(files: &mut dyn Files) -> Result<Vec<Identity>> {
    let mut found = Vec::new();
    for file in 0..files.paths().len() {
        if layout::parse(&files.paths()[file])
            .is_some_and(|(_, resource)| caveats::MUTATORS.contains(&resource))
        {
            let (id, object) = read_object(files, file)?;
            found.extend(caveats::mutates_pods(&object).then_some(id));
        }
    }
    Ok(found)
}

impl Plan {
    pub(super) fn new(files: &mut dyn Files, options: &Options, audience: Audience) -> Result<Self> {
        options.check()?;
        let manifest = read_manifest(files)?;
        let services = files.paths().iter().enumerate();
        let services = services.filter(|(_, path)| matches!(layout::parse(path), Some((_, "services"))));
        let mut plan = Self {
            required: BTreeSet::new(),
            services: services.map(|(file, path)| (path.clone(), file)).collect(),
            items: Vec::new(),
            foreign: Vec::new(),
            has_contents: manifest.claims.is_some() && !options.no_claim_contents,
            omitted: 0,
            notes: Notes::new(audience),
            server_version: manifest.server_version,
        };
        for gap in manifest.gaps {
            plan.notes
                .add("the snapshot is partial and lacks", escape(&gap.subject));
        }
        let mut selection = Selection {
            options,
            unused_filters: options.resources.iter().collect(),
            namespaces: BTreeSet::new(),
            related: BTreeSet::new(),
        };
        let covers_some_namespaces = !options.namespaces.is_empty()
            || !options.map_namespaces.is_empty()
            || (manifest.selects_namespaces && options.resources.is_empty());

        // Add the selected objects, and remember the cluster-scoped objects that are not selected.
        let mut unselected = BTreeMap::new();
        for file in 0..files.paths().len() {
            let path = files.paths()[file].clone();
            let Some((namespace, resource)) = layout::parse(&path) else {
                continue;
            };
            if matches_any(&options.exclude_resources, resource) {
                continue;
            }
            if selection.may_select(namespace, resource) {
                let (id, object) = read_object(files, file)?;
                if selection.select(&id, &object) {
                    // If only some namespaces are restored, others may depend on the cluster-scoped objects.
                    let is_shared = (covers_some_namespaces && namespace.is_none())
                        || (sanitise::is_protected(&id) && !options.selects_by_name(&id));
                    plan.add(files, options, file, &id, object, is_shared)?;
                    continue;
                }
            }
            if namespace.is_none() {
                unselected.insert(path, file);
            }
        }

        // Add the unselected cluster-scoped objects that the selected ones need.
        for file in selection
            .related
            .iter()
            .filter_map(|path| unselected.remove(path))
        {
            let (id, object) = read_object(files, file)?;
            // An object that is restored only as a dependency counts as shared, so it is never replaced.
            plan.add(files, options, file, &id, object, true)?;
        }
        selection.check_filters_matched(files.paths())?;
        if options.resources.is_empty() {
            plan.note_unselected(files, &unselected, &selection.namespaces)?;
        }
        if !matches_any(&options.exclude_resources, NAMESPACES) {
            plan.add_missing_namespaces();
        }
        plan.sort()?;
        // An object that is restored is not required from the target.
        for Item { id, .. } in &plan.items {
            // `required` always uses the API version `v1`, whichever version was saved.
            plan.required.remove(&Identity {
                namespace: id.namespace.clone(),
                ..Identity::cluster_scoped(&id.resource, &id.name)
            });
        }
        let (records, is_drill) = (
            manifest.claims.filter(|_| plan.has_contents),
            options.drill.is_some(),
        );
        if records.is_some() || is_drill {
            claim_plan::assign(&mut plan, &records.unwrap_or_default(), is_drill);
        }
        Ok(plan)
    }

    /// Notes how many cluster-scoped objects `--namespace` omits, and which of them are role bindings of the selected
    /// namespaces' service accounts.
    fn note_unselected(
        &mut self,
        files: &mut dyn Files,
        unselected: &BTreeMap<String, usize>,
        namespaces: &BTreeSet<String>,
    ) -> Result<()> {
        let mut count = 0;
        for (path, &file) in unselected {
            let resource = layout::parse(path).map_or("", |(_, resource)| resource);
            count += usize::from(resource != NAMESPACES);
            if resource == "clusterrolebindings.rbac.authorization.k8s.io" {
                let (id, binding) = read_object(files, file)?;
                let is_selected = |subject: &Value| namespaces.contains(text(subject, "/namespace"));
                if !sanitise::is_built_in(&id, &binding)
                    && items(&binding, "/subjects").iter().any(is_selected)
                {
                    self.notes
                        .add("bindings of this namespace's accounts that --namespace omits", id);
                }
            }
        }
        if count > 0 {
            self.notes.add(
                "cluster-scoped objects that --namespace omits, including built-in ones",
                count,
            );
        }
        Ok(())
    }

    /// Adds an object to the plan, unless the cluster generates it or it must not be restored.
    fn add(
        &mut self,
        files: &mut dyn Files,
        options: &Options,
        file: usize,
        id: &Identity,
        object: Value,
        is_shared: bool,
    ) -> Result<()> {
        let mut service = None;
        if id.resource == "endpoints" {
            let path = layout::path_of(&Identity {
                resource: "services".into(),
                ..id.clone()
            });
            if let Some(&file) = self.services.get(&path) {
                service = Some(read_object(files, file)?.1);
            }
        }
        if sanitise::is_generated(id, &object, service.as_ref()) {
            self.omitted += 1;
            if options.selects_by_name(id) {
                self.notes.add("omitted because the cluster generates them", id);
            }
            return Ok(());
        }
        if let Some(reason) = sanitise::omission(id, &object) {
            self.omitted += 1;
            self.notes.add(reason, id);
            return Ok(());
        }
        if sanitise::is_one_off_pod(id, &object) && !options.selects_by_name(id) {
            self.omitted += 1;
            self.notes.add(sanitise::ONE_OFF_POD, id);
            return Ok(());
        }
        if options.drill.is_some() && !scratch::allows(id) {
            self.omitted += 1;
            if id.namespace.is_some() {
                self.notes.add(scratch::OMITTED, id);
            }
            return Ok(());
        }
        let namespace = id.namespace.as_ref().filter(|_| id.resource == CLAIMS);
        let saved_claim = namespace.map(|namespace| format!("{namespace}/{}", id.name));
        let (id, object) = adapt(options, id, object)?;
        let is_built_in = sanitise::is_built_in(&id, &object) && !options.selects_by_name(&id);
        if !is_built_in {
            self.required.extend(references::of(&id, &object));
        }
        self.items.push(Item {
            file: Some(file),
            id,
            uid: text(&object, "/metadata/uid").into(),
            is_shared,
            is_built_in,
            saved_claim,
            contents: None,
        });
        Ok(())
    }

    /// Adds a plain Namespace object for each namespace that has items but is not an item itself.
    fn add_missing_namespaces(&mut self) {
        let mut missing: BTreeSet<_> = self
            .items
            .iter()
            .filter_map(|item| item.id.namespace.clone())
            .collect();
        for item in self.items.iter().filter(|item| item.id.resource == NAMESPACES) {
            missing.remove(&item.id.name);
        }
        self.items.extend(missing.iter().map(|name| Item {
            file: None,
            id: Identity::cluster_scoped(NAMESPACES, name),
            uid: String::new(),
            is_shared: true,
            is_built_in: false,
            saved_claim: None,
            contents: None,
        }));
    }

    /// Sorts the items into the order of creation. Fails if renaming namespaces gives two objects the same identity.
    fn sort(&mut self) -> Result<()> {
        fn key(item: &Item) -> (&str, &Option<String>, &str) {
            (&item.id.resource, &item.id.namespace, &item.id.name)
        }
        self.items.sort_by(|a, b| key(a).cmp(&key(b)));
        if let Some(pair) = self.items.windows(2).find(|pair| key(&pair[0]) == key(&pair[1])) {
            return Err(fault::invalid(format!(
                "the mapping gives two objects the name {}; select one of the namespaces with --namespace",
                pair[0].id
            )));
        }
        self.items
            .sort_by_cached_key(|item| order::rank(&item.id.resource));
        Ok(())
    }
}

/// Applies the filters, and records what the selected objects need.
struct Selection<'s> {
    options: &'s Options,
    unused_filters: BTreeSet<&'s String>,
    /// The original names of the namespaces with selected objects.
    namespaces: BTreeSet<String>,
    /// The paths of the namespaces, custom resource definitions and volumes that the selected objects need.
    related: BTreeSet<String>,
}

impl Selection<'_> {
    fn selects_namespace(&self, namespace: &str) -> bool {
        self.options.namespaces.is_empty() || self.options.namespaces.iter().any(|name| name == namespace)
    }

    /// Whether a file with this namespace and resource may be selected. If so, `select` decides from its content.
    fn may_select(&self, namespace: Option<&str>, resource: &str) -> bool {
        let Options {
            namespaces,
            resources,
            ..
        } = self.options;
        let is_named = resources
            .iter()
            .any(|filter| matches(split_filter(filter).0, resource));
        match namespace {
            Some(namespace) => self.selects_namespace(namespace) && (resources.is_empty() || is_named),
            None => is_named || (resources.is_empty() && (namespaces.is_empty() || resource == NAMESPACES)),
        }
    }

    /// Whether the filters select an object. If so, records its namespace and the objects that it needs.
    fn select(&mut self, id: &Identity, object: &Value) -> bool {
        let namespace = id
            .namespace
            .as_ref()
            .or((id.resource == NAMESPACES).then_some(&id.name));
        if namespace.is_some_and(|name| !self.selects_namespace(name)) {
            return false;
        }
        let mut is_selected = self.options.resources.is_empty();
        for filter in &self.options.resources {
            let (pattern, name) = split_filter(filter);
            if matches(pattern, &id.resource) && name.is_none_or(|name| name == id.name) {
                self.unused_filters.remove(filter);
                is_selected = true;
            }
        }
        if is_selected {
            let volume = (id.resource == CLAIMS).then(|| text(object, "/spec/volumeName"));
            let related = [
                (NAMESPACES, id.namespace.as_deref()),
                (DEFINITIONS, Some(id.resource.as_str())),
                (VOLUMES, volume),
            ];
            let related = related
                .into_iter()
                .filter_map(|(resource, name)| Some(Identity::cluster_scoped(resource, name?)));
            self.related.extend(related.map(|id| layout::path_of(&id)));
            self.namespaces.extend(namespace.cloned());
        }
        is_selected
    }

    /// Fails if a filter or namespace matches nothing. A typo must not lead to an empty restore, or to a restore into
    /// the original namespace.
    fn check_filters_matched(&self, paths: &[String]) -> Result<()> {
        let missing = |message: String| Err(fault::external(ErrorKind::NotFound, message));
        if let Some(filter) = self.unused_filters.first() {
            return missing(format!(
                "no object in the selected namespaces matches {filter:?}; list them with `holdfastctl ls -r`"
            ));
        }
        let mut named = self
            .options
            .namespaces
            .iter()
            .chain(self.options.map_namespaces.keys());
        if let Some(name) = named.find(|name| !self.namespaces.contains(*name)) {
            return missing(format!(
                "namespace {name} is not in the snapshot, or none of its objects is selected"
            ));
        }
        let resources = || paths.iter().filter_map(|path| Some(layout::parse(path)?.1));
        let mut excluded = self.options.exclude_resources.iter();
        match excluded.find(|pattern| !resources().any(|resource| matches(pattern, resource))) {
            Some(pattern) => missing(format!(
                "the excluded resource {pattern} is not in the snapshot; use its plural name"
            )),
            None => Ok(()),
        }
    }
}

/// Applies the mappings and the limits of a drill to an object, and returns it with its identity in the target.
fn adapt(options: &Options, id: &Identity, mut object: Value) -> Result<(Identity, Value)> {
    let is_copy = (id.namespace.as_ref()).is_some_and(|name| options.map_namespaces.contains_key(name));
    // The original's CronJobs may still run.
    if is_copy && id.resource == "cronjobs.batch" {
        crate::object::set(&mut object, "/spec", "suspend", true);
    }
    mapping::apply(&options.map_namespaces, &mut object);
    mapping::apply_to_classes(&options.map_storage_classes, &id.resource, &mut object);
    mapping::apply_to_nodes(&options.map_nodes, &mut object);
    if options.drill.is_some() {
        scratch::confine(&id.resource, &mut object);
    }
    let id = helm::rename(&options.map_namespaces, &id.resource, &mut object)
        .and_then(|()| Identity::of(&id.resource, &object))
        .ok_or_else(|| {
            let message =
                format!("the Helm release record {id} cannot be decoded, so its namespace cannot be changed");
            fault::unsupported(message)
        })?;
    Ok((id, object))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{layout::MANIFEST, yaml};

    /// The paths of a snapshot's files, and their contents.
    struct MemoryFiles(Vec<String>, Vec<String>);

    impl Files for MemoryFiles {
        fn paths(&self) -> &[String] {
            &self.0
        }

        fn read(&mut self, index: usize) -> Result<Vec<u8>> {
            Ok(self.1[index].clone().into_bytes())
        }
    }

    fn snapshot() -> MemoryFiles {
        let objects = [
            (
                "validatingwebhookconfigurations.admissionregistration.k8s.io",
                None,
                "policy",
            ),
            ("widgets.example.com", Some("shop"), "w"),
            ("pods", Some("shop"), "p"),
            ("configmaps", Some("shop"), "kube-root-ca.crt"),
            ("serviceaccounts", Some("shop"), "app"),
            ("secrets", Some("blog"), "s"),
            (CLAIMS, Some("shop"), "data"),
            (VOLUMES, None, "disk"),
            (VOLUMES, None, "unused"),
            (NAMESPACES, None, "shop"),
            (DEFINITIONS, None, "widgets.example.com"),
        ];
        let manifest = json!({"format": 1, "server_version": "v1", "objects": objects.len(), "gaps": []});
        let mut files = MemoryFiles(vec![MANIFEST.into()], vec![manifest.to_string()]);
        for (resource, namespace, name) in objects {
            let metadata = json!({"name": name, "namespace": namespace});
            let kind = if resource == NAMESPACES {
                "Namespace"
            } else {
                "Other"
            };
            let object = json!({"apiVersion": "v1", "kind": kind, "metadata": metadata, "spec": {"volumeName": "disk"}});
            files
                .0
                .push(layout::path_of(&Identity::of(resource, &object).unwrap()));
            files.1.push(yaml::to_text(&object));
        }
        files
    }

    fn planned(options: Value) -> Result<String> {
        let plan = Plan::new(
            &mut snapshot(),
            &serde_json::from_value(options).unwrap(),
            Audience::Local,
        )?;
        Ok(plan
            .items
            .iter()
            .map(|item| item.id.to_string())
            .collect::<Vec<_>>()
            .join(" "))
    }

    #[test]
    fn objects_follow_their_dependencies() {
        assert_eq!(
            planned(json!({})).unwrap(),
            "customresourcedefinitions/widgets.example.com namespaces/blog namespaces/shop persistentvolumes/disk \
             persistentvolumes/unused shop/persistentvolumeclaims/data shop/serviceaccounts/app blog/secrets/s \
             shop/pods/p shop/widgets/w validatingwebhookconfigurations/policy"
        );
    }

    #[test]
    fn filters_add_only_related_cluster_objects() {
        assert_eq!(
            planned(json!({"namespaces": ["shop"], "map_namespaces": {"shop": "blog"}, "exclude_resources": ["pods"]})).unwrap(),
            "customresourcedefinitions/widgets.example.com namespaces/blog persistentvolumes/disk \
             blog/persistentvolumeclaims/data blog/serviceaccounts/app blog/widgets/w"
        );
        assert_eq!(
            planned(json!({"resources": ["pods/p"]})).unwrap(),
            "namespaces/shop shop/pods/p"
        );
    }

    #[test]
    fn a_definition_is_replaced_only_by_name() {
        let is_shared = |options: Value| {
            let options: Options = serde_json::from_value(options).unwrap();
            Plan::new(&mut snapshot(), &options, Audience::Local)
                .unwrap()
                .items[0]
                .is_shared
        };
        assert!(is_shared(json!({})));
        assert!(!is_shared(
            json!({"resources": ["customresourcedefinitions/widgets.example.com"]})
        ));
    }

    #[test]
    fn mistyped_names_and_invalid_snapshots_are_refused() {
        for options in [
            json!({"namespaces": ["shoe"]}),
            json!({"map_namespaces": {"shoe": "copy"}}),
            json!({"resources": ["pods/q"]}),
            json!({"exclude_resources": ["pod"]}),
        ] {
            assert_eq!(planned(options).unwrap_err().kind, ErrorKind::NotFound);
        }
        assert_eq!(test(&mut snapshot()).unwrap().counts["objects"], 11);
        let (mut incomplete, mut swapped) = (snapshot(), snapshot());
        incomplete.0.pop();
        swapped.1.swap(2, 3);
        for mut files in [incomplete, swapped] {
            assert_eq!(test(&mut files).unwrap_err().kind, ErrorKind::Corrupt);
        }
    }
}
