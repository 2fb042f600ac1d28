//! Tests that after a key rotation, new data needs the new key and all data stays restorable.
//!
//! The expected exit codes are 3 (partial: not every agent has the new key), 4 (findings), 10 (not found), 11
//! (conflict) and 12 (access denied).

use crate::{
    security::audit_log::control,
    stores::takeover::{reinit_cluster, with_kit},
};
use holdfast_integration::{
    harness::{
        Archiving, Cluster, Options, Output,
        archiving::{AGENT, SOURCE},
        entries,
        exit_code::{DENIED, FINDINGS, NOT_FOUND, PARTIAL},
        restored_root,
    },
    scenario::{self, Scenario},
    seed, tree, wait,
};
use holdfast_net::sealed;
use holdfast_proto::v1;
use holdfast_repo::{Opener, PackDirectory, RepoError, VaultKeys};
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

const FILES: &str = "web1/files";

fn agent_keys(cluster: &Cluster, agent: &str) -> VaultKeys {
    let file = cluster.agent(agent).state_dir.join("identity/vault.key");
    VaultKeys::decode(&fs::read(file).unwrap()).unwrap()
}

fn key_state_of(cluster: &Cluster, agent: &str) -> String {
    let rows = cluster.ctl(["key", "status", "-o", "json"]).rows();
    let row = rows.iter().find(|row| row["agent"] == agent).unwrap();
    row["state"].as_str().unwrap().to_owned()
}

fn wait_for_state(cluster: &Cluster, agent: &str, state: &str) {
    wait::until(&format!("{agent} to be {state}"), || {
        (key_state_of(cluster, agent) == state).then_some(())
    });
}

fn key_command(cluster: &Cluster, command: &str, vault: &str) -> Output {
    cluster.ctl(["key", command, vault, "--timeout", "2m", "-o", "json"])
}

/// Runs a command line, and checks its exit code and a part of its output.
#[track_caller]
fn assert_output(cluster: &Cluster, line: &str, code: i32, part: &str) {
    let output = cluster.ctl(line.split(' ')).expect_code(code);
    assert!(
        output.text().contains(part) || output.stderr.contains(part),
        "{output:#?}"
    );
}

/// Lists the objects in one area of a store: `packs` or `keys`.
fn objects(store: &Path, area: &str) -> Vec<PathBuf> {
    entries(&store.join(area))
        .iter()
        .flat_map(|dir| entries(dir))
        .collect()
}

fn epochs_in(store: &Path) -> Vec<u32> {
    let epoch = |path: &PathBuf| sealed::epoch(&fs::read(path).unwrap());
    objects(store, "keys").iter().map(epoch).collect()
}

fn create_token(cluster: &Cluster, agent: &str, vault: &str) -> PathBuf {
    let args = [
        "token",
        "create",
        agent,
        "--vault",
        vault,
        "--out",
        "shared.token",
    ];
    let _ = cluster.ctl(args).ok();
    cluster.dir().join("shared.token")
}

/// Asserts that every blob in these packs needs the key of epoch 2, which `old` lacks.
fn assert_unreadable(packs: &[PathBuf], old: VaultKeys) {
    let (mut opener, mut blobs) = (Opener::new(Arc::new(old)).unwrap(), 0);
    for pack in packs {
        let bytes = fs::read(pack).unwrap();
        for entry in PackDirectory::salvage(&bytes).entries {
            let blob = &bytes[entry.offset as usize..][..entry.len as usize];
            let error = opener.open(entry.id, blob, &mut Vec::new()).err();
            assert!(
                matches!(error, Some(RepoError::UnknownKey { number: 2 })),
                "{error:?}"
            );
            blobs += 1;
        }
    }
    assert!(blobs > 0);
}

#[test]
fn files_and_wal_are_restored_across_a_rotation() {
    let mut postgres = Archiving::start_spooling("256MiB");
    let scratch = postgres.path("scratch");
    postgres.reconfigure(|text| format!("scratch = {scratch:?}\n{text}"));
    let cluster = &mut postgres.cluster;
    let (root, secondary_store) = (cluster.dir().join("source"), cluster.dir().join("copy"));
    for dir in [&root, &secondary_store] {
        fs::create_dir(dir).unwrap();
    }
    add_file_source_to_the_vault(cluster, &root, &secondary_store);
    let first = back_up_new_file(&root, cluster, "before");
    postgres.server.execute("CREATE TABLE t (n int)");
    let _ = postgres.cluster.backup(SOURCE).ok();
    let base_backup = postgres.cluster.snapshots(SOURCE).remove(0);
    postgres.server.execute("INSERT INTO t VALUES (1)");
    postgres.archive_all();
    postgres.wait_drained();

    let (old_keys, old_packs) = both_agents_adopt_the_new_key(&mut postgres.cluster, &secondary_store);

    let second = back_up_new_file(&root, &postgres.cluster, "after");
    postgres.server.execute("INSERT INTO t VALUES (2)");
    let at = postgres
        .server
        .query("SELECT to_json(clock_timestamp()) #>> '{}'");
    postgres.server.execute("INSERT INTO t VALUES (3)");
    postgres.archive_all();
    postgres.wait_drained();
    let mut new_packs = objects(&postgres.cluster.store_dir(), "packs");
    new_packs.retain(|pack| !old_packs.contains(pack));
    assert_unreadable(&new_packs, old_keys);

    old_key_cannot_read_new_data(&postgres.cluster);
    both_epochs_are_restored(&postgres, &root, &secondary_store, &second.0, &base_backup, &at);
    new_cluster_takes_over_both_epochs(&mut postgres.cluster, &root, &first, &second);
}

