//! Translates command-line options into a restore into a Kubernetes cluster.

use crate::{Driver, restore::KubernetesRestorer};
use holdfast_core::{
    Result,
    fault::{invalid, io},
};
use holdfast_kubernetes::{
    ClusterConfig,
    restore::{Audience, Existing, Options},
};
use holdfast_restore::client::{
    ClientDriver, ExistingPolicy, KubernetesArgs, Prepared, Request, ServerArgs, to_json,
};
use std::collections::BTreeMap;

impl ClientDriver for Driver {
    fn prepare(&self, request: &Request<'_>) -> Result<Prepared> {
        let (args, server_args) = (request.kubernetes, request.server);
        request.reject_database_options("Kubernetes")?;
        let Some(kubeconfig) = server_args.into.as_deref().filter(|path| !path.is_empty()) else {
            return Err(invalid(
                "a Kubernetes snapshot requires --into KUBECONFIG or --to DIRECTORY",
            ));
        };
        let options = options(args, server_args)?;
        let agent_options = match (&args.kube_context, &args.helper_image) {
            (_, Some(_)) => Err(invalid("--helper-image cannot be used with --agent")
                .with_hint("set `helper_image` in agent.toml on that host")),
            (Some(_), _) => Err(invalid("--kube-context cannot be used with --agent")
                .with_hint("set `context` in agent.toml on that host")),
            (None, None) => to_json(&options),
        };
        let restorer = KubernetesRestorer {
            options,
            into: Some(ClusterConfig {
                kubeconfig: Some(std::path::absolute(kubeconfig).map_err(io("resolve the path of --into"))?),
                context: args.kube_context.clone(),
                ..ClusterConfig::default()
            }),
            audience: Audience::Local,
        };
        Ok(Prepared {
            database: None,
            restorer: Box::new(restorer),
            agent_options,
        })
    }
}

/// Parses the values of an option that takes `OLD=NEW`.
fn mapping(option: &str, pairs: &[String]) -> Result<BTreeMap<String, String>> {
    let mut mapping = BTreeMap::new();
    for pair in pairs {
        let (old, new) =
            (pair.split_once('=')).ok_or_else(|| invalid(format!("{option} takes OLD=NEW, not {pair:?}")))?;
        if mapping.insert(old.to_owned(), new.to_owned()).is_some() {
            return Err(invalid(format!("{option} names {old:?} twice")));
        }
    }
    Ok(mapping)
}

fn options(args: &KubernetesArgs, server_args: &ServerArgs) -> Result<Options> {
    let options = Options {
        namespaces: args.namespaces.clone(),
        map_namespaces: mapping("--map-namespace", &args.map_namespaces)?,
        resources: args.resources.clone(),
        exclude_resources: args.exclude_resources.clone(),
        existing: match args.existing {
            Some(ExistingPolicy::Replace) => Existing::Replace,
            Some(ExistingPolicy::Fail) => Existing::Fail,
            None if server_args.replace => Existing::Replace,
            Some(ExistingPolicy::Skip) | None => Existing::Skip,
        },
        status: args.restore_status,
        map_storage_classes: mapping("--map-storage-class", &args.map_storage_classes)?,
        map_nodes: mapping("--map-node", &args.map_nodes)?,
        no_claim_contents: args.no_claim_contents,
        unprivileged_helper: args.unprivileged_helper,
        enlarge_claims: args.enlarge_claims,
        with_sources: args.with_sources.clone(),
        helper_image: args.helper_image.clone(),
        drill: None,
    };
    options.check()?;
    Ok(options)
}
