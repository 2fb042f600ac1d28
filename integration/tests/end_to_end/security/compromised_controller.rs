//! What a controller that was taken over gets from an admin's commands. The one here has the keys of the real one, passes everything
//! on to it, and lies where a test says so.

use holdfast_core::SourceRef;
use holdfast_integration::harness::Cluster;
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

/// What it says that is not so.
#[derive(Debug, Clone)]
enum Lie {
    None,
    /// Questions for a source's snapshots are answered with those of another one …
    Snapshots(SourceRef),
    /// … and they are said to be what was asked for.
    Relabelled(SourceRef),
    /// The first vault has the second one's name, which is not shown.
    Vaults(&'static str, &'static str),
}

#[derive(Clone)]
struct Captured {
    real: Arc<Mutex<Connection>>,
    lie: Arc<Mutex<Lie>>,
}

fn wire(source: &SourceRef) -> Option<v1::SourceRef> {
    Some(v1::SourceRef {
        agent: source.agent.to_string(),
        source: source.source.to_string(),
    })
}

impl Captured {
    fn real(&self) -> Connection {
        self.real.lock().unwrap().clone()
    }

    async fn snapshots(
        self,
        request: Request<v1::ListSnapshotsRequest>,
    ) -> Result<Response<v1::ListSnapshotsResponse>, Status> {
        let (lie, mut request) = (self.lie.lock().unwrap().clone(), request.into_inner());
        let asked = request.source.clone();
        if let (Some(_), Lie::Snapshots(other) | Lie::Relabelled(other)) = (&asked, &lie) {
            request.source = wire(other);
        }
        let mut answer = ControlServiceClient::new(self.real())
            .list_snapshots(request)
            .await?;
        if let (Some(_), Lie::Relabelled(_)) = (&asked, &lie) {
            for snapshot in &mut answer.get_mut().snapshots {
                snapshot.source = asked.clone();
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
        if let Lie::Vaults(is, called) = *self.lie.lock().unwrap() {
            let vaults = &mut answer.get_mut().vaults;
            vaults.retain(|vault| vault.name != called);
            let vault = vaults.iter_mut().find(|vault| vault.name == is);
            vault.expect("the vault").name = called.into();
        }
        Ok(answer)
    }

    async fn answer(self, request: http::Request<Body>) -> http::Response<Body> {
        match request.uri().path() {
            "/holdfast.v1.ControlService/ListSnapshots" => {
                let lying = tower::service_fn(move |request| self.clone().snapshots(request));
                Grpc::new(RoomyCodec::default()).unary(lying, request).await
            }
            "/holdfast.v1.ControlService/ListVaults" => {
                let lying = tower::service_fn(move |request| self.clone().vaults(request));
                Grpc::new(RoomyCodec::default()).unary(lying, request).await
            }
            _ => match self.real().oneshot(request).await {
                Ok(answer) => answer.map(Body::new),
                Err(error) => Status::unavailable(error.to_string()).into_http(),
            },
        }
    }
}

/// A service under its name on the wire.
macro_rules! service {
    ($service:ident, $name:literal) => {
        #[derive(Clone)]
        struct $service(Captured);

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
                Box::pin(async move { Ok(captured.answer(request).await) })
            }
        }
    };
}

service!(Control, "holdfast.v1.ControlService");
service!(Data, "holdfast.v1.DataService");