fn add_file_source_to_the_vault(cluster: &mut Cluster, root: &Path, secondary_store: &Path) {
    let token = create_token(cluster, "web1", AGENT);
    cluster.rejoin_agent("web1", &token, &[root]);
    cluster.start_agent("web1", None);
    cluster.wait_connected("web1");
    cluster.apply(&format!(
        "kind: Store\nname: copy\nsite: standby\nlocation: {secondary_store:?}\n---\nkind: Policy\nname: p\nafter: [standby]\n---\n\
         kind: Source\nname: {SOURCE}\npolicy: p\npostgres: {{fast_checkpoint: true}}\n---\n{}policy: p\n",
        holdfast_integration::harness::source_document(FILES, root, &[])
    ));
}

/// One agent switches to the new key while it runs, and the other when it reconnects.
fn both_agents_adopt_the_new_key(cluster: &mut Cluster, secondary_store: &Path) -> (VaultKeys, Vec<PathBuf>) {
    assert_output(
        cluster,
        "user create dba --role operator --keys --out dba",
        0,
        "Created",
    );
    let old_keys = agent_keys(cluster, AGENT);
    let old_packs = objects(&cluster.store_dir(), "packs");
    cluster.kill_agent("web1");
    let report = key_command(cluster, "rotate", AGENT).expect_code(PARTIAL).json();
    assert!(report["epoch"] == 2 && report["in_effect"] == false, "{report}");
    for store in [cluster.store_dir().as_path(), secondary_store] {
        assert_eq!(epochs_in(store), [1, 2]);
    }
    assert_eq!(
        [key_state_of(cluster, AGENT), key_state_of(cluster, "web1")],
        ["current", "offline"]
    );
    let _ = cluster.ctl(["key", "status", AGENT]).expect_code(FINDINGS);
    assert!(cluster.ctl(["status"]).text().contains("key epoch 2"));
    cluster.start_agent("web1", None);
    wait_for_state(cluster, "web1", "current");
    let _ = cluster.ctl(["key", "status"]).ok();
    assert!(!cluster.ctl(["status"]).text().contains("key epoch"));
    (old_keys, old_packs)
}

/// A user with the old key can read the base backup, but not the later WAL.
fn old_key_cannot_read_new_data(cluster: &Cluster) {
    let dry_run = format!("restore {SOURCE} --to rehearsal --dry-run");
    assert_output(cluster, &dry_run, 0, "would restore");
    for (line, code, part) in [
        (dry_run.as_str(), NOT_FOUND, "encrypted with key epoch 2"),
        ("doctor", FINDINGS, "does not have key epoch 2"),
        ("key status", FINDINGS, "new credentials"),
        ("verify web1/files", FINDINGS, "a key is missing"),
    ] {
        assert_output(cluster, &format!("--config-dir dba {line}"), code, part);
    }
}

fn both_epochs_are_restored(
    postgres: &Archiving,
    root: &Path,
    secondary_store: &Path,
    second: &str,
    base_backup: &str,
    at: &str,
) {
    let cluster = &postgres.cluster;
    let to = cluster.dir().join("agent-restores/files");
    fs::create_dir_all(to.parent().unwrap()).unwrap();
    let _ = cluster
        .ctl(["restore", FILES, "--agent", "web1", "--to", to.to_str().unwrap()])
        .ok();
    assert_files(root, &to);
    let _ = cluster.ctl(["verify", SOURCE, "--test-restore", "--wait"]).ok();
    let from_secondary = [
        "recover",
        "--from",
        secondary_store.to_str().unwrap(),
        "--kit",
        "kit.txt",
    ];
    let _ = cluster
        .ctl([&from_secondary[..], &[second, "--to", "recovered"]].concat())
        .ok();
    assert_files(root, &cluster.dir().join("recovered"));
    let recover = [&from_secondary[..], &[base_backup, "--at", at]].concat();
    for (name, command) in [
        ("restored", &["restore", SOURCE, "--at", at][..]),
        ("recovered", &recover),
    ] {
        let (server, _) = postgres.restore_and_start(name, command);
        assert_eq!(server.number("SELECT sum(n) FROM t"), 3, "{name}");
    }
}

