//! Tests that the refused calls of users are audited.

use super::{FOREIGN, OWN, admin, as_user, create_user, start};
use holdfast_integration::{
    harness::{Cluster, Options, exit_code::DENIED},
    wait,
};

/// The number of audit records of a user's refused `RunBackup` calls.
fn refused_backups(cluster: &Cluster, user: &str) -> usize {
    let actor = format!("user/{user}");
    let mut rows = admin(cluster, "audit -o json").ok().rows();
    rows.retain(|row| row["actor"] == actor && row["action"] == "api.call" && row["object"] == "RunBackup");
    for row in &rows {
        assert_eq!(row["outcome"], "denied: refused");
    }
    rows.len()
}

#[test]
fn refusals_by_role_and_by_vault_are_audited_once() {
    let cluster = start(Options::default());
    create_user(&cluster, "vera", "--role viewer");
    create_user(&cluster, "olga", "--role operator");
    create_user(&cluster, "tom", "--role operator --vault own");
    let backup = |user: &str, source: &str| as_user(&cluster, user, &format!("backup run {source}"));
    for _ in 0..3 {
        let _ = backup("vera", OWN).expect_code(DENIED);
    }
    assert_ne!(backup("olga", "own/missing").code, 0);
    assert_ne!(backup("tom", FOREIGN).code, 0);

    // Records are written in order, so the earlier ones exist once the last one does.
    wait::until("the record of the last refusal", || {
        (refused_backups(&cluster, "tom") == 1).then_some(())
    });
    assert_eq!(refused_backups(&cluster, "vera"), 1);
    assert_eq!(refused_backups(&cluster, "olga"), 0);
    let _ = admin(&cluster, "audit verify").ok();
}
