//! Plans and group restores state how much newer the databases are than the files, and can restore the last consistent
//! point. Plans list suspect backups first, and can choose among them in advance.

use super::*;
use holdfast_integration::harness::exit_code::{CONFLICT, FINDINGS};
use serde_json::json;

/// A source with `on_change` whose files never change.
const THEME: &str = "app1/theme";
/// A source that is backed up rarely.
const AVATARS: &str = "app1/avatars";

fn apply_plan(cluster: &Cluster, name: &str, settings: &str, restores: &[Value]) {
    let steps: Vec<Value> = (restores.iter().enumerate())
        .map(|(index, restore)| json!({"name": format!("restore-{index}"), "restore": restore}))
        .collect();
    let steps = json!(steps);
    cluster.apply(&format!(
        "kind: RecoveryPlan\nname: {name}\n{settings}\nsteps: {steps}\n"
    ));
}

impl Shop {
    /// The directory that a plan restores a member of agent `app1` to.
    fn target(&self, plan: &str, source: &str) -> PathBuf {
        self.world
            .cluster
            .dir()
            .join("agent-restores")
            .join(plan)
            .join(source)
    }

    /// The restores of a plan: PostgreSQL, Redis, the uploads and `others`.
    fn restores(&self, plan: &str, others: &[&str]) -> Vec<Value> {
        let database = self.world.path("restores").join(plan).join(SOURCE);
        Server::make_dir(&self.world.path("restores").join(plan));
        Server::make_dir(database.parent().unwrap());
        let mut restores = vec![json!({"source": SOURCE, "agent": "db1", "to": database})];
        for source in [CACHE, UPLOADS].iter().chain(others) {
            fs::create_dir_all(self.target(plan, "app1")).unwrap();
            restores.push(json!({"source": source, "agent": "app1", "to": self.target(plan, source)}));
        }
        restores
    }

    /// Runs a plan. Returns its report, its numbers of rows and Redis items, and the directory of its uploads.
    fn run_plan(&self, plan: &str, options: &str) -> (Value, [usize; 2], PathBuf) {
        let report = self.ctl(&format!("plan run {plan} -o json{options}")).ok().json();
        let cache = redis::Server::start(&self.target(plan, CACHE), "--appendonly yes");
        let counts = [
            self.restored_rows(&format!("restores/{plan}")),
            cache.query("LLEN orders"),
        ];
        (
            report,
            counts,
            restored_root(&self.target(plan, UPLOADS), &self.uploads),
        )
    }

    /// Waits until both streams have passed the present, with a margin for the agent's clock.
    fn settle(&self) {
        let at = now() + 2 * CLOCK_ERROR_MS;
        let _ = (self.wait_stored(SOURCE, at), self.wait_stored(CACHE, at));
    }
}

#[test]
fn rows_and_files_agree_at_the_consistent_point() {
    let mut world = Archiving::start_streaming(Cluster::start(), "async", "fsync = off");
    let (targets, scratch) = (world.path("restores"), world.path("scratch"));
    Server::make_dir(&targets);
    Server::make_dir(&scratch);
    world.reconfigure(|text| {
        let mut config: toml::Table = text.parse().unwrap();
        config.insert("restore_targets".into(), vec![targets.to_str().unwrap()].into());
        config.insert("scratch".into(), scratch.to_str().unwrap().into());
        config.to_string()
    });
    let shop = Shop::start(world, "streaming: async", "continuous: true");
    let cluster = &shop.world.cluster;
    add_other_file_sources_and_back_up(&shop);

    // Orders 0 to 2 have their files in a backup outside the group's run. Orders 3 and 4 do not.
    place_orders(&shop, 1..3);
    let _ = (shop.back_up_uploads(), cluster.backup(AVATARS).ok());
    shop.settle();
    place_orders(&shop, 3..5);

    let newer = "newer than the files of app1/uploads";
    newer_database_is_reported(&shop, newer);
    let _cache = group_is_restored_consistently(&shop);
    plan_reports_the_difference(&shop, newer);
    watcher_extends_an_old_backup(&shop);
    idle_database_reaches_the_point(&shop);
    later_deletion_is_not_restored(&shop);
}