/// A new cluster takes over both epochs with the original kit, and its next rotation starts epoch 3.
fn new_cluster_takes_over_both_epochs(
    cluster: &mut Cluster,
    root: &Path,
    first: &(String, tree::Tree),
    second: &(String, tree::Tree),
) {
    cluster.kill_agent(AGENT);
    cluster.kill_agent("web1");
    let old_kit = reinit_cluster(cluster);
    let _ = with_kit(cluster, &old_kit, &["takeover"]).ok();
    assert_eq!(
        key_command(cluster, "rotate", AGENT).expect_code(PARTIAL).json()["epoch"],
        3
    );
    for (id, expected) in [first, second] {
        cluster.assert_restores(&format!("{FILES}@{id}"), root, expected);
    }
    let _ = with_kit(cluster, &cluster.kit(), &["recover", &second.0, "--to", "again"]).ok();
    assert_files(root, &cluster.dir().join("again"));
}

/// Adds the file `name` and takes a backup. Returns the snapshot's ID and the expected tree.
fn back_up_new_file(root: &Path, cluster: &Cluster, name: &str) -> (String, tree::Tree) {
    fs::write(root.join(name), name.repeat(1000)).unwrap();
    let id = cluster
        .ctl(["backup", "run", FILES, "--wait", "-o", "name"])
        .ok()
        .text();
    (id.trim().to_owned(), tree::read(root))
}

fn assert_files(root: &Path, to: &Path) {
    for name in ["before", "after"] {
        let restored = fs::read_to_string(restored_root(to, root).join(name));
        assert_eq!(restored.unwrap(), name.repeat(1000));
    }
}

fn copy_dir(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    let mut command = Command::new("cp");
    command.arg("-a").arg(from).arg(to);
    let _ = Output::of(command).ok();
}

/// Saves or restores the state of the controller, the agents and the administrator, like an image of a host whose store
/// is on another disk. `copy` is called with each live directory and its image.
fn copy_image(cluster: &mut Cluster, copy: impl Fn(&Path, &Path)) {
    let agents = [scenario::AGENT, "web2"];
    let mut dirs = vec![cluster.data_dir(), cluster.config_dir()];
    for agent in agents {
        cluster.kill_agent(agent);
        dirs.push(cluster.agent(agent).state_dir.clone());
    }
    cluster.stop_controller();
    for (number, dir) in dirs.iter().enumerate() {
        copy(dir, &cluster.dir().join(format!("image-{number}")));
    }
    cluster.start_controller(None);
    cluster.wait_ready();
    for agent in agents {
        cluster.start_agent(agent, None);
        cluster.wait_connected(agent);
    }
}

/// Rolls back everything but the store to before a rotation. No agent and no keyring then has the newest epoch, so only
/// the store shows that it exists.
fn check_rollback_of_everything_but_the_store(scenario: &mut Scenario) {
    let vault = scenario::AGENT;
    let roll_back = |cluster: &mut Cluster| copy_image(cluster, |dir, image| copy_dir(image, dir));
    copy_image(&mut scenario.cluster, copy_dir);
    let _ = key_command(&scenario.cluster, "rotate", vault).ok();
    scenario.change();
    scenario.backup();
    roll_back(&mut scenario.cluster);
    assert_output(&scenario.cluster, "status --check", FINDINGS, "key distribute");
    assert_output(&scenario.cluster, "key status", FINDINGS, "key distribute");
    scenario.assert_all_restore();
    let _ = key_command(&scenario.cluster, "distribute", vault).ok();
    scenario.change();
    scenario.backup();

    // A second administrator rotates the key. The first administrator does not know the second one's signing key.
    let cluster = &mut scenario.cluster;
    let renew = format!(
        "admin renew --kit kit.txt --address {} --admin two",
        cluster.address()
    );
    let rotate = format!("key rotate {vault} --timeout 2m");
    for line in [
        renew.as_str(),
        rotate.as_str(),
        "token create web3 --out web3.token",
    ] {
        let _ = cluster.ctl(format!("--config-dir two {line}").split(' ')).ok();
    }
    let create_user = format!("user create late --role operator --keys --out late --vault {vault}");
    for (line, code) in [
        ("doctor", FINDINGS),
        ("key status web3", FINDINGS),
        (create_user.as_str(), DENIED),
    ] {
        assert_output(cluster, line, code, "admin renew --kit");
    }
    assert!(!cluster.dir().join("late").exists());

    // The rolled-back controller does not know that signing key either, so it cannot import the new epoch
    // automatically.
    roll_back(cluster);
    assert_output(cluster, "status --check", FINDINGS, "the store has key epoch");
    let takeover = with_kit(cluster, &cluster.kit(), &["takeover"]).ok();
    assert!(takeover.stderr.contains("key distribute"), "{takeover:#?}");
    let _ = key_command(cluster, "distribute", vault).ok();
    assert!(!cluster.ctl(["status"]).text().contains("key epoch"));
    scenario.assert_all_restore();
}

