//! Tests the promotion of a standby that inherits `synchronous_standby_names`. The promotion needs no `force` if the
//! standby's agent streams synchronously, because that agent then confirms the commits.

use super::{CREATE_TABLE, SYNC_NAMES_SETTING, add_member, insert_word, wait_for};
use crate::postgres::wal::reload::reload;
use holdfast_integration::{
    harness::{
        Archiving, Cluster,
        archiving::{AGENT, SOURCE},
        streaming::SLOT,
    },
    wait,
};

#[test]
fn the_standby_of_a_synchronous_source_is_promoted_without_force() {
    let mut fixture = Archiving::start_streaming(Cluster::start(), "async", "wal_keep_size = '64MB'");
    fixture.server.execute(CREATE_TABLE);
    let mut standby = fixture.server.standby(fixture.base.path(), "standby");
    standby.start();
    add_member(&mut fixture, &standby);
    let section = format!(
        "[standby.sb]\nsource = {SOURCE:?}\ndata_dir = {:?}\nprimary = {:?}\nconnection = {:?}\n",
        standby.data(),
        fixture.server.connection(),
        standby.connection()
    );
    reload(&fixture.cluster, "db2", |text| text + &section);
    let plan = "kind: RecoveryPlan\nname: over\nsteps: [{name: p, promote: {agent: db2, name: sb}}]\n";
    fixture.cluster.apply(plan);
    let reports_obstacle = |fixture: &Archiving| {
        let checked = fixture.cluster.ctl(["plan", "check", "over", "-o", "json"]);
        checked.text().contains("synchronous_standby_names is set")
    };
    // With asynchronous streaming, the setting would block commits after the promotion, so `plan check` objects.
    standby.set(SYNC_NAMES_SETTING, SLOT);
    wait::until("the obstacle", || reports_obstacle(&fixture).then_some(()));
    fixture.set_streaming("sync", "db2");
    wait::until("the synchronous follower", || {
        (!reports_obstacle(&fixture)).then_some(())
    });
    // The agent alone cannot give two confirmations.
    standby.set(SYNC_NAMES_SETTING, &format!("FIRST 2 ({SLOT}, other)"));
    assert!(reports_obstacle(&fixture));
    standby.set(SYNC_NAMES_SETTING, &format!("FIRST 1 ({SLOT}, other)"));

    // Without its primary, the standby is stale. A check and a backup of it both warn about that.
    fixture.server.stop();
    wait_for(&standby, "NOT EXISTS (SELECT FROM pg_stat_wal_receiver)");
    let stale_warning = "receives no WAL from a primary";
    let (primary, standby_connection) = (fixture.server.connection(), standby.connection());
    reload(&fixture.cluster, AGENT, |text| {
        text.replace(&primary, &standby_connection)
    });
    let checked = fixture.cluster.ctl(["check", SOURCE, "-o", "json"]).text();
    assert!(checked.contains(stale_warning), "{checked}");
    reload(&fixture.cluster, AGENT, |text| {
        text.replace(&standby_connection, &primary)
    });
    let backup = fixture
        .cluster
        .ctl(["backup", "run", SOURCE, "--agent", "db2", "--wait"])
        .ok();
    assert!((backup.text() + &backup.stderr).contains(stale_warning));

    let _ = fixture.cluster.ctl(["plan", "run", "over"]).ok();
    insert_word(&standby, "a");
}
