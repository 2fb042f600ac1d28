//! Tests of a running server: stuck handshakes, revocation, certificate replacement and shutdown.

use crate::fixture::{Pki, TIMEOUT, serve, who_am_i};
use holdfast_core::{ErrorKind, HasKind as _, limits};
use holdfast_net::{
    Identity, Role,
    client::{ClientTls, ConnectOptions, connect, connect_pool},
    pki::verify::{AllowAll, Authorizer},
};
use holdfast_proto::v1::{AgentMessage, agent_service_client::AgentServiceClient};
use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};
use tokio::{io::AsyncReadExt as _, net::TcpStream, time::timeout};

/// Refuses names that were revoked.
#[derive(Default)]
struct RevocationList(Mutex<BTreeSet<String>>);

impl Authorizer for RevocationList {
    fn check(&self, identity: &Identity) -> Result<(), String> {
        match self.0.lock().unwrap().contains(identity.name.as_str()) {
            true => Err("a rebuilt host has taken over this name".into()),
            false => Ok(()),
        }
    }
}

#[tokio::test]
async fn stuck_handshakes_are_closed_and_do_not_block_others() {
    let pki = Pki::new();
    let running = serve(&pki, Arc::new(AllowAll)).await;
    let mut stuck = Vec::new();
    for _ in 0..limits::HANDSHAKES_MAX + 8 {
        stuck.push(TcpStream::connect(&running.address).await.unwrap());
    }
    assert!(
        pki.call_as(&running, &pki.issue(Role::Agent, "web1"))
            .await
            .is_ok()
    );
    // The oldest handshake was evicted immediately. The youngest is closed by the timeout.
    let youngest = stuck.pop().unwrap();
    for mut socket in [stuck.swap_remove(0), youngest] {
        let end = timeout(TIMEOUT, socket.read_u8())
            .await
            .expect("a stuck handshake was never closed");
        assert!(end.is_err(), "the server sent data before the handshake");
    }
}

#[tokio::test]
async fn a_revoked_identity_is_disconnected_and_then_refused() {
    let pki = Pki::new();
    let revoked = Arc::new(RevocationList::default());
    let running = serve(&pki, Arc::clone(&revoked) as _).await;
    let agent = pki.issue(Role::Agent, "web1");
    let tls = ClientTls::new(&agent, pki.root.certificate()).unwrap();
    let (addresses, options) = ([running.address.clone()], ConnectOptions::default());
    let connection = connect(&addresses, &tls, &options).await.unwrap();
    let (sender, receiver) = tokio::sync::mpsc::channel::<AgentMessage>(1);
    let outgoing = tokio_stream::wrappers::ReceiverStream::new(receiver);
    let mut stream = AgentServiceClient::new(connection.clone())
        .control(outgoing)
        .await
        .unwrap()
        .into_inner();
    stream.message().await.unwrap().expect("a first message");
    let bystander = pki.issue(Role::Agent, "web2");
    assert!(pki.call_as(&running, &bystander).await.is_ok());

    revoked.0.lock().unwrap().insert("web1".into());
    // A call on the open connection is refused even before the server closes it.
    let fault = who_am_i(connection.clone()).await.unwrap_err();
    assert_eq!(fault.kind, ErrorKind::Denied, "{fault}");
    assert!(fault.message.contains("rebuilt"), "{fault}");
    assert_eq!(running.handle.cut_revoked(), 1);
    let end = timeout(TIMEOUT, stream.message())
        .await
        .expect("the stream of a revoked agent stayed open");
    assert!(end.is_err(), "the stream ended without an error");
    drop(sender);
    let fault = pki.call_as(&running, &agent).await.unwrap_err();
    assert_eq!(fault.kind, ErrorKind::Denied, "{fault}");
    assert!(pki.call_as(&running, &bystander).await.is_ok());
}

#[tokio::test]
async fn clients_try_each_address_and_reconnect_automatically() {
    let pki = Pki::new();
    let first = serve(&pki, Arc::new(AllowAll)).await;
    let second = serve(&pki, Arc::new(AllowAll)).await;
    let unused_address = std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap();
    let agent = pki.issue(Role::Agent, "web1");
    let tls = ClientTls::new(&agent, pki.root.certificate()).unwrap();
    let addresses = [
        unused_address.to_string(),
        first.address.clone(),
        second.address.clone(),
    ];
    let pool = connect_pool(&addresses, &tls, &ConnectOptions::default(), 3)
        .await
        .unwrap();
    assert_eq!(pool.len(), 3);
    assert!(who_am_i(pool[0].clone()).await.is_ok());
    first.stop.cancel();
    timeout(TIMEOUT, first.task)
        .await
        .expect("a server with idle connections stops")
        .unwrap();
    // One call may fail on the broken connection. After that, the second server answers.
    let retry = async {
        while who_am_i(pool[0].clone()).await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    timeout(TIMEOUT, retry)
        .await
        .expect("no call succeeded after the first server had stopped");
    let error = connect(&[unused_address.to_string()], &tls, &ConnectOptions::default())
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
}

#[tokio::test]
async fn certificates_are_replaced_while_the_server_runs() {
    let pki = Pki::new();
    let running = serve(&pki, Arc::new(AllowAll)).await;
    let agent = pki.issue(Role::Agent, "web1");
    assert!(running.handle.replace_certificate(&agent).is_err());
    let other = pki.of_another_cluster().issue(Role::Controller, "ctl1");
    assert!(running.handle.replace_certificate(&other).is_err());
    running
        .handle
        .replace_certificate(&pki.issue(Role::Controller, "ctl1"))
        .unwrap();
    assert!(pki.call_as(&running, &agent).await.is_ok());

    // A client presents its new certificate on its next connection.
    let tls = ClientTls::new(&agent, pki.root.certificate()).unwrap();
    tls.replace_certificate(&pki.issue(Role::Agent, "web9")).unwrap();
    let connection = connect(
        std::slice::from_ref(&running.address),
        &tls,
        &ConnectOptions::default(),
    )
    .await
    .unwrap();
    assert!(who_am_i(connection).await.unwrap().contains("/web9/"));
}
