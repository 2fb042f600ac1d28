//! Tests that a drill runs an application on its restored servers and also checks the real plan, and that a recovered
//! application counts as unprotected until it is backed up.

use super::{add_files_agent, assert_clean, drill, status};
use holdfast_integration::{
    harness::{
        Cluster, Server,
        exit_code::{FAILURE, FINDINGS},
        redis,
    },
    wait,
};
use serde_json::Value;
use std::{
    fs::{self, Permissions},
    os::unix::fs::{PermissionsExt as _, chown},
    path::Path,
};

/// The application's account name, its UID, and the name of an unrelated account. Debian-based systems have both
/// accounts.
const USERS: (&str, u32, &str) = ("daemon", 1, "bin");
/// Shell commands that succeed only with access to the restored files, Redis server and PostgreSQL server,
/// respectively.
const READS: [&str; 3] = [
    "grep -x paid files/files/root/invoice",
    "redis-cli -s cache/s/redis.sock GET cart | grep -x full",
    "psql -XAt -h $PWD/db/s -p 5432 -U app -d copy -c \"SELECT i FROM rows\" | grep -x 7",
];

fn assert_contains(value: &Value, expected: &str) {
    assert!(value.to_string().contains(expected), "{expected}: {value:#}");
}

#[test]
fn an_application_with_its_own_account_uses_the_restored_files_and_servers() {
    let mut cluster = Cluster::start();
    let (base, dir) = (Server::base(), cluster.dir().to_owned());
    fs::set_permissions(&dir, Permissions::from_mode(0o711)).unwrap();
    let mut postgres = Server::init(base.path(), "main");
    postgres.start();
    postgres
        .execute("CREATE ROLE app LOGIN; CREATE TABLE rows AS SELECT 7 AS i; GRANT SELECT ON rows TO app");
    let cache = redis::Server::start(&dir.join("redis"), "");
    cache.run("SET cart full");
    // Only root can run the actions under other accounts. The unrelated account must then fail every read.
    let is_root = rustix::process::geteuid().is_root();
    let (account, stranger) = if is_root {
        let denied = READS.map(|read| format!("if {read}; then exit 1; fi")).join("\n");
        (
            format!("user = '{}'\ndrill_access = true", USERS.0),
            format!("user = '{}'\nrun = '''{denied}'''", USERS.2),
        )
    } else {
        (String::new(), "run = 'true'".into())
    };
    let sections = format!(
        "[postgres_dump.db]\nconnection = '{}'\nallow_restore = true\n[redis.cache]\nurl = '{}'\n\
         [action.app]\ndrill = true\n{account}\nrun = '''{}'''\n\
         [action.stranger]\ndrill = true\n{stranger}\n\
         [action.daemon]\ndrill = true\nrun = 'cd / && (setsid env -i sleep 1000 <&- >&- 2>&- & echo $! >{}/pid)'\n",
        postgres.connection(),
        cache.url,
        READS.join("\n"),
        dir.display()
    );
    cluster.add_agent_with("web1", Some("data"), &sections);
    let (data, to) = (dir.join("data"), dir.join("agent-restores"));
    fs::write(data.join("invoice"), "paid\n").unwrap();
    if is_root {
        for path in [&data, &data.join("invoice")] {
            chown(path, Some(USERS.1), None).unwrap();
        }
    }
    cluster.apply_source("web1/data", &data);
    cluster.apply_redis("web1/cache", "");
    cluster.apply("kind: Source\nname: web1/db\npolicy: none\npostgres_dump: {}\n");
    for source in ["web1/data", "web1/cache", "web1/db"] {
        let _ = cluster.backup(source).ok();
    }
    let commands = ["app", "stranger", "daemon"].map(|name| {
        let command = format!("command: {{agent: web1, name: {name}}}");
        format!("- {{name: {name}, {command}, drill: {{{command}}}}}\n")
    });
    cluster.apply(&format!(
        "kind: RecoveryPlan\nname: shop\nsteps:\n\
         - {{name: files, restore: {{source: web1/data, agent: web1, to: {:?}, strip_prefix: {data:?}}}}}\n\
         - {{name: cache, restore: {{source: web1/cache, agent: web1, to: {:?}}}}}\n\
         - {{name: db, restore: {{source: web1/db, agent: web1, into: db, database: postgres, rename: copy}}}}\n{}",
        to.join("files"),
        to.join("cache"),
        commands.concat()
    ));
    let report = drill(&cluster, "shop").ok().json();
    assert_eq!(report["snapshots"].as_array().unwrap().len(), 3, "{report:#}");
    assert_contains(&report["skipped"], "into its real target was not tested");
    assert_clean(&dir.join("scratch"));
    let daemon = fs::read_to_string(dir.join("pid")).unwrap();
    assert!(
        fs::read_link(Path::new("/proc").join(daemon.trim()).join("exe")).is_err(),
        "the daemon still runs"
    );
}

/// Adds the agent `web2`, which has the keys of `web1` and may back up the data that it restores.
fn add_recovery_agent(cluster: &mut Cluster) {
    let _ = cluster
        .ctl("token create web2 --vault web1 --out web2.token".split(' '))
        .ok();
    let (token, targets) = (
        cluster.dir().join("web2.token"),
        cluster.dir().join("agent-restores"),
    );
    fs::create_dir_all(&targets).unwrap();
    cluster.rejoin_agent("web2", &token, &[&targets]);
    let config = &cluster.agent("web2").config;
    let (text, scratch) = (fs::read_to_string(config).unwrap(), cluster.dir().join("scratch"));
    fs::write(config, format!("scratch = {scratch:?}\n{text}")).unwrap();
    cluster.start_agent("web2", None);
    cluster.wait_connected("web2");
}