#[test]
fn concurrent_lost_and_forged_rotations_lose_nothing() {
    let (vault, agent) = (scenario::AGENT, scenario::AGENT);
    let mut scenario = Scenario::start(Options::default(), seed::of_run("key_rotation"), 10);
    scenario.backup();
    let cluster = &mut scenario.cluster;
    let early_token = create_token(cluster, "web2", vault);
    let saved = [
        (cluster.data_dir(), "saved-data"),
        (cluster.store_dir(), "saved-store"),
    ];
    let saved = saved.map(|(dir, name)| (dir, cluster.dir().join(name)));
    cluster.stop_controller();
    saved.iter().for_each(|(dir, copy)| copy_dir(dir, copy));
    cluster.start_controller(None);
    cluster.wait_connected(agent);

    // Each of several concurrent rotations succeeds or is refused, and no epoch gets two keys.
    let runs = [(); 3].map(|()| cluster.ctl_in_background(&["key", "rotate", vault, "--timeout", "2m"]));
    for output in runs.map(|run| run.join().unwrap()) {
        assert!([0, 11].contains(&output.code), "{}", output.stderr);
    }
    let epoch = key_command(cluster, "distribute", vault).ok().json()["epoch"]
        .as_u64()
        .unwrap() as u32;
    assert!(epoch > 1);
    assert_eq!(epochs_in(&cluster.store_dir()), Vec::from_iter(1..=epoch));
    let keys = agent_keys(cluster, agent);
    assert_eq!(keys.current_epoch(), epoch);

    // The controller and its store are rolled back, which loses the new key. Data encrypted with that key is refused
    // until the key is distributed again.
    cluster.stop_controller();
    saved.iter().for_each(|(dir, copy)| copy_dir(copy, dir));
    cluster.start_controller(None);
    cluster.wait_connected(agent);
    wait_for_state(cluster, agent, "unknown-key");
    assert!(
        cluster
            .ctl(["status", "--check"])
            .expect_code(FINDINGS)
            .text()
            .contains("missing from vault")
    );
    let packs = objects(&cluster.store_dir(), "packs");
    scenario.change();
    let cluster = &mut scenario.cluster;
    let refused = cluster.backup(scenario::SOURCE);
    assert!(
        refused.code != 0 && refused.stderr.contains("this cluster does not have"),
        "{}",
        refused.stderr
    );
    assert_eq!(objects(&cluster.store_dir(), "packs"), packs);
    assert_eq!(
        key_command(cluster, "distribute", vault).ok().json()["epoch"],
        epoch
    );

    // A token that predates the rotation carries only the old key.
    cluster.rejoin_agent("web2", &early_token, &[]);
    cluster.start_agent("web2", None);
    cluster.wait_connected("web2");
    assert_eq!(key_state_of(cluster, "web2"), "not-sent");

    // A client without the vault's keys cannot make an agent accept different ones.
    let rows = cluster.ctl(["get", "agents", agent, "-o", "json"]).ok().rows();
    let recipient = rows[0]["sealing_recipient"].as_str().unwrap();
    let mut forged = VaultKeys::generate(keys.vault()).unwrap();
    for _ in 0..epoch {
        forged = forged.rotated().unwrap();
    }
    let request = v1::DistributeKeysRequest {
        vault: keys.vault().as_bytes().to_vec().into(),
        epoch,
        grants: vec![v1::AgentGrant {
            agent: agent.into(),
            sealing_key: recipient.as_bytes().to_vec().into(),
            sealed_keys: sealed::age_seal(&forged.encode(), &[recipient.parse().unwrap()])
                .unwrap()
                .into(),
        }],
        ..Default::default()
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async { control(cluster).await.distribute_keys(request).await.unwrap() });
    wait_for_state(cluster, agent, "unknown-key");
    assert!(agent_keys(cluster, agent) == keys);
    assert_eq!(
        key_command(cluster, "distribute", vault).ok().json()["in_effect"],
        true
    );
    assert!(agent_keys(cluster, "web2") == keys);

    scenario.change();
    let id = scenario.backup();
    scenario.assert_all_restore();
    let cluster = &scenario.cluster;
    let _ = with_kit(cluster, &cluster.kit(), &["recover", &id, "--to", "recovered"]).ok();
    check_rollback_of_everything_but_the_store(&mut scenario);
}
