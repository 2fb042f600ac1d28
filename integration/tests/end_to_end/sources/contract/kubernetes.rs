//! The source contract for Kubernetes.

use super::Fixture;
use crate::sources::kubernetes::{SOURCE, add_agent};
use holdfast_integration::{
    harness::{Cluster, Output, kubernetes::ControlPlane},
    seed::Rng,
};
use std::{
    fs,
    io::{self, Read as _},
    net::{Shutdown, TcpListener, TcpStream},
    path::Path,
    thread,
};

/// Together, these ConfigMaps hold more than 1 MB of random data.
const CONFIG_MAPS: [&str; 2] = ["a", "b"];
const DATA_LEN: usize = 600_000;

#[test]
#[ignore = "needs etcd, kube-apiserver, kube-controller-manager and kubectl"]
fn kubernetes_meets_the_contract() {
    super::run::<Objects>();
}

struct Objects {
    plane: ControlPlane,
    rng: Rng,
}

impl Fixture for Objects {
    const SOURCE: &str = SOURCE;

    fn start(cluster: &mut Cluster) -> Self {
        let plane = ControlPlane::start();
        plane.write_kubeconfig(&cluster.dir().join("prod.kubeconfig"), plane.port, None);
        add_agent(cluster);
        Self {
            plane,
            rng: Rng::new(1),
        }
    }

    fn settings(&self) -> String {
        "kubernetes: {namespaces: [default]}".into()
    }

    fn change(&mut self) -> String {
        let mut digest = blake3::Hasher::new();
        for name in CONFIG_MAPS {
            let mut data = vec![0; DATA_LEN];
            self.rng.fill(&mut data);
            fs::write(self.plane.path("data"), data).unwrap();
            let _ = self
                .plane
                .kubectl(&format!("delete configmap {name} --ignore-not-found"))
                .ok();
            let _ = self
                .plane
                .kubectl(&format!("create configmap {name} --from-file=data"))
                .ok();
            digest.update(
                self.plane.get(&format!("configmap {name}"))["binaryData"]
                    .to_string()
                    .as_bytes(),
            );
        }
        digest.finalize().to_string()
    }

    fn back_up_truncated(&self, cluster: &Cluster) -> Output {
        let (path, port) = (cluster.dir().join("prod.kubeconfig"), self.plane.port);
        self.plane.write_kubeconfig(&path, truncating_relay(port), None);
        let output = cluster.backup(SOURCE);
        self.plane.write_kubeconfig(&path, port, None);
        output
    }

    /// Reads the files with `kubectl`, which shows that they are usable without Holdfast.
    fn digest_of(&self, dir: &Path) -> String {
        let mut digest = blake3::Hasher::new();
        for name in CONFIG_MAPS {
            let file = dir.join(format!("kubernetes/namespaces/default/configmaps/{name}.yaml"));
            let object = self
                .plane
                .kubectl(&format!("create --dry-run=client -o json -f {}", file.display()));
            digest.update(object.ok().json()["binaryData"].to_string().as_bytes());
        }
        digest.finalize().to_string()
    }
}

/// Starts a TCP relay that closes each connection before the full list of ConfigMaps is transferred. Returns its port.
fn truncating_relay(port: u16) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let relay_port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let server = TcpStream::connect(("127.0.0.1", port)).unwrap();
            let (mut from, mut to) = (client.try_clone().unwrap(), server.try_clone().unwrap());
            thread::spawn(move || io::copy(&mut from, &mut to));
            thread::spawn(move || {
                let _ = io::copy(&mut server.take(DATA_LEN as u64), &mut &client);
                client.shutdown(Shutdown::Both)
            });
        }
    });
    relay_port
}
