//! The settings and the descriptor of the source kind `kubernetes`.

#![forbid(unsafe_code)]

mod settings;

pub use settings::{
    CLAIMS, ClaimSettings, ClusterResources, Settings, check_namespace, check_pattern, matches, matches_any,
};

use holdfast_kind::{
    Descriptor,
    protect::Protect,
    restore::{Console, Help, Method, Restore, Step, Target},
    snapshots::{DataKind, Role, Snapshots},
};
use serde_json::{Value, json};

/// The name of the kind.
pub const KIND: &str = "kubernetes";

/// The directory of the objects in a snapshot.
pub const OBJECTS_DIR: &str = "/kubernetes";

/// The descriptor of the kind.
pub static DESCRIPTOR: Descriptor = Descriptor {
    name: KIND,
    document: settings::DOCUMENT,
    snapshots: Snapshots {
        data_kind: DataKind::Kubernetes,
        role: |settings| match settings["claims"].is_null() {
            true => Role::Other,
            false => Role::Files,
        },
        objects_dir: Some(OBJECTS_DIR),
        // A source that shares its claims with other nodes can then notice a claim that has moved to a node which was
        // already read.
        run_start: |settings| match settings["claims"]["other_nodes"].is_object() {
            true => Some(&mut settings["claims"]["run_started_at"]),
            false => None,
        },
        ..Snapshots::DEFAULT
    },
    protect: Protect::DEFAULT,
    restore: Restore {
        server: Some(Target {
            description: "Kubernetes objects",
            method: Method::Restorer(job_options),
            step_options: &[
                "namespaces",
                "map_namespaces",
                "exclude_resources",
                "existing",
                "replace",
            ],
            ..Target::DEFAULT
        }),
        drill_options: |step| {
            Some(json!({"into": step.options.into.as_ref()?, "options": job_options(step)}))
        },
        help: Help {
            about: "Kubernetes objects and claims",
            options: "into kube-context namespace map-namespace resource exclude-resource existing replace \
                      restore-status map-storage-class map-node no-claim-contents enlarge-claims helper-image \
                      unprivileged-helper",
            examples: &[
                "# A Kubernetes namespace, under another name",
                "holdfastctl restore k8s1/prod --into ~/.kube/config --kube-context staging \\",
                "    --namespace shop --map-namespace shop=shop-copy",
                "# The objects and claims of several nodes, into another cluster",
                "holdfastctl restore --group shop --into new.kubeconfig \\",
                "    --map-storage-class gp3=local-path",
            ],
            recover_arguments: "SNAPSHOT --into ~/.kube/config --namespace shop",
        },
        console: Console {
            contents: "Kubernetes objects",
            address: Some("a kubeconfig file"),
            replaced: "objects",
            ..Console::DEFAULT
        },
        ..Restore::DEFAULT
    },
};

fn job_options(step: &Step<'_>) -> Value {
    let mut options = json!({
        "namespaces": step.options.namespaces,
        "map_namespaces": step.options.map_namespaces,
        "exclude_resources": step.options.exclude_resources,
        "existing": step.existing(),
    });
    if let Some(companions) = companions(step) {
        options["with_sources"] = companions;
    }
    options
}

/// The sources that store this source's claims on other nodes, and that the step restores too.
fn companions(step: &Step<'_>) -> Option<Value> {
    let settings: Value = serde_json::from_str(step.settings).ok()?;
    let others = settings["claims"]["other_nodes"].as_object()?;
    let members = step.members.iter().filter(|member| member.into.is_some());
    let names = members.filter_map(|member| Some(json!(member.source.as_ref()?)));
    Some(
        names
            .filter(|name| others.values().any(|other| other == name))
            .collect(),
    )
}
