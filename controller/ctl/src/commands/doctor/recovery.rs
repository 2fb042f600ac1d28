//! The checks with which `doctor` verifies that one store and the recovery kit are enough to restore everything.

use super::Checks;
use crate::{cluster::Cluster, commands::access::custody::open_vaults, output::count_of};
use holdfast_net::{kit::RecoveryKit, status::from_status};
use holdfast_proto::v1;
use std::path::Path;

/// Checks that the store has all objects that an offline restore needs.
pub(super) async fn check_store(cluster: &Cluster, checks: &mut Checks) {
    const CHECK: &str = "recovery";
    let response = match cluster
        .control()
        .check_recovery(v1::CheckRecoveryRequest {})
        .await
    {
        Ok(response) => response.into_inner(),
        Err(status) if status.code() == tonic::Code::PermissionDenied && cluster.context.is_user() => {
            return holdfast_core::message!("note: the store was not checked: {}", status.message());
        }
        Err(status) => {
            return checks.fault(
                CHECK,
                &from_status(status),
                "check the store's directory and the controller's log",
            );
        }
    };
    if !response.repaired.is_empty() {
        checks.fail(
            CHECK,
            format!(
                "missing or corrupt in the store, and now repaired: {}",
                response.repaired.join(", ")
            ),
            "the disk may have lost more data: holdfastctl verify --read-data",
        );
    }
    if response.roots_missing > 0 || response.packs_missing > 0 {
        checks.fail(
            CHECK,
            format!(
                "the store is missing {} and {}",
                count_of(response.roots_missing, "root"),
                count_of(response.packs_missing, "pack")
            ),
            "holdfastctl verify",
        );
    } else {
        checks.pass(
            CHECK,
            "the store has every root object and pack in the catalog, and two copies of the keys and the catalog",
        );
    }
}

/// Checks that the recovery kit decrypts the keys of every vault.
pub(super) async fn check_kit(cluster: &Cluster, path: &Path, checks: &mut Checks) {
    let opening = async { open_vaults(cluster, &RecoveryKit::load(path)?).await };
    match opening.await {
        Ok(count) => checks.pass("recovery kit", format!("decrypts every vault ({count})")),
        Err(fault) => checks.fault(
            "recovery kit",
            &fault,
            "use the recovery kit that `init` created for this cluster",
        ),
    }
}
