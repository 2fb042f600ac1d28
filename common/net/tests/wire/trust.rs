//! Tests of mutual TLS authentication: valid identities are accepted and invalid or forged ones are rejected.

use crate::fixture::{Pki, RunningServer, TIMEOUT, serve, who_am_i};
use holdfast_core::{ClusterId, ErrorKind, HasKind as _};
use holdfast_net::{
    CONTROLLER_DNS_NAME, NetError, Role,
    client::{ClientTls, ConnectOptions, connect, connect_join},
    keys::TlsKey,
    pki::{Fingerprint, RootCa, TlsIdentity, verify::AllowAll},
    server::{Server, ServerTls},
};
use holdfast_proto::v1::{JoinRequest, agent_service_client::AgentServiceClient};
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, Issuer, KeyPair, SanType};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use std::{sync::Arc, time::Duration};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

async fn open_server(pki: &Pki) -> RunningServer {
    serve(pki, Arc::new(AllowAll)).await
}

#[tokio::test]
async fn valid_certificates_are_accepted_with_their_identity() {
    let pki = Pki::new();
    let running = open_server(&pki).await;
    for (role, name) in [
        (Role::Agent, "web1"),
        (Role::Controller, "ctl2"),
        (Role::Admin, "alice"),
    ] {
        let identity = pki.issue(role, name);
        assert_eq!(
            pki.call_as(&running, &identity).await.unwrap(),
            identity.identity().to_string()
        );
    }
}

#[tokio::test]
async fn another_root_is_refused_on_both_sides() {
    let (ours, foreign) = (Pki::new(), Pki::new());
    let running = open_server(&ours).await;
    // A foreign agent trusts our root but presents a foreign certificate.
    assert!(
        ours.call_as(&running, &foreign.issue(Role::Agent, "web1"))
            .await
            .is_err()
    );
    // A client that trusts only the foreign root rejects our server.
    let fault = foreign
        .call_as(&running, &foreign.issue(Role::Agent, "web1"))
        .await
        .unwrap_err();
    assert_eq!(fault.kind, ErrorKind::Unauthenticated, "{fault}");
}

#[tokio::test]
async fn another_cluster_under_the_same_root_is_refused_on_both_sides() {
    let ours = Pki::new();
    let other = ours.of_another_cluster();
    let running = open_server(&ours).await;
    // The client's verifier expects the server to be in the cluster of the client's own certificate.
    let fault = ours
        .call_as(&running, &other.issue(Role::Agent, "web1"))
        .await
        .unwrap_err();
    assert_eq!(fault.kind, ErrorKind::Unauthenticated, "{fault}");
    // A client without that verifier is rejected by the server.
    assert!(
        raw_call(&running, &other.issue(Role::Agent, "web1"), &ours)
            .await
            .is_err()
    );
    // Control: the same raw client is accepted with our certificate, so the cluster ID caused the rejection above.
    assert!(
        raw_call(&running, &ours.issue(Role::Agent, "web1"), &ours)
            .await
            .is_ok()
    );
}

#[tokio::test]
async fn only_agents_may_renew_expired_or_future_certificates() {
    let pki = Pki::new();
    let running = open_server(&pki).await;
    let day = Duration::from_secs(24 * 3600);
    let now = holdfast_core::now();
    for issued in [now - 400 * day, now + 2 * day] {
        let admin = pki.issue_at(Role::Admin, "a", issued);
        assert!(pki.call_as(&running, &admin).await.is_err());
        let agent = pki.issue_at(Role::Agent, "a", issued);
        assert!(agent.is_due(now).unwrap());
        assert!(pki.call_as(&running, &agent).await.is_ok(), "it may renew");
        let tls = ClientTls::new(&agent, pki.root.certificate()).unwrap();
        let connection = connect(
            std::slice::from_ref(&running.address),
            &tls,
            &ConnectOptions::default(),
        )
        .await
        .unwrap();
        let refused = AgentServiceClient::new(connection)
            .control(futures::stream::empty())
            .await;
        assert_eq!(refused.unwrap_err().code(), tonic::Code::Unauthenticated);
    }
    let identity = pki.issue_at(Role::Agent, "a", now);
    let renew_in = identity.renew_at().unwrap().duration_since(now).unwrap();
    assert!(renew_in > 59 * day && renew_in < 61 * day, "{renew_in:?}");
}

