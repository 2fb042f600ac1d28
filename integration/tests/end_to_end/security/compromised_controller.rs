//! Tests that administrator commands reject forged responses from a compromised controller. A fake controller has the
//! real controller's keys and proxies every request to it, falsifying the responses that a test selects.

use holdfast_core::SourceRef;
use holdfast_integration::harness::{
    Cluster,
    exit_code::{DENIED, FAILURE},
};
use holdfast_net::{
    client::{ClientTls, ConnectOptions, Connection, connect},
    pem,
    pki::{TlsIdentity, verify::AllowAll},
    seed::ControllerIdentity,
    server::{Server, ServerTls},
};
use holdfast_proto::{
    codec::RoomyCodec,
    v1::{self, control_service_client::ControlServiceClient},
};
use std::{
    convert::Infallible,
    fs,
    path::Path,
    sync::{Arc, Mutex},
    task::{Context, Poll},
};
use tokio::runtime::Runtime;
use tokio_util::sync::CancellationToken;
use tonic::{
    Request, Response, Status,
    body::Body,
    codegen::{BoxFuture, Service, http},
    server::{Grpc, NamedService},
    service::Routes,
};
use tower::ServiceExt as _;

/// The responses that the fake controller falsifies.
#[derive(Debug, Clone)]
enum Forgery {
    None,
    /// Requests for a source's snapshots are answered with those of this other source.
    Snapshots(SourceRef),
    /// Like `Snapshots`, but the snapshots are labelled with the requested source.
    Relabelled(SourceRef),
    /// The vault with the first name is listed under the second name. The real vault of that name is hidden.
    Vaults(&'static str, &'static str),
}

#[derive(Clone)]
struct FakeController {
    real: Arc<Mutex<Connection>>,
    forgery: Arc<Mutex<Forgery>>,
}

fn to_wire(source: &SourceRef) -> Option<v1::SourceRef> {
    Some(v1::SourceRef {
        agent: source.agent.to_string(),
        source: source.source.to_string(),
    })
}

impl FakeController {
    fn real(&self) -> Connection {
        self.real.lock().unwrap().clone()
    }

    async fn snapshots(
        self,
        request: Request<v1::ListSnapshotsRequest>,
    ) -> Result<Response<v1::ListSnapshotsResponse>, Status> {
        let (forgery, mut request) = (self.forgery.lock().unwrap().clone(), request.into_inner());
        let requested = request.source.clone();
        if let (Some(_), Forgery::Snapshots(other) | Forgery::Relabelled(other)) = (&requested, &forgery) {
            request.source = to_wire(other);
        }
        let mut answer = ControlServiceClient::new(self.real())
            .list_snapshots(request)
            .await?;
        if let (Some(_), Forgery::Relabelled(_)) = (&requested, &forgery) {
            for snapshot in &mut answer.get_mut().snapshots {
                snapshot.source = requested.clone();
            }
        }
        Ok(answer)
    }

    async fn vaults(
        self,
        request: Request<v1::ListVaultsRequest>,
    ) -> Result<Response<v1::ListVaultsResponse>, Status> {
        let mut answer = ControlServiceClient::new(self.real())
            .list_vaults(request.into_inner())
            .await?;
        if let Forgery::Vaults(real_name, forged_name) = *self.forgery.lock().unwrap() {
            let vaults = &mut answer.get_mut().vaults;
            vaults.retain(|vault| vault.name != forged_name);
            let vault = vaults.iter_mut().find(|vault| vault.name == real_name);
            vault.expect("the vault").name = forged_name.into();
        }
        Ok(answer)
    }

    async fn handle(self, request: http::Request<Body>) -> http::Response<Body> {
        match request.uri().path() {
            "/holdfast.v1.ControlService/ListSnapshots" => {
                let handler = tower::service_fn(move |request| self.clone().snapshots(request));
                Grpc::new(RoomyCodec::default()).unary(handler, request).await
            }
            "/holdfast.v1.ControlService/ListVaults" => {
                let handler = tower::service_fn(move |request| self.clone().vaults(request));
                Grpc::new(RoomyCodec::default()).unary(handler, request).await
            }
            _ => match self.real().oneshot(request).await {
                Ok(answer) => answer.map(Body::new),
                Err(error) => Status::unavailable(error.to_string()).into_http(),
            },
        }
    }
}

/// Defines a gRPC service with the given name that passes every request to the fake controller.
macro_rules! service {
    ($service:ident, $name:literal) => {
        #[derive(Clone)]
        struct $service(FakeController);

        impl NamedService for $service {
            const NAME: &'static str = $name;
        }

        impl Service<http::Request<Body>> for $service {
            type Response = http::Response<Body>;
            type Error = Infallible;
            type Future = BoxFuture<Self::Response, Infallible>;

            fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
                Poll::Ready(Ok(()))
            }

            fn call(&mut self, request: http::Request<Body>) -> Self::Future {
                let captured = self.0.clone();
                Box::pin(async move { Ok(captured.handle(request).await) })
            }
        }
    };
}

service!(Control, "holdfast.v1.ControlService");
service!(Data, "holdfast.v1.DataService");
service!(Streams, "holdfast.v1.StreamService");