/// Puts it between an admin's commands and the real controller, until the runtime is dropped.
fn capture(cluster: &Cluster) -> (Runtime, Arc<Mutex<Lie>>) {
    let runtime = Runtime::new().unwrap();
    let identity = ControllerIdentity::load(&cluster.controller_dir().join("identity")).unwrap();
    let admin = TlsIdentity::load(&cluster.config_dir().join("admin.pem")).unwrap();
    let root = fs::read_to_string(cluster.config_dir().join("root-certificate.pem")).unwrap();
    let root = pem::certificates(&root).unwrap().swap_remove(0);
    let lie = Arc::new(Mutex::new(Lie::None));
    let address = runtime.block_on(async {
        let tls = ClientTls::new(&admin, &root).unwrap();
        let (addresses, options) = ([cluster.address().to_owned()], ConnectOptions::default());
        let real = connect(&addresses, &tls, &options).await;
        let captured = Captured {
            real: Arc::new(Mutex::new(real.unwrap())),
            lie: Arc::clone(&lie),
        };
        let tls = ServerTls {
            identity: identity.tls.clone(),
            root,
        };
        let server = Server::bind("127.0.0.1:0", &tls, Arc::new(AllowAll))
            .await
            .unwrap();
        let address = server.local_addr().unwrap().to_string();
        let routes = Routes::new(Control(captured.clone())).add_service(Data(captured));
        tokio::spawn(server.serve(routes, CancellationToken::new()));
        address
    });
    let context = cluster.config_dir().join("context.toml");
    let text = fs::read_to_string(&context).unwrap();
    assert!(text.contains(cluster.address()));
    fs::write(&context, text.replace(cluster.address(), &address)).unwrap();
    (runtime, lie)
}

/// Two hosts with a backup of each.
fn cluster() -> Cluster {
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
fn another_sources_snapshots_are_not_taken_for_what_was_asked_for() {
    let cluster = cluster();
    let (_runtime, lie) = capture(&cluster);
    let to = |name: &str| cluster.dir().join(name);
    let _ = cluster.restore("web1/data", &to("honest")).ok();
    let other: SourceRef = "db1/data".parse().unwrap();
    for now in [Lie::Snapshots(other.clone()), Lie::Relabelled(other)] {
        *lie.lock().unwrap() = now.clone();
        let refused = cluster.restore("web1/data", &to("restored"));
        assert_eq!(refused.code, 1, "{now:?}: {refused:?}");
        assert!(refused.stderr.contains("db1/data"), "{refused:?}");
        assert!(!to("restored").exists(), "{now:?}");
        let restored = to("agent-restores/there");
        let there = restored.to_str().unwrap();
        for command in [
            &["ls", "web1/data"][..],
            &["cat", "web1/data", "/file"],
            &["diff", "web1/data@latest", "web1/data@latest"],
            &["restore", "web1/data", "--agent", "web1", "--to", there],
        ] {
            let refused = cluster.ctl(command);
            assert_eq!(refused.code, 1, "{now:?}: {refused:?}");
        }
        assert!(!Path::new(there).exists());
        let found = cluster.ctl(["verify", "web1/data"]);
        assert!([1, 4].contains(&found.code), "{now:?}: {found:?}");
    }
}

#[test]
fn keys_of_a_vault_under_another_name_are_not_given_out() {
    let cluster = cluster();
    let (_runtime, lie) = capture(&cluster);
    let create = |args: &[&str]| cluster.ctl(["token", "create"].iter().chain(args));
    let said = create(&["db2", "--vault", "db1", "--out", "db2.token"])
        .ok()
        .stderr;
    assert!(said.contains("vault db1, which db1 also uses"), "{said}");
    *lie.lock().unwrap() = Lie::Vaults("db1", "guest");
    let notes = fs::read_dir(cluster.config_dir().join("keyring")).unwrap();
    let notes: Vec<_> = notes.map(|entry| entry.unwrap().path()).collect();
    // What this machine knows, then what an admin signed.
    for is_known in [true, false] {
        if !is_known {
            notes.iter().for_each(|path| fs::remove_file(path).unwrap());
        }
        let refused = create(&["guest", "--out", "guest.token"]);
        assert_eq!(refused.code, 12, "{refused:?}");
        assert!(refused.stderr.contains("keys belong to vault db1"), "{refused:?}");
        assert!(!cluster.dir().join("guest.token").exists());
    }
    *lie.lock().unwrap() = Lie::None;
    let said = create(&["guest", "--out", "guest.token"]).ok().stderr;
    assert!(said.contains("vault guest, which no other agent uses"), "{said}");
}