#[tokio::test]
async fn a_new_issuing_ca_replaces_an_expired_one() {
    let day = Duration::from_secs(24 * 3600);
    let (now, cluster) = (holdfast_core::now(), ClusterId::generate());
    // The root expired long ago, but the validity of a trust anchor is not checked.
    let root = RootCa::generate(cluster, now - 30 * 365 * day).unwrap();
    let issuing = root.make_issuing_ca(cluster, now - (5 * 365 + 10) * day).unwrap();
    let mut pki = Pki {
        cluster,
        root,
        issuing,
    };
    let agent = pki.issue_at(Role::Agent, "a", now - 40 * day);
    assert!(agent.expires_at().unwrap() < now, "it outlived its CA");
    let request = agent.key().certificate_request().unwrap();
    let error = pki.issuing.issue(agent.identity(), &request, now).unwrap_err();
    assert!(error.to_string().contains("admin renew"), "{error}");
    let user = pki.identity(Role::User, "bob");
    let error = pki
        .issuing
        .issue_user(&user, &request, (now, now + day))
        .unwrap_err();
    assert!(error.to_string().contains("admin renew"), "{error}");

    pki.issuing = pki.root.make_issuing_ca(cluster, now).unwrap();
    let running = open_server(&pki).await;
    assert!(pki.call_as(&running, &agent).await.is_ok(), "it may renew");
    assert!(pki.call_as(&running, &pki.issue(Role::Agent, "a")).await.is_ok());
    assert!(pki.call_as(&running, &pki.issue(Role::Admin, "a")).await.is_ok());
}

#[tokio::test]
async fn an_issuing_ca_cannot_issue_an_admin_certificate() {
    let pki = Pki::new();
    let running = open_server(&pki).await;
    let key = TlsKey::generate().unwrap();
    let admin = pki.identity(Role::Admin, "mallory");
    let request = key.certificate_request().unwrap();
    let error = pki
        .issuing
        .issue(&admin, &request, holdfast_core::now())
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Denied);
    // An attacker who has the CA's key can bypass that check.
    let forged = |role| forge(&pki, &key, &pki.identity(role, "mallory").to_string());
    assert!(pki.call_as(&running, &forged(Role::Admin)).await.is_err());
    // Control: a forged agent certificate is accepted, so the role caused the rejection above.
    assert!(pki.call_as(&running, &forged(Role::Agent)).await.is_ok());
}

/// Signs a leaf directly with the issuing CA's key, bypassing Holdfast's checks.
fn forge(pki: &Pki, key: &TlsKey, uri: &str) -> TlsIdentity {
    let pair = |key: &TlsKey| KeyPair::try_from(key.pkcs8()).unwrap();
    let issuer = Issuer::from_ca_cert_der(pki.issuing.certificate(), pair(pki.issuing.key())).unwrap();
    let mut params = CertificateParams::default();
    params.subject_alt_names = vec![SanType::URI(uri.try_into().unwrap())];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    let leaf = params.signed_by(&pair(key), &issuer).unwrap();
    TlsIdentity::new(vec![leaf.into(), pki.issuing.certificate().clone()], key.clone()).unwrap()
}

