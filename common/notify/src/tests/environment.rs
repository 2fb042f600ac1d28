//! Tests the settings that come from the process environment: trusted CAs for HTTPS and SMTP, and proxies.

use super::{channel, message, receiver};
use crate::{Retry, send};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::{ServerConfig, crypto::aws_lc_rs, pki_types::PrivateKeyDer};
use std::{fs, path::Path, sync::Arc};
use tokio::{
    io::{AsyncWriteExt as _, BufReader},
    net::TcpListener,
    process::Command,
    sync::mpsc,
};
use tokio_rustls::TlsAcceptor;

/// The variable that passes a test's directory to its re-run in a child process.
const DIR_VARIABLE: &str = "HOLDFAST_NOTIFY_TEST_TLS";

fn make_certificates(dir: &Path) {
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let (ca_key, key) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
    let root = ca.self_signed(&ca_key).unwrap();
    let leaf = CertificateParams::new(vec!["localhost".into()]).unwrap();
    let leaf = leaf.signed_by(&key, &Issuer::new(ca, &ca_key)).unwrap();
    fs::write(dir.join("ca.pem"), root.pem()).unwrap();
    fs::write(dir.join("cert.der"), leaf.der()).unwrap();
    fs::write(dir.join("key.der"), key.serialize_der()).unwrap();
}

fn acceptor(dir: &Path) -> TlsAcceptor {
    let certificate = fs::read(dir.join("cert.der")).unwrap().into();
    let key = PrivateKeyDer::try_from(fs::read(dir.join("key.der")).unwrap()).unwrap();
    let config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let config = config
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth();
    TlsAcceptor::from(Arc::new(config.with_single_cert(vec![certificate], key).unwrap()))
}

/// Starts a TLS server of the given kind: `https`, or SMTP with `implicit` TLS or `starttls`.
async fn serve(dir: &Path, kind: &'static str) -> (u16, mpsc::Receiver<receiver::Received>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let acceptor = acceptor(dir);
    let (sender, received) = mpsc::channel(16);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let mut stream = BufReader::new(stream);
            if kind == "starttls" {
                stream.write_all(b"220 test\r\n").await.unwrap();
                let answers = [("EHLO", "250 STARTTLS"), ("STARTTLS", "220 go")];
                receiver::serve_smtp(&mut stream, &answers).await;
            }
            // A client that does not trust the certificate disconnects here.
            let Ok(mut stream) = acceptor.accept(stream).await else {
                continue;
            };
            if kind == "https" {
                receiver::answer_http(stream, &receiver::answer("200 OK", ""), &sender).await;
                continue;
            }
            if kind == "implicit" {
                stream.write_all(b"220 test\r\n").await.unwrap();
            }
            let received = receiver::serve_smtp(&mut BufReader::new(stream), &[]).await;
            sender.send(received).await.unwrap();
        }
    });
    (port, received)
}

fn config(kind: &str, port: u16) -> crate::ChannelConfig {
    channel(&match kind {
        "https" => format!("webhook = {{ style = 'generic', url = 'https://localhost:{port}/' }}"),
        tls => format!(
            "email = {{ server = 'localhost:{port}', tls = '{tls}', from = 'a@example.com', to = ['b@example.com'] }}"
        ),
    })
}

/// Re-runs a test in a child process with an extra environment variable, because a test cannot change its own
/// environment.
async fn run_in_child(test: &str, dir: &Path, variable: (&str, String)) {
    let child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", &format!("tests::environment::{test}"), "--nocapture"])
        .env(DIR_VARIABLE, dir)
        .env(variable.0, variable.1)
        .output();
    let child = child.await.unwrap();
    let output = String::from_utf8_lossy(&child.stdout) + String::from_utf8_lossy(&child.stderr);
    assert!(child.status.success() && output.contains("1 passed"), "{output}");
}

#[tokio::test]
async fn tls_requires_a_trusted_certificate() {
    const KINDS: [&str; 3] = ["https", "implicit", "starttls"];
    // This branch runs in the child process, which trusts the test's CA.
    if let Some(dir) = std::env::var_os(DIR_VARIABLE) {
        for kind in KINDS {
            let (port, mut received) = serve(Path::new(&dir), kind).await;
            send(&config(kind, port), &message()).await.unwrap();
            assert!(received.recv().await.unwrap().body.contains("web1/uploads"));
        }
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    make_certificates(dir.path());
    for kind in KINDS {
        let (port, mut received) = serve(dir.path(), kind).await;
        let error = send(&config(kind, port), &message()).await.unwrap_err();
        assert!(error.to_string().contains("private CA"), "{kind}: {error}");
        assert_ne!(error.retry(), Retry::Never, "certificates are renewed");
        assert!(received.try_recv().is_err());
    }
    let ca = dir.path().join("ca.pem").display().to_string();
    run_in_child(
        "tls_requires_a_trusted_certificate",
        dir.path(),
        ("SSL_CERT_FILE", ca),
    )
    .await;
}

#[tokio::test]
async fn proxies_are_used_except_for_loopback() {
    let dir = tempfile::tempdir().unwrap();
    // This branch runs in the child process, which has `HTTP_PROXY` set.
    if std::env::var_os(DIR_VARIABLE).is_some() {
        let mut direct = receiver::http("200 OK", "").await;
        for url in ["http://proxied.localhost/any", &direct.url("/any")] {
            let config = channel(&format!("webhook = {{ style = 'generic', url = '{url}' }}"));
            send(&config, &message()).await.unwrap();
        }
        assert!(direct.next().await.head.starts_with("POST /any "));
        return;
    }
    let mut proxy = receiver::http("200 OK", "").await;
    let variable = ("HTTP_PROXY", proxy.url(""));
    run_in_child("proxies_are_used_except_for_loopback", dir.path(), variable).await;
    assert!(
        proxy
            .next()
            .await
            .head
            .starts_with("POST http://proxied.localhost/any ")
    );
    assert!(proxy.received.try_recv().is_err());
}
