//! Tests that a recovery plan's TCP, HTTP, HTTPS, SQL and Redis checks pass only with the expected result.

use super::{AGENT, apply, assert_step, plan};
use holdfast_integration::harness::{Cluster, Server, http_mock, redis};
use std::{
    fs,
    io::{Read as _, Write as _},
    net::TcpListener,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};
use tokio_rustls::rustls::{self, pki_types::PrivatePkcs8KeyDer};

#[test]
fn checks_pass_only_with_the_expected_result() {
    let mut cluster = Cluster::start();
    let base = Server::base();
    let mut postgres = Server::init(base.path(), "main");
    postgres.start();
    postgres.execute("CREATE TABLE orders AS SELECT generate_series(1, 3) AS id; CREATE SEQUENCE numbers");
    let redis = redis::Server::start(&cluster.dir().join("redis"), "");
    redis.run("SET greeting SECRET");
    let requests = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&requests);
    let http_port = http_mock::serve(move |request| match request.target() {
        "/starting" => match counter.fetch_add(1, Ordering::SeqCst) {
            0 => http_mock::response(503, "ready"),
            1 => http_mock::response(200, "loading"),
            _ => http_mock::response(200, "all ready"),
        },
        _ => http_mock::response(401, "SECRET"),
    });
    let ca = cluster.dir().join("ca.pem");
    let https_port = serve_tls(&ca);
    let sql_check = |query: &str, extra: &str| {
        format!(
            "postgres = {:?}\nquery = {query:?}\n{extra}",
            postgres.connection()
        )
    };
    let redis_check = |extra: &str| format!("redis = {:?}\n{extra}", redis.url);
    let passing = [
        format!("tcp = '127.0.0.1:{}'", redis.port),
        format!("http = 'http://127.0.0.1:{http_port}/starting'\ncontains = 'ready'"),
        format!("http = 'http://127.0.0.1:{http_port}/login'\nstatus = 401"),
        format!("http = 'https://127.0.0.1:{https_port}/'\ntls_ca_file = {ca:?}\nequals = 'secure'"),
        sql_check("SELECT count(*), 0 FROM orders; ", "min = 3\nmax = 3"),
        sql_check(
            "SELECT count(*) FROM pg_index WHERE NOT indisvalid -- none",
            "max = 0",
        ),
        redis_check(""),
        redis_check("command = ['GET', 'greeting']\nequals = 'SECRET'"),
        redis_check("command = ['DBSIZE']\nmin = 1"),
    ];
    // Bound but not listening, so that no other test can take the port.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let failing = [
        format!("tcp = '{}'", closed.local_addr().unwrap()),
        format!("http = 'http://127.0.0.1:{http_port}/login?token=SECRET'"),
        format!("http = 'https://127.0.0.1:{https_port}/'"),
        sql_check("SELECT count(*) FROM orders", "min = 4"),
        sql_check("SELECT count(*) = 0 FROM orders", ""),
        sql_check("SELECT nextval('numbers')", ""),
        redis_check("command = ['GET', 'greeting']\nequals = 'hello'"),
        redis_check("command = ['GET', 'missing']"),
    ];
    let (mut sections, mut steps) = (String::new(), Vec::new());
    for (group, checks, timeout) in [("passing", &passing[..], "2m"), ("failing", &failing[..], "3s")] {
        let mut parallel = Vec::new();
        for (index, settings) in checks.iter().enumerate() {
            let name = format!("{group}-{index}");
            sections += &format!("[check.{name}]\n{settings}\n");
            parallel.push(format!(
                "{{name: {name}, check: {{agent: {AGENT}, name: {name}}}, timeout: {timeout}, optional: true}}"
            ));
        }
        steps.push(format!("{{parallel: [{}]}}", parallel.join(", ")));
    }
    cluster.add_agent_with(AGENT, None, &sections);
    apply(&cluster, "checks", &steps.join("\n"));
    let _ = cluster.ctl(["plan", "check", "checks"]).ok();
    assert_eq!(requests.load(Ordering::SeqCst), 0, "`plan check` ran a check");

    let run = plan(&cluster, &["run", "checks"]);
    for index in 0..passing.len() {
        assert_step(&run, &format!("passing-{index}"), "succeeded", "");
    }
    for index in 0..failing.len() {
        let step = assert_step(&run, &format!("failing-{index}"), "failed", "");
        println!("{}", step["message"]);
    }
    assert!(
        requests.load(Ordering::SeqCst) >= 3,
        "a wrong status or text was accepted"
    );
    assert_eq!(
        postgres.query("SELECT is_called FROM numbers"),
        "f",
        "a check modified the database"
    );
    assert!(!run.to_string().contains("SECRET"), "{run:#}");
}

/// Starts an HTTPS server that answers every request, and returns its port. Its self-signed certificate is written to
/// `certificate`.
fn serve_tls(certificate: &Path) -> u16 {
    let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    fs::write(certificate, issued.cert.pem()).unwrap();
    let key = PrivatePkcs8KeyDer::from(issued.signing_key.serialize_der());
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth();
    let config = Arc::new(
        builder
            .with_single_cert(vec![issued.cert.der().clone()], key.into())
            .unwrap(),
    );
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let connection = rustls::ServerConnection::new(Arc::clone(&config)).unwrap();
            let mut stream = rustls::StreamOwned::new(connection, client);
            if stream.read(&mut [0; 4096]).is_ok_and(|len| len > 0) {
                let _ = stream.write_all(&http_mock::response(200, "secure"));
            }
        }
    });
    port
}