/// Puts the fake controller between the administrator's commands and the real one, until the runtime is dropped.
fn start_fake_controller(cluster: &Cluster) -> (Runtime, Arc<Mutex<Forgery>>) {
    let runtime = Runtime::new().unwrap();
    let identity = ControllerIdentity::load(&cluster.controller_dir().join("identity")).unwrap();
    let admin = TlsIdentity::load(&cluster.config_dir().join("admin.pem")).unwrap();
    let root = fs::read_to_string(cluster.config_dir().join("root-certificate.pem")).unwrap();
    let root = pem::certificates(&root).unwrap().swap_remove(0);
    let forgery = Arc::new(Mutex::new(Forgery::None));
    let address = runtime.block_on(async {
        let tls = ClientTls::new(&admin, &root).unwrap();
        let (addresses, options) = ([cluster.address().to_owned()], ConnectOptions::default());
        let real = connect(&addresses, &tls, &options).await;
        let fake = FakeController {
            real: Arc::new(Mutex::new(real.unwrap())),
            forgery: Arc::clone(&forgery),
        };
        let tls = ServerTls {
            identity: identity.tls.clone(),
            root,
        };
        let server = Server::bind("127.0.0.1:0", &tls, Arc::new(AllowAll))
            .await
            .unwrap();
        let address = server.local_addr().unwrap().to_string();
        let routes = Routes::new(Control(fake.clone()))
            .add_service(Data(fake.clone()))
            .add_service(Streams(fake));
        tokio::spawn(server.serve(routes, CancellationToken::new()));
        address
    });
    let context = cluster.config_dir().join("context.toml");
    let text = fs::read_to_string(&context).unwrap();
    assert!(text.contains(cluster.address()));
    fs::write(&context, text.replace(cluster.address(), &address)).unwrap();
    (runtime, forgery)
}

/// Starts a cluster with two hosts and one backup of each.
fn start_cluster() -> Cluster {
    let mut cluster = Cluster::start();
    for agent in ["web1", "db1"] {
        let root = cluster.dir().join(agent);
        fs::create_dir(&root).unwrap();
        fs::write(root.join("file"), agent).unwrap();
        cluster.add_agent(agent, &[&root]);
        cluster.apply_source(&format!("{agent}/data"), &root);
        let _ = cluster.backup(&format!("{agent}/data")).ok();
    }
    cluster
}

#[test]
fn snapshots_of_another_source_are_rejected() {
    let cluster = start_cluster();
    let (_runtime, forgery) = start_fake_controller(&cluster);
    let to = |name: &str| cluster.dir().join(name);
    let _ = cluster.restore("web1/data", &to("honest")).ok();
    let other: SourceRef = "db1/data".parse().unwrap();
    for current in [Forgery::Snapshots(other.clone()), Forgery::Relabelled(other)] {
        *forgery.lock().unwrap() = current.clone();
        let refused = cluster.restore("web1/data", &to("restored"));
        assert_eq!(refused.code, FAILURE, "{current:?}: {refused:?}");
        assert!(refused.stderr.contains("db1/data"), "{refused:?}");
        assert!(!to("restored").exists(), "{current:?}");
        let restored = to("agent-restores/there");
        let agent_target = restored.to_str().unwrap();
        for command in [
            &["ls", "web1/data"][..],
            &["cat", "web1/data", "/file"],
            &["diff", "web1/data@latest", "web1/data@latest"],
            &["restore", "web1/data", "--agent", "web1", "--to", agent_target],
        ] {
            let refused = cluster.ctl(command);
            assert_eq!(refused.code, FAILURE, "{current:?}: {refused:?}");
        }
        assert!(!Path::new(agent_target).exists());
        let found = cluster.ctl(["verify", "web1/data"]);
        assert!([1, 4].contains(&found.code), "{current:?}: {found:?}");
    }
}

#[test]
fn keys_of_a_renamed_vault_are_not_put_in_a_token() {
    let cluster = start_cluster();
    let (_runtime, forgery) = start_fake_controller(&cluster);
    let create = |args: &[&str]| cluster.ctl(["token", "create"].iter().chain(args));
    let stderr = create(&["db2", "--vault", "db1", "--out", "db2.token"])
        .ok()
        .stderr;
    assert!(stderr.contains("vault db1, which db1 also uses"), "{stderr}");
    *forgery.lock().unwrap() = Forgery::Vaults("db1", "guest");
    let keyring_files = fs::read_dir(cluster.config_dir().join("keyring")).unwrap();
    let keyring_files: Vec<_> = keyring_files.map(|entry| entry.unwrap().path()).collect();
    // The local keyring reveals the forgery. Without the keyring, the administrator's signature still does. Exit code
    // 12 means permission denied.
    for has_keyring in [true, false] {
        if !has_keyring {
            keyring_files
                .iter()
                .for_each(|path| fs::remove_file(path).unwrap());
        }
        let refused = create(&["guest", "--out", "guest.token"]);
        assert_eq!(refused.code, DENIED, "{refused:?}");
        assert!(refused.stderr.contains("keys belong to vault db1"), "{refused:?}");
        assert!(!cluster.dir().join("guest.token").exists());
    }
    *forgery.lock().unwrap() = Forgery::None;
    let stderr = create(&["guest", "--out", "guest.token"]).ok().stderr;
    assert!(
        stderr.contains("vault guest, which no other agent uses"),
        "{stderr}"
    );
}
