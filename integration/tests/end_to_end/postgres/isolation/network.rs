//! No way of starting a copy lets it connect to another server, until it is promoted.

use crate::sources::redis::assert_reports;
use holdfast_integration::{
    harness::{
        Archiving, Output, Server,
        archiving::{AGENT, SOURCE},
        free_port,
    },
    wait,
};
use std::{
    fs,
    net::{TcpListener, TcpStream},
    os::unix::net::UnixListener,
    path::Path,
};

/// Stands for the other servers of production. It never responds, and so each attempt stays in its queue.
struct Neighbour {
    tcp: TcpListener,
    unix: UnixListener,
}

impl Neighbour {
    fn listen(dir: &Path) -> Self {
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let unix = UnixListener::bind(dir.join(".s.PGSQL.5432")).unwrap();
        Server::chown_all(dir);
        tcp.set_nonblocking(true).unwrap();
        unix.set_nonblocking(true).unwrap();
        Self { tcp, unix }
    }

    /// Counts and closes the waiting connections.
    fn take_connections(&self) -> usize {
        self.tcp.incoming().map_while(Result::ok).count() + self.unix.incoming().map_while(Result::ok).count()
    }
}

/// Backs up a database with foreign tables, a subscription and a scheduled job that all lead to the neighbour.
fn stopped_original() -> (Archiving, Neighbour) {
    let mut world = Archiving::start("shared_preload_libraries = 'pg_cron'");
    let [sockets, scratch, targets] = ["neighbour", "scratch", "targets"].map(|name| world.path(name));
    Server::make_dir(&sockets);
    Server::make_dir(&targets);
    world.reconfigure(|text| {
        let mut config: toml::Table = text.parse().unwrap();
        config.insert("scratch".into(), scratch.to_str().unwrap().into());
        config.insert("restore_targets".into(), vec![targets.to_str().unwrap()].into());
        config.to_string()
    });
    let neighbour = Neighbour::listen(&sockets);
    let port = neighbour.tcp.local_addr().unwrap().port();
    world.server.execute(
        "CREATE EXTENSION postgres_fdw; CREATE EXTENSION pg_cron; CREATE TABLE t (i int PRIMARY KEY)",
    );
    for (name, host, port) in [
        ("tcp", "127.0.0.1", port),
        ("unix", sockets.to_str().unwrap(), 5432),
    ] {
        world.server.execute(&format!(
            "CREATE SERVER {name} FOREIGN DATA WRAPPER postgres_fdw OPTIONS (host '{host}', port '{port}', connect_timeout '2');
             CREATE USER MAPPING FOR postgres SERVER {name};
             CREATE FOREIGN TABLE over_{name} (i int) SERVER {name}"
        ));
    }
    world.server.execute(&format!(
        "CREATE SUBSCRIPTION s CONNECTION 'host=127.0.0.1 port={port} connect_timeout=2' PUBLICATION p WITH (connect = false);
         ALTER SUBSCRIPTION s ENABLE;
         SELECT cron.schedule('* * * * *', 'DELETE FROM over_tcp');
         UPDATE cron.job SET nodename = '127.0.0.1', nodeport = {port}"
    ));
    let _ = world.cluster.backup(SOURCE).ok();
    world.archive_all();
    wait::until("the original's subscription", || {
        (neighbour.take_connections() > 0).then_some(())
    });
    world.server.stop();
    neighbour.take_connections();
    (world, neighbour)
}

fn assert_foreign_tables_fail(copy: &Server) {
    for table in ["over_tcp", "over_unix"] {
        let mut psql = copy.client("psql");
        psql.args(["-X", "-c", &format!("DELETE FROM {table}")]);
        let error = Output::of(psql).stderr;
        assert!(error.contains("Network is unreachable"), "{error}");
    }
}

/// Restores a copy with the default addresses, and passes it to `inspect` before it is stopped.
fn with_copy(world: &Archiving, name: &str, options: &[&str], inspect: impl FnOnce(&Server)) {
    let dir = world.path("targets").join(name);
    let restore = ["restore", SOURCE, "--start", "--to", dir.to_str().unwrap()];
    let restored = world.cluster.ctl([&restore[..], options].concat());
    let copy = Server::at(&dir, &dir).adopt();
    let _ = restored.ok();
    assert_foreign_tables_fail(&copy);
    inspect(&copy);
}

#[test]
fn no_copy_connects_to_production_until_it_is_promoted() {
    let (world, neighbour) = stopped_original();
    let cluster = &world.cluster;
    let is_private = |copy: &Server| assert_eq!(copy.query("SHOW listen_addresses"), "");
    with_copy(&world, "local", &[], is_private);
    with_copy(&world, "agent", &["--agent", AGENT], is_private);
    let port = free_port();
    let published = world.path("published");
    let restore = ["restore", SOURCE, "--start", "--to", published.to_str().unwrap()];
    let restored = cluster.ctl([&restore[..], &["--publish", &port.to_string()]].concat());
    let copy = Server::at(&published, &published).adopt();
    let _ = restored.ok();
    assert!(TcpStream::connect(("127.0.0.1", port)).is_ok());
    drop(copy);
    if fs::File::options().write(true).open("/dev/fuse").is_ok() {
        with_copy(&world, "instant", &["--instant"], |copy| {
            let _ = cluster
                .ctl(["instant".as_ref(), "stop".as_ref(), copy.data().as_os_str()])
                .ok();
        });
    }

    let _ = cluster.ctl(["verify", SOURCE, "--test-restore", "--wait"]).ok();
    let to = world.path("targets").join("plan");
    cluster.apply(&format!(
        "kind: RecoveryPlan\nname: app\nsteps: [{{name: db, restore: {{source: {SOURCE}, agent: {AGENT}, to: {to:?}, start: true}}}}]\n"
    ));
    let _ = cluster.ctl(["plan", "drill", "app"]).ok();
    let mut other = Server::init_small(world.base.path(), "other");
    other.start();
    let _ = cluster
        .ctl([
            "restore",
            SOURCE,
            "--table",
            "public.t",
            "--into",
            &other.connection(),
        ])
        .ok();
    assert_eq!(neighbour.take_connections(), 0);

    with_copy(&world, "promoted", &[], |copy| {
        let promote = [
            "promote",
            // The servers of other tests have the same system identifier.
            "--force",
            copy.data().to_str().unwrap(),
            "--server-options",
            &copy.options(),
        ];
        assert_reports(cluster.ctl(promote), 0, "is now a production server");
        wait::until("the subscription", || {
            (neighbour.take_connections() > 0).then_some(())
        });
    });
}