fn add_other_file_sources_and_back_up(shop: &Shop) {
    let cluster = &shop.world.cluster;
    for (source, settings) in [(THEME, ", on_change: 1s"), (AVATARS, "")] {
        let root = cluster.dir().join(source);
        fs::create_dir_all(&root).unwrap();
        fs::write(root.join("file"), source).unwrap();
        cluster.apply(&format!(
            "kind: Source\nname: {source}\nfiles: {{roots: [{root:?}]{settings}}}\npolicy: none\n"
        ));
    }
    wait::until("the first base and the backup of the theme", || {
        let output = shop.ctl(&format!("restore {CACHE} --to unused --dry-run"));
        (output.text().contains("would replay") && !cluster.snapshots(THEME).is_empty()).then_some(())
    });
    let _ = shop.ctl("backup run --group shop --wait").ok();
}

fn newer_database_is_reported(shop: &Shop, newer: &str) {
    let alone = shop.ctl(&format!("restore {SOURCE} --to unused --dry-run")).ok();
    assert!(alone.stderr.contains(newer), "{alone:?}");
    let latest = shop.restore("unused", now() - 1, "--dry-run -o json").ok();
    assert!(latest.stderr.contains(newer), "{latest:?}");
    assert!(
        latest.json()["database_ahead_ms"].as_u64() > Some(0),
        "{latest:?}"
    );
}

fn group_is_restored_consistently(shop: &Shop) -> redis::Server {
    let to = shop.world.path("group");
    let restored = shop
        .ctl(&format!(
            "restore --group shop --consistent --to {} -o json",
            to.display()
        ))
        .ok();
    assert!(restored.stderr.contains("are discarded"), "{restored:?}");
    assert_eq!(restored.json()["database_ahead_ms"], 0);
    assert_eq!(shop.restored_rows("group"), 3);
    let cache = redis::Server::start(&to.join(CACHE), "--appendonly yes");
    assert_eq!(cache.query::<usize>("LLEN orders"), 3);
    assert!(has_uploads(&shop.restored_uploads("group"), 0..3));
    cache
}

/// By default, a plan restores every row, and states the difference.
fn plan_reports_the_difference(shop: &Shop, newer: &str) {
    let cluster = &shop.world.cluster;
    apply_plan(cluster, "latest", "", &shop.restores("latest", &[]));
    let checked = shop.ctl("plan check latest").ok().text();
    assert!(checked.contains(newer), "{checked}");
    let drilled = shop.ctl("plan drill latest --consistent").ok().text();
    assert!(
        drilled.contains("are discarded") && !drilled.contains(newer),
        "{drilled}"
    );
    let (report, counts, uploads) = shop.run_plan("latest", "");
    assert!(counts == [5, 5] && !has_uploads(&uploads, 3..4), "{counts:?}");
    assert!(report["findings"].to_string().contains(newer), "{report}");
}

/// The theme's backup is older than order 1, but its watcher has seen no change since.
fn watcher_extends_an_old_backup(shop: &Shop) {
    let cluster = &shop.world.cluster;
    apply_plan(
        cluster,
        "steps",
        "consistent: true",
        &shop.restores("steps", &[THEME]),
    );
    wait::until("the watcher's report", || {
        let checked = shop.ctl("plan check steps").text();
        checked.contains("no later files of app1/uploads").then_some(())
    });
    let (report, counts, uploads) = shop.run_plan("steps", "");
    assert!(
        counts == [3, 3] && has_uploads(&uploads, 0..3),
        "{counts:?}: {report}"
    );
    assert!(
        report["findings"].to_string().contains("are discarded"),
        "{report}"
    );
    assert!(
        millis(&report["recovery_point"]) <= millis(&report["consistent_point"]),
        "{report}"
    );
}

/// The database is idle after this backup, so no commit marks the point.
fn idle_database_reaches_the_point(shop: &Shop) {
    let cluster = &shop.world.cluster;
    let _ = (shop.back_up_uploads(), cluster.backup(AVATARS).ok());
    shop.settle();
    let group = json!({"group": "shop", "members": shop.restores("idle", &[])});
    apply_plan(cluster, "idle", "", &[group]);
    let (report, counts, uploads) = shop.run_plan("idle", " --consistent");
    assert!(
        counts == [5, 5] && has_uploads(&uploads, 0..5),
        "{counts:?}: {report}"
    );
}

/// The avatars hold the point back. Order 4 existed then, so the newest uploads, which lack its file, are not used.
fn later_deletion_is_not_restored(shop: &Shop) {
    let cluster = &shop.world.cluster;
    let _ = shop.back_up_uploads();
    shop.settle();
    shop.world.server.execute("DELETE FROM orders WHERE n = 4");
    shop.delete_uploads(4..5);
    let _ = shop.back_up_uploads();
    shop.settle();
    apply_plan(
        cluster,
        "deleted",
        "consistent: true",
        &shop.restores("deleted", &[AVATARS]),
    );
    let (report, counts, uploads) = shop.run_plan("deleted", "");
    assert!(
        counts == [5, 5] && has_uploads(&uploads, 0..5),
        "{counts:?}: {report}"
    );
}

