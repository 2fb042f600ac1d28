//! Converts the arguments of `restore` to the client library's request.

use crate::{
    address::Address,
    cli::{GitArgs, KubernetesArgs, RestoreArgs, ServerArgs},
};
use holdfast_client::restore::{FileOptions, RecoveryOptions, RestoreRequest};
use holdfast_driver_volumes::restore as volumes;
use holdfast_job::event::EventId;
use holdfast_restore::latest::Scope;
use std::path::Path;

pub(super) fn from_args(address: Address, args: &RestoreArgs) -> RestoreRequest {
    let scope = scope_of(&args.files, &args.server, &args.git, &args.kubernetes);
    RestoreRequest {
        address,
        agent: args.agent.clone(),
        to: args.dir().to_path_buf(),
        delete: args.delete,
        files: args.files.clone(),
        scope: scope.without(args.supplied.clone()),
        recovery: RecoveryOptions {
            before: args.before.and_then(EventId::stream_position),
            ..args.target.clone()
        },
    }
}

/// The items that the options select.
pub(super) fn scope_of(
    files: &FileOptions,
    server: &ServerArgs,
    git: &GitArgs,
    kubernetes: &KubernetesArgs,
) -> Scope {
    if kubernetes.no_claim_contents {
        return Scope::Paths(Vec::new());
    }
    let volumes = (server.volumes.iter()).filter_map(|pair| pair.split('=').next().map(volumes::tree_path));
    let paths = files.paths.iter().map(|path| path.to_string_lossy().into_owned());
    let scope = Scope::of(
        &paths.chain(volumes).collect::<Vec<_>>(),
        server.database.as_deref(),
        git.repository.as_deref(),
        &kubernetes.namespaces,
    );
    scope.below(files.strip_prefix.as_deref().and_then(Path::to_str))
}
