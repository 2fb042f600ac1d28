//! The verdicts for the objects of a Kubernetes cluster.

use super::{Effect, Subject};
use crate::sources::kubernetes::{SOURCE, add_agent};
use holdfast_integration::harness::{Cluster, free_port, kubernetes::ControlPlane};
use std::{fs, path::Path};

const RESOURCES: [&str; 2] = ["configmaps", "serviceaccounts"];

#[test]
#[ignore = "needs etcd, kube-apiserver, kube-controller-manager and kubectl"]
fn success_means_complete_objects() {
    super::run::<Objects>();
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Mishap {
    ForbiddenResource,
    UnreachableServer,
}

struct Objects {
    cluster: Cluster,
    plane: ControlPlane,
    /// Belongs to an account that may not list ConfigMaps.
    limited_token: String,
}

impl Subject for Objects {
    /// The round in which one object of each resource was last changed.
    type State = [Option<String>; 2];
    type Mishap = Mishap;

    const SOURCE: &str = SOURCE;
    const MISHAPS: &[(Mishap, Effect)] = &[
        (Mishap::ForbiddenResource, Effect::Gap),
        (Mishap::UnreachableServer, Effect::Failure),
    ];

    fn start() -> Self {
        let plane = ControlPlane::start();
        for command in [
            "create namespace shop",
            "create configmap app -n shop",
            "create serviceaccount app -n shop",
            "create clusterrole limited --verb=get,list --resource=namespaces,serviceaccounts",
            "create clusterrolebinding limited --clusterrole=limited --serviceaccount=shop:app",
        ] {
            let _ = plane.kubectl(command).ok();
        }
        let limited_token = plane
            .kubectl("create token app -n shop")
            .ok()
            .text()
            .trim()
            .into();
        let mut cluster = Cluster::start();
        add_agent(&mut cluster);
        cluster.apply(&format!(
            "kind: Source\nname: {SOURCE}\nkubernetes: {{namespaces: [shop], resources: {RESOURCES:?}}}\n"
        ));
        Self {
            cluster,
            plane,
            limited_token,
        }
    }

    fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    fn write(&mut self, round: usize, mishap: Option<Mishap>) -> Self::State {
        let (port, token) = match mishap {
            None => (self.plane.port, None),
            Some(Mishap::ForbiddenResource) => (self.plane.port, Some(&self.limited_token[..])),
            Some(Mishap::UnreachableServer) => (free_port(), None),
        };
        self.plane
            .write_kubeconfig(&self.cluster.dir().join("prod.kubeconfig"), port, token);
        RESOURCES.map(|resource| {
            let _ = self
                .plane
                .kubectl(&format!(
                    "label --overwrite -n shop {resource}/app round=r{round}"
                ))
                .ok();
            Some(format!("r{round}"))
        })
    }

    fn read(&self, dir: &Path) -> Self::State {
        RESOURCES.map(|resource| {
            let object =
                fs::read_to_string(dir.join(format!("kubernetes/namespaces/shop/{resource}/app.yaml")))
                    .ok()?;
            let label = object
                .lines()
                .find_map(|line| line.trim().strip_prefix("round: "));
            label.map(|value| value.trim_matches(['"', '\'']).to_owned())
        })
    }
}