#[tokio::test]
async fn an_agents_certificate_cannot_serve() {
    let pki = Pki::new();
    let agent = pki.issue(Role::Agent, "web1");
    let tls = ServerTls {
        identity: agent.clone(),
        root: pki.root.certificate().clone(),
    };
    assert!(matches!(
        Server::bind("127.0.0.1:0", &tls, Arc::new(AllowAll)).await,
        Err(NetError::Invalid(_))
    ));
    // An impostor runs its own server, with or without the controllers' DNS name.
    let mut with_name = CertificateParams::new(vec![CONTROLLER_DNS_NAME.to_owned()]).unwrap();
    with_name
        .subject_alt_names
        .push(SanType::URI(agent.identity().to_string().try_into().unwrap()));
    with_name.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ClientAuth,
        ExtendedKeyUsagePurpose::ServerAuth,
    ];
    let issuer_key = KeyPair::try_from(pki.issuing.key().pkcs8()).unwrap();
    let issuer = Issuer::from_ca_cert_der(pki.issuing.certificate(), issuer_key).unwrap();
    let leaf = with_name
        .signed_by(&KeyPair::try_from(agent.key().pkcs8()).unwrap(), &issuer)
        .unwrap();
    let with_controller_name = TlsIdentity::new(
        vec![leaf.into(), pki.issuing.certificate().clone()],
        agent.key().clone(),
    )
    .unwrap();
    for impostor in [agent.clone(), with_controller_name] {
        let address = impostor_server(&impostor).await;
        let tls = ClientTls::new(&agent, pki.root.certificate()).unwrap();
        let error = connect(&[address], &tls, &ConnectOptions::default())
            .await
            .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unauthenticated, "{error}");
    }
}

async fn impostor_server(identity: &TlsIdentity) -> String {
    let config = ServerConfig::builder_with_provider(holdfast_net::pki::verify::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(identity.chain().to_vec(), private_key(identity))
        .unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
        while let Ok((socket, _)) = listener.accept().await {
            let _ = acceptor.accept(socket).await;
        }
    });
    address
}

fn private_key(identity: &TlsIdentity) -> PrivateKeyDer<'static> {
    PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(identity.key().pkcs8().to_vec()))
}

/// Connects with a plain rustls client that trusts our root and presents `identity`. Reads one byte of the server's
/// HTTP/2 settings, which are sent only after the client's certificate is accepted.
async fn raw_call(running: &RunningServer, identity: &TlsIdentity, pki: &Pki) -> std::io::Result<()> {
    let mut stream = raw_client(running, Some(identity), pki, &[&rustls::version::TLS13]).await?;
    stream
        .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")
        .await?;
    stream.read_u8().await.map(|_| ())
}

