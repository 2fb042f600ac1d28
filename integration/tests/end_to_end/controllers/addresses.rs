//! Tests of controllers that change their address, are cloned, or are behind a slow link or a load balancer, and of the
//! last member replacing its store.

use super::{admin_tls, copy, objects};
use holdfast_integration::{
    harness::{Cluster, Members, Options, Output, Process, TcpProxy, exit_code::CONFLICT, source_document},
    scenario::Scenario,
    seed, wait,
};
use holdfast_net::{
    client::{ConnectOptions, connect},
    status::error_chain,
};
use holdfast_proto::v1::{ListRequest, control_service_client::ControlServiceClient};
use std::{fs, path::Path};

/// 512 kbit/s.
const SLOW_LINK_RATE: u64 = 64_000;

/// Stops a member and gives it another address. Returns its argument for `set-address`.
fn relocate(cluster: &Cluster, members: &mut Members, name: &str) -> String {
    members.process(name).kill();
    let (member, address) = (members.all.get_mut(name).unwrap(), cluster.next_address());
    let config = fs::read_to_string(&member.config).unwrap();
    fs::write(&member.config, config.replace(&member.address, &address)).unwrap();
    member.address = address;
    format!("{name}={}", member.address)
}

fn set_address(cluster: &Cluster, args: &[&str]) -> Output {
    cluster.ctl(["cluster", "set-address"].iter().chain(args))
}

/// Starts a second controller with the identity of member `name`, and asserts that it is refused.
fn assert_clone_is_refused(cluster: &Cluster, members: &Members, name: &str) {
    let (member, dir) = (&members.all[name], cluster.dir().join("clone"));
    let original = member.config.parent().unwrap();
    fs::create_dir(&dir).unwrap();
    copy(&original.join("identity"), &dir.join("identity"));
    let config = fs::read_to_string(&member.config).unwrap();
    let config = config
        .replace(original.to_str().unwrap(), dir.to_str().unwrap())
        .replace(&member.address, &cluster.next_address());
    fs::write(dir.join("controller.toml"), config).unwrap();
    let mut command = cluster.command(&cluster.binaries().controller());
    command.args(["run", "--config"]).arg(dir.join("controller.toml"));
    let clone = Process::start("clone", command, None);
    let refusal = clone.wait_for_line(0, wait::TIMEOUT, |line| line.contains("is already running at"));
    assert!(refusal.is_some(), "{}", clone.tail(20));
}

/// Asserts that a client abandons a connection that silently stops forwarding, although its only address still leads to
/// the leader.
fn assert_dead_relay_is_abandoned(cluster: &Cluster, leader: &str) {
    let balancer = TcpProxy::to(leader, u64::MAX);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let (address, tls) = ([balancer.address().to_owned()], admin_tls(cluster));
        let connection = connect(&address, &tls, &ConnectOptions::default()).await.unwrap();
        let mut client = ControlServiceClient::new(connection);
        client.list_members(ListRequest::default()).await.unwrap();
        balancer.blackhole();
        let status = client.list_members(ListRequest::default()).await.unwrap_err();
        assert!(error_chain(&status).contains("stopped responding"), "{status:?}");
    });
}

/// Creates a pack that was never registered, as a cancelled backup leaves on a follower.
fn plant_pack(store: &Path) -> std::path::PathBuf {
    let pack = objects(store)
        .into_iter()
        .find(|path| path.starts_with("packs"))
        .unwrap();
    let mut name = pack.file_name().unwrap().to_str().unwrap().to_owned();
    // Change part of the ID, so that the catalog does not know the copy.
    name.replace_range(20..36, "0123456789abcdef");
    let planted = store.join(pack.with_file_name(name));
    fs::copy(store.join(pack), &planted).unwrap();
    planted
}

#[test]
fn members_change_addresses_and_the_last_one_replaces_its_store() {
    let mut scenario = Scenario::start(Options::default(), seed::of_run("addresses"), 5);
    let mut members = Members::three(&mut scenario.cluster);
    scenario.backup();
    let cluster = &scenario.cluster;
    assert_clone_is_refused(cluster, &members, "ctl2");
    let wrong = format!("ctl2={}", members.all["ctl3"].address);
    // Exit code 11 is a conflict: the address belongs to another member.
    let refused = set_address(cluster, &[&wrong]).expect_code(CONFLICT);
    assert!(refused.stderr.contains("does not answer"), "{}", refused.stderr);

    // All addresses change, and nothing is copied again.
    let names = ["ctl1", "ctl2", "ctl3"];
    let moves = names.map(|name| relocate(cluster, &mut members, name));
    let leftovers = names.map(|name| plant_pack(&members.all[name].store_dir));
    // Leave unregistered packs only on the future followers; ctl1 becomes the leader.
    fs::remove_file(&leftovers[0]).unwrap();
    for name in names {
        members.start(cluster, name);
    }
    let _ = set_address(cluster, &["--kit", "kit.txt", &moves[0], &moves[1], &moves[2]]).ok();
    let _ = cluster.wait_in_sync();
    let _ = cluster.ctl(["cluster", "transfer-leader", "ctl1"]).ok();

    // One batch of entries takes longer than a heartbeat interval to reach ctl3.
    let slow_link = TcpProxy::to(&members.all["ctl3"].address, SLOW_LINK_RATE);
    let _ = set_address(cluster, &[&format!("ctl3={}", slow_link.address())]).ok();
    // Long exclude patterns make a Raft entry of more than 50 kB.
    let patterns: Vec<String> = (0..60)
        .map(|n| format!("/{n}{}", "/directory".repeat(90)))
        .collect();
    let patterns: Vec<&str> = patterns.iter().map(String::as_str).collect();
    let source = format!("{}-large", holdfast_integration::scenario::SOURCE);
    cluster.apply(&source_document(&source, scenario.root(), &patterns));
    assert_dead_relay_is_abandoned(cluster, &members.all["ctl1"].address);
    cluster.wait_equal_catalogs();
    wait::until("the followers to remove unregistered packs", || {
        leftovers.iter().all(|pack| !pack.exists()).then_some(())
    });
    scenario.assert_all_restore();

    // The last member moves and loses its store.
    for name in ["ctl3", "ctl2"] {
        let _ = cluster
            .ctl(["cluster", "remove", name, "--allow-fewer-copies"])
            .ok();
    }
    let moved = relocate(cluster, &mut members, "ctl1");
    let store = members.all["ctl1"].store_dir.clone();
    fs::remove_dir_all(&store).unwrap();
    fs::create_dir(&store).unwrap();
    let mut replace = cluster.command(&cluster.binaries().controller());
    replace.arg("replace-store").arg(&store);
    let _ = Output::of(replace).ok();
    members.start(cluster, "ctl1");
    let _ = set_address(cluster, &[&moved]).ok();
    let rows = cluster.wait_for_members("serving", |_| true);
    assert_eq!(rows[0]["address"], members.all["ctl1"].address);
}