/// Places the orders, and waits until they are stored.
fn place_orders(shop: &Shop, numbers: Range<usize>) {
    for n in numbers {
        shop.order(n);
    }
    shop.settle();
}

#[test]
fn suspect_backups_are_listed_first_and_chosen_in_advance() {
    let mut cluster = Cluster::start();
    let cache = redis::Server::start(&cluster.dir().join("redis"), "");
    cluster.add_agent_with(
        "app1",
        Some("app1"),
        &format!("[redis.main]\nurl = '{}'", cache.url),
    );
    let (uploads, targets) = (cluster.dir().join(UPLOADS), cluster.dir().join("agent-restores"));
    fs::create_dir_all(&uploads).unwrap();
    fs::create_dir_all(&targets).unwrap();
    cluster.apply(&format!(
        "kind: Source\nname: {CACHE}\nredis: {{}}\npolicy: none\n---\n{}policy: none\n---\n\
         kind: Group\nname: shop\nmembers: [{CACHE}, {UPLOADS}]\npolicy: none\n",
        source_document(UPLOADS, &uploads, &[])
    ));
    let upload = |numbers: Range<usize>| {
        numbers.for_each(|n| fs::write(uploads.join(n.to_string()), content(n)).unwrap())
    };
    let back_up = || ctl(&cluster, "backup run --group shop --wait");
    // Applies a plan with one step for the group, or one for each member. The choices are those of the members.
    let plan = |name: &str, is_group: bool, choices: [Option<&str>; 2]| {
        let members = [(CACHE, "cache"), (UPLOADS, "uploads")].into_iter().zip(choices);
        let members = members.map(|((source, directory), choice)| {
            let to = targets.join(format!("{name}-{directory}"));
            json!({"source": source, "agent": "app1", "to": to, "if_suspect": choice})
        });
        let members: Vec<Value> = members.collect();
        let group = [json!({"group": "shop", "members": members})];
        apply_plan(&cluster, name, "", if is_group { &group } else { &members });
    };
    // Runs a plan, and returns the numbers of keys and files that it restores.
    let run = |name: &str| {
        let _ = ctl(&cluster, &format!("plan run {name}")).ok();
        let cache = redis::Server::start(&targets.join(format!("{name}-cache")), "");
        let files = restored_root(&targets.join(format!("{name}-uploads")), &uploads);
        (
            cache.query::<usize>("DBSIZE"),
            fs::read_dir(files).unwrap().count(),
        )
    };
    let assert_first = |output: Output, line: usize, expected: &str| {
        let text = output.text();
        let first = text.lines().nth(line).unwrap();
        assert!(
            first.contains("suspect backup: ") && first.contains(expected),
            "{text}"
        );
    };

    upload(0..40);
    cache.run("DEBUG POPULATE 5000");
    let _ = back_up().ok();
    upload(40..41);
    cache.run("FLUSHALL");
    let _ = back_up();

    plan("undecided", true, [None, None]);
    assert_first(
        ctl(&cluster, "plan check undecided").expect_code(FINDINGS),
        0,
        "if_suspect",
    );
    let _ = ctl(&cluster, "plan run undecided").expect_code(CONFLICT);
    plan("empty", true, [Some("newest"), None]);
    assert_eq!(run("empty"), (0, 41));
    plan("older", true, [Some("last-good"), None]);
    assert_eq!(run("older"), (5000, 41));

    // The first backup after this loss is partial, and the second is complete.
    (2..41).for_each(|n| fs::remove_file(uploads.join(n.to_string())).unwrap());
    for round in ["partial", "complete"] {
        let _ = back_up();
        for (kind, is_group) in [("group", true), ("steps", false)] {
            let name = format!("{round}-{kind}");
            plan(&name, is_group, [Some("newest"); 2]);
            assert_eq!(run(&name), (0, 2), "{name}");
            let name = format!("{name}-good");
            plan(&name, is_group, [Some("newest"), Some("last-good")]);
            assert_eq!(run(&name), (0, 41), "{name}");
        }
    }
    plan("released", false, [Some("newest"), None]);
    assert_first(ctl(&cluster, "plan check released").ok(), 0, UPLOADS);
    // The verdict, an empty line and a title precede it.
    assert_first(ctl(&cluster, "plan drill released").ok(), 3, UPLOADS);
    assert_eq!(run("released"), (0, 41));
}