async fn raw_client(
    running: &RunningServer,
    identity: Option<&TlsIdentity>,
    pki: &Pki,
    versions: &[&'static rustls::SupportedProtocolVersion],
) -> std::io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
    let mut roots = RootCertStore::empty();
    roots.add(pki.root.certificate().clone()).unwrap();
    let builder = ClientConfig::builder_with_provider(holdfast_net::pki::verify::provider())
        .with_protocol_versions(versions)
        .unwrap()
        .with_root_certificates(roots);
    let mut config = match identity {
        Some(identity) => builder
            .with_client_auth_cert(identity.chain().to_vec(), private_key(identity))
            .unwrap(),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    let socket = TcpStream::connect(&running.address).await?;
    let name = ServerName::try_from(CONTROLLER_DNS_NAME).unwrap();
    tokio_rustls::TlsConnector::from(Arc::new(config))
        .connect(name, socket)
        .await
}

#[tokio::test]
async fn tls_1_2_is_refused_and_the_key_exchange_is_hybrid() {
    let pki = Pki::new();
    let running = open_server(&pki).await;
    let agent = pki.issue(Role::Agent, "web1");
    let tls12 = raw_client(&running, Some(&agent), &pki, &[&rustls::version::TLS12]).await;
    let error = tls12.expect_err("TLS 1.2 was accepted").to_string();
    assert!(error.contains("ProtocolVersion"), "{error}");
    let tls13 = raw_client(&running, Some(&agent), &pki, &[&rustls::version::TLS13])
        .await
        .unwrap();
    let group = tls13.get_ref().1.negotiated_key_exchange_group().unwrap().name();
    assert_eq!(group, rustls::NamedGroup::X25519MLKEM768);
}

#[tokio::test]
async fn plaintext_is_not_answered() {
    let pki = Pki::new();
    let running = open_server(&pki).await;
    let mut socket = TcpStream::connect(&running.address).await.unwrap();
    socket
        .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")
        .await
        .unwrap();
    let mut answer = Vec::new();
    let _ = tokio::time::timeout(TIMEOUT, socket.read_to_end(&mut answer))
        .await
        .unwrap();
    // The server sends at most a TLS alert (record type 0x15).
    assert!(answer.is_empty() || answer[0] == 0x15, "{answer:?}");
}

#[tokio::test]
async fn a_client_without_a_certificate_can_only_join() {
    let pki = Pki::new();
    let running = open_server(&pki).await;
    let fingerprint = Fingerprint::of(pki.root.certificate());
    let addresses = [running.address.clone()];
    let options = ConnectOptions::default();
    let (connection, root) = connect_join(&addresses, fingerprint, pki.cluster, &options)
        .await
        .unwrap();
    assert_eq!(&root, pki.root.certificate());
    let joined = AgentServiceClient::new(connection.clone())
        .join(JoinRequest::default())
        .await
        .unwrap();
    assert_eq!(joined.into_inner().vault_name, "joined");
    let fault = who_am_i(connection).await.unwrap_err();
    assert_eq!(fault.kind, ErrorKind::Unauthenticated);
    assert!(fault.hint.is_some());

    let wrong = connect_join(&addresses, Fingerprint([1; 32]), pki.cluster, &options).await;
    assert_eq!(wrong.err().unwrap().kind(), ErrorKind::Unauthenticated);
    let other = Pki::new().cluster;
    let wrong = connect_join(&addresses, fingerprint, other, &options).await;
    assert_eq!(wrong.err().unwrap().kind(), ErrorKind::Unauthenticated);
}

#[tokio::test]
async fn requests_for_certificates_are_checked() {
    let pki = Pki::new();
    let agent = pki.identity(Role::Agent, "web1");
    let now = holdfast_core::now();
    let good = TlsKey::generate().unwrap().certificate_request().unwrap();
    assert!(pki.issuing.issue(&agent, &good, now).is_ok());
    let mut badly_signed = good.clone();
    let last = badly_signed.len() - 1;
    badly_signed[last] ^= 1;
    assert_eq!(
        pki.issuing.issue(&agent, &badly_signed, now).unwrap_err().kind(),
        ErrorKind::Invalid
    );
    assert!(pki.issuing.issue(&agent, b"nonsense", now).is_err());
    assert!(pki.issuing.issue(&agent, &vec![0x30; 64 * 1024], now).is_err());
    // The names in a certificate request are ignored.
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = CertificateParams::new(vec![CONTROLLER_DNS_NAME.to_owned()]).unwrap();
    let admin = pki.identity(Role::Admin, "mallory").to_string();
    params
        .subject_alt_names
        .push(SanType::URI(admin.try_into().unwrap()));
    let with_extra_names = params.serialize_request(&key).unwrap();
    let chain = pki.issuing.issue(&agent, with_extra_names.der(), now).unwrap();
    assert_eq!(
        holdfast_net::Identity::from_certificate(&chain[0]).unwrap(),
        agent
    );
    let text = String::from_utf8_lossy(&chain[0]).into_owned();
    assert!(!text.contains(CONTROLLER_DNS_NAME) && !text.contains("mallory"));
    assert!(
        pki.issuing
            .issue(&Pki::new().identity(Role::Agent, "a"), &good, now)
            .is_err()
    );
    assert!(pki.root.issue_admin(&agent, &good, now).is_err());
}