#[test]
fn ready_plan_can_run_and_its_result_is_unprotected_until_backed_up() {
    let mut cluster = Cluster::start();
    add_files_agent(&mut cluster);
    add_recovery_agent(&mut cluster);
    let ctl = |line: &str| cluster.ctl(line.split(' '));
    let readiness = || ctl("get plans -o json").ok().rows()[0]["readiness"].clone();
    let (data, targets) = (cluster.dir().join("data"), cluster.dir().join("agent-restores"));
    cluster.apply_source("web1/cache", &data);
    cluster.apply("kind: Group\nname: shop\nmembers: [web1/data, web1/cache]\npolicy: standard\n");
    let _ = ctl("backup run --group shop --wait").ok();
    let _ = ctl("backup run --group shop --wait").ok();
    let apply = |omit: &str, to: &Path| {
        cluster.apply(&format!(
            "kind: RecoveryPlan\nname: shop\nrpo: 1h\nomit: [{omit}]\nsteps:\n\
             - {{name: data, restore: {{group: shop, agent: web2, members: [{{source: web1/data, to: {to:?}}}]}}}}\n\
             - {{name: tell, notify: {{message: done}}}}\n"
        ));
    };
    apply("", &cluster.dir().join("forbidden"));
    let failed = drill(&cluster, "shop").expect_code(FAILURE).json();
    assert_contains(&failed["findings"], "restore_targets");
    assert_contains(&failed["findings"], "no step recovers its member web1/cache");
    assert_eq!(readiness(), "not-ready");

    apply("web1/cache", &targets.join("first"));
    let newest = drill(&cluster, "shop").ok().json();
    assert_eq!(readiness(), "ready");
    let older = ctl("plan drill shop --backup random -o json").ok().json();
    let snapshot = older["snapshots"][0]["snapshot"].as_str().unwrap();
    assert_ne!(newest["snapshots"][0]["snapshot"], snapshot);
    assert!(
        older["target_time"].is_string() && older["rpo"]["target_ms"].is_null(),
        "{older:#}"
    );
    for format in ["text", "json", "html"] {
        let text = ctl(&format!("plan report shop --format {format}")).ok().text();
        let position = |part: &str| text.find(part).unwrap_or_else(|| panic!("{part}: {text}"));
        assert!(position("step tell was skipped") < position(snapshot), "{text}");
        assert!(
            format == "json" || text.contains("passed, with 1 of 2 steps skipped"),
            "{text}"
        );
    }

    let is_unprotected = || status(&cluster).contains("the recovered application is unprotected");
    let _ = ctl("plan run shop").ok();
    assert!(is_unprotected() && readiness() != "ready");
    wait::until("the next check", || (readiness() == "not-ready").then_some(()));
    let _ = ctl("plan protect shop --dismiss").ok();
    assert!(!is_unprotected());

    apply("web1/cache", &targets.join("second"));
    let _ = ctl("plan run shop").ok();
    assert!(
        ctl("plan protect shop --dry-run")
            .ok()
            .text()
            .contains("name: web2/data")
    );
    assert!(is_unprotected());
    for _ in 0..2 {
        let _ = ctl("plan protect shop").ok();
        assert!(!is_unprotected());
    }
    let groups = Value::from(ctl("get groups shop-web2 -o json").ok().rows());
    assert_contains(&groups, r#""members":["web2/data"]"#);
    assert_contains(&groups, r#""policy":"standard""#);
}

#[test]
fn partial_recovery_keeps_the_policy_and_encrypted_member_is_refused() {
    let mut cluster = Cluster::start();
    add_files_agent(&mut cluster);
    add_recovery_agent(&mut cluster);
    let ctl = |line: &str| cluster.ctl(line.split(' '));
    let (data, targets) = (cluster.dir().join("data"), cluster.dir().join("agent-restores"));
    let orders = data.join("orders");
    fs::create_dir(&orders).unwrap();
    let write = |content: fn(u64) -> Vec<u8>| {
        (0..20).for_each(|index| fs::write(orders.join(index.to_string()), content(index)).unwrap());
    };
    write(|index| format!("order {index} was shipped\n").repeat(400).into());
    cluster.apply(
        &(holdfast_integration::harness::source_document("web1/data", &data, &[]) + "policy: standard\n"),
    );
    cluster.apply("kind: Group\nname: shop\nmembers: [web1/data]\n");
    let _ = ctl("backup run --group shop --wait").ok();

    let (part, all) = (targets.join("part"), targets.join("all"));
    cluster.apply(&format!(
        "kind: RecoveryPlan\nname: part\nsteps:\n\
         - {{name: data, restore: {{source: web1/data, agent: web2, to: {part:?}, paths: [{orders:?}]}}}}\n---\n\
         kind: RecoveryPlan\nname: all\nsteps:\n\
         - {{name: data, restore: {{group: shop, agent: web2, members: [{{source: web1/data, to: {all:?}}}]}}}}\n"
    ));
    let _ = ctl("plan run part").ok();
    let proposed = ctl("plan protect part --retire --dry-run").ok();
    assert!(
        proposed.stderr.contains("web1/data keeps its policy")
            && !proposed.text().contains("name: web1/data"),
        "{proposed:?}"
    );

    let _ = ctl("plan check all").ok();
    // Random content looks encrypted, so the backup reports an anomaly (exit code 4, findings).
    write(|index| crate::sources::commands::random_bytes(index, 8000));
    let backup = ctl("backup run --group shop --wait").expect_code(FINDINGS);
    assert!(backup.stderr.contains("has an anomaly"), "{backup:?}");
    let check = ctl("plan check all").expect_code(FINDINGS);
    assert!(check.text().contains("retention accept web1/data"), "{check:?}");
    let _ = ctl("retention accept web1/data").ok();
    let _ = ctl("plan check all").ok();
}
