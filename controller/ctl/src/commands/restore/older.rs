//! Restores the newest intact version of each file of a source, if these are in several snapshots.

use super::{request, run_one};
use crate::{
    address::{Address, At},
    cli::RestoreArgs,
    cluster::Cluster,
    output::{self, short_time},
};
use holdfast_client::restore::{OlderVersion, older_versions};
use holdfast_core::{ErrorKind, Fault, Result, escape, fault::conflict, message};

pub(super) async fn run(cluster: &Cluster, address: Address, args: &mut RestoreArgs) -> Result<()> {
    let request = request::from_args(address.clone(), args);
    let versions = older_versions(cluster, &request).await?;
    if let [version] = &versions[..]
        && request.scope.is_within(&[&version.item])
        && !version.only_missing
    {
        message!("note: {}", describe(version));
        args.target.at = None;
        run_one(cluster, address_of(version), args).await?.verdict()?;
        return if version.is_best {
            Ok(())
        } else {
            Err(mixed(&versions))
        };
    }
    // In place, the application would see the damaged version for a while.
    if let Some(version) = versions.iter().find(|version| version.replaces_damage)
        && args.files.overwrites()
    {
        let (source, item) = (&address.source, escape(&version.item));
        let text = format!(
            "the newest copy of {item} is damaged or doubtful, and snapshot {} has an intact one; nothing was restored",
            version.snapshot.id
        );
        return Err(conflict(text).with_hint(format!(
            "restore to a new directory, select files with --path, or name a snapshot of `holdfastctl get snapshots {source}`"
        )));
    }
    if versions.is_empty() || args.files.in_place {
        return run_one(cluster, address, args).await?.verdict();
    }

    args.supplied = versions.iter().map(|version| version.item.clone()).collect();
    let shortfall = run_one(cluster, address, args).await?;
    args.supplied.clear();
    if !args.files.dry_run {
        // The target was empty, so these restores replace only what the first has written.
        args.target.at = None;
        args.files.in_place = true;
        args.files.yes = true;
        for version in &versions {
            args.files.paths = version.paths.iter().map(Into::into).collect();
            args.files.only_missing = version.only_missing;
            args.files.overwrite = !version.only_missing;
            let (restored, _report) = output::capture(run_one(cluster, address_of(version), args)).await;
            restored?;
        }
    }
    if let Err(fault) = shortfall.verdict() {
        crate::report::fault(&fault);
    }
    Err(mixed(&versions))
}

/// An address with a time, so that the snapshot's origin is verified as for any selected one.
fn address_of(version: &OlderVersion) -> Address {
    let row = &version.snapshot;
    Address::new(row.source.clone(), At::Time(row.finished_millis))
}

fn describe(version: &OlderVersion) -> String {
    let row = &version.snapshot;
    format!(
        "{} is taken from snapshot {} of {}, which has its last intact copy",
        escape(&version.item),
        row.id,
        short_time(row.finished_millis)
    )
}

fn mixed(versions: &[OlderVersion]) -> Fault {
    let items = Vec::from_iter(versions.iter().map(describe)).join("; ");
    Fault::new(ErrorKind::Partial, format!("not all data is current: {items}"))
}
