//! A stand-in for the scheduler, two provisioners and the kubelets of the nodes `n1` and `n2`. It needs root.
//!
//! No container runs. Volumes appear in the kubelet's directory layout below `DIR/NODE`, and a command runs on this host
//! in a directory in which the Pod's volumes are mounted. `integration/helm.sh` has the test with a real kubelet.

use holdfast_integration::harness::kubernetes::ControlPlane;
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    fs,
    io::Write as _,
    net::{TcpListener, TcpStream},
    os::unix::fs::{PermissionsExt as _, chown},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};
use tokio_rustls::rustls::{self, pki_types::PrivatePkcs8KeyDer};
use tokio_tungstenite::tungstenite::{
    self, Message,
    handshake::server::{Request, Response},
};

pub(super) struct Nodes {
    pub state: Arc<State>,
    watch: Child,
}

pub(super) struct State {
    dir: PathBuf,
    kubeconfig: PathBuf,
    /// The running Pods and their volumes' names, by `NAMESPACE/NAME`.
    pods: Mutex<BTreeMap<String, (Value, Vec<String>)>>,
    /// The present directory of each volume.
    volumes: Mutex<BTreeMap<String, PathBuf>>,
    /// The entries of the volumes when the last Pod other than a helper was started, by `NAMESPACE/CLAIM`.
    pub seen_at_start: Mutex<BTreeMap<String, usize>>,
    /// Whether the connection of the next command with input is lost before the command has synced it.
    pub cuts_input: AtomicBool,
    /// Whether new volumes already have a file.
    pub provisions_used_volumes: AtomicBool,
}

impl Nodes {
    pub fn start(plane: &ControlPlane, dir: &Path) -> Self {
        let state = Arc::new(State {
            dir: dir.into(),
            kubeconfig: plane.path("kubeconfig"),
            pods: Mutex::default(),
            volumes: Mutex::default(),
            seen_at_start: Mutex::default(),
            cuts_input: false.into(),
            provisions_used_volumes: false.into(),
        });
        let port = serve_commands(Arc::clone(&state));
        for name in ["n1", "n2"] {
            let status = json!({
                "addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
                "daemonEndpoints": {"kubeletEndpoint": {"Port": port}},
            });
            state.send(
                "create -f -",
                &json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "status": status}),
            );
        }
        for name in ["local-path", "csi"] {
            let class = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": name},
                "provisioner": "example.com/test", "volumeBindingMode": "WaitForFirstConsumer"});
            state.send("create -f -", &class);
        }
        let mut watch = state
            .kubectl("get pods --all-namespaces --watch --output-watch-events -o json")
            .spawn()
            .unwrap();
        let (events, shared) = (
            std::io::BufReader::new(watch.stdout.take().unwrap()),
            Arc::clone(&state),
        );
        std::thread::spawn(move || {
            for event in serde_json::Deserializer::from_reader(events)
                .into_iter::<Value>()
                .map_while(Result::ok)
            {
                let pod = &event["object"];
                if event["type"] == "ADDED" {
                    shared.start_pod(pod);
                } else if pod["metadata"]["deletionTimestamp"].is_string() {
                    shared.stop_pod(pod);
                }
            }
        });
        Self { state, watch }
    }

    /// The present directory of a claim's volume. `claim` is `NAMESPACE/NAME`.
    pub fn dir_of(&self, claim: &str) -> PathBuf {
        let (namespace, name) = claim.split_once('/').unwrap();
        let claim = self.state.claim(namespace, name).unwrap();
        self.state.volumes.lock().unwrap()[text(&claim["spec"]["volumeName"])].clone()
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        let _ = self.watch.kill();
        let _ = self.watch.wait();
    }
}

impl State {
    fn kubectl(&self, arguments: &str) -> Command {
        let mut command = Command::new("kubectl");
        command
            .arg("--kubeconfig")
            .arg(&self.kubeconfig)
            .args(arguments.split(' '));
        command.env("HOME", &self.dir).stdout(Stdio::piped());
        command
    }

    fn send(&self, arguments: &str, body: &Value) {
        let mut child = self.kubectl(arguments).stdin(Stdio::piped()).spawn().unwrap();
        child
            .stdin
            .take()
            .unwrap()
            .write_all(body.to_string().as_bytes())
            .unwrap();
        assert!(child.wait_with_output().unwrap().status.success(), "{arguments}");
    }

    fn claim(&self, namespace: &str, name: &str) -> Option<Value> {
        let output = self
            .kubectl(&format!(
                "get pvc --ignore-not-found -n {namespace} {name} -o json"
            ))
            .output();
        serde_json::from_slice(&output.unwrap().stdout).ok()
    }

    /// A Pod whose claim does not exist stays pending.
    fn start_pod(&self, pod: &Value) {
        let (metadata, spec) = (&pod["metadata"], &pod["spec"]);
        let (namespace, name) = (text(&metadata["namespace"]), text(&metadata["name"]));
        let claims = claim_volumes(pod).map(|(_, claim)| self.claim(namespace, claim));
        let Some(claims) = claims.collect::<Option<Vec<_>>>() else {
            return;
        };
        let node = [
            "/nodeSelector/kubernetes.io~1hostname",
            "/affinity/nodeAffinity/requiredDuringSchedulingIgnoredDuringExecution/nodeSelectorTerms/0/matchFields/0/values/0",
        ];
        let node = node
            .into_iter()
            .find_map(|pointer| spec.pointer(pointer)?.as_str())
            .unwrap_or("n1");
        let binding = json!({"apiVersion": "v1", "kind": "Binding", "metadata": {"name": name}, "target": {"name": node}});
        self.send(&format!("create -n {namespace} -f -"), &binding);
        let mut names = Vec::new();
        for claim in &claims {
            let volume = self.provision(claim, node);
            if claim["spec"]["storageClassName"] == "csi" {
                let pod_dir = self
                    .dir
                    .join(node)
                    .join("var/lib/kubelet/pods")
                    .join(text(&metadata["uid"]));
                self.attach(
                    &volume,
                    pod_dir.join(format!("volumes/kubernetes.io~csi/{volume}/mount")),
                );
            }
            let dir = self.volumes.lock().unwrap()[&volume].clone();
            if let Some(group) = spec["securityContext"]["fsGroup"].as_u64() {
                chown(&dir, None, Some(group.try_into().unwrap())).unwrap();
                fs::set_permissions(&dir, fs::Permissions::from_mode(0o2775)).unwrap();
            }
            if !name.starts_with("holdfast-restore-") {
                let claim = format!("{namespace}/{}", text(&claim["metadata"]["name"]));
                self.seen_at_start
                    .lock()
                    .unwrap()
                    .insert(claim, fs::read_dir(dir).unwrap().count());
            }
            names.push(volume);
        }
        self.pods
            .lock()
            .unwrap()
            .insert(format!("{namespace}/{name}"), (pod.clone(), names));
        let container = json!({"name": spec["containers"][0]["name"], "state": {"running": {}}});
        let status = json!({"phase": "Running", "startTime": metadata["creationTimestamp"], "containerStatuses": [container]});
        self.send(
            &format!("patch pod -n {namespace} {name} --subresource status --patch-file /dev/stdin"),
            &json!({"status": status}),
        );
    }

    fn stop_pod(&self, pod: &Value) {
        let (namespace, name) = (
            text(&pod["metadata"]["namespace"]),
            text(&pod["metadata"]["name"]),
        );
        if self
            .pods
            .lock()
            .unwrap()
            .remove(&format!("{namespace}/{name}"))
            .is_some()
        {
            let deletion =
                format!("delete pod -n {namespace} {name} --force --wait=false --ignore-not-found");
            self.kubectl(&deletion).output().unwrap();
        }
    }

    /// Returns the name of the claim's volume, which is created if necessary.
    fn provision(&self, claim: &Value, node: &str) -> String {
        let (metadata, class) = (&claim["metadata"], &claim["spec"]["storageClassName"]);
        let name = format!("pvc-{}", text(&metadata["uid"]));
        if self.volumes.lock().unwrap().contains_key(&name) {
            return name;
        }
        let path = format!("opt/local-path/{name}");
        let dir = self.dir.join(node).join(&path);
        fs::create_dir_all(&dir).unwrap();
        if self.provisions_used_volumes.load(Ordering::Relaxed) {
            fs::write(dir.join("other"), "kept").unwrap();
        }
        self.volumes.lock().unwrap().insert(name.clone(), dir);
        let reference =
            json!({"namespace": metadata["namespace"], "name": metadata["name"], "uid": metadata["uid"]});
        let mut spec = json!({"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "storageClassName": class,
            "persistentVolumeReclaimPolicy": "Delete", "claimRef": reference});
        if class == "csi" {
            spec["csi"] = json!({"driver": "test.example.com", "volumeHandle": name});
        } else {
            let rule = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [node]});
            spec["hostPath"] = json!({"path": format!("/{path}")});
            spec["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}});
        }
        // The annotation keeps the controller manager from deleting a released volume itself.
        let own =
            json!({"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": "example.com/test"}});
        self.send(
            "create -f -",
            &json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": own, "spec": spec}),
        );
        let (namespace, claim) = (text(&metadata["namespace"]), text(&metadata["name"]));
        let bound =
            format!("wait --for jsonpath={{.status.phase}}=Bound --timeout 120s -n {namespace} pvc/{claim}");
        assert!(self.kubectl(&bound).output().unwrap().status.success());
        name
    }

    #[allow(clippy::disallowed_methods, reason = "the test needs no durability")]
    fn attach(&self, volume: &str, mount: PathBuf) {
        fs::create_dir_all(mount.parent().unwrap()).unwrap();
        let mut volumes = self.volumes.lock().unwrap();
        fs::rename(&volumes[volume], &mount).unwrap();
        volumes.insert(volume.into(), mount);
    }

    /// Builds the command of a request for `/exec/NAMESPACE/POD/CONTAINER`. Paths below `/claims` become relative.
    fn command(&self, target: &str, root: &Path) -> Command {
        let (path, query) = target.split_once('?').unwrap();
        let name = path.strip_prefix("/exec/").unwrap().rsplit_once('/').unwrap().0;
        let (pod, volumes) = self.pods.lock().unwrap()[name].clone();
        let mut script = String::new();
        for ((name, _), volume) in claim_volumes(&pod).zip(volumes) {
            let mut mounts = pod["spec"]["containers"][0]["volumeMounts"]
                .as_array()
                .unwrap()
                .iter();
            let point = text(&mounts.find(|mount| mount["name"] == name).unwrap()["mountPath"]);
            let dir = &self.volumes.lock().unwrap()[&volume];
            script += &format!("mkdir -p .{point} && mount --bind {dir:?} .{point} && ");
        }
        let id = |key: &str| pod["spec"]["securityContext"][key].as_u64().unwrap_or(0);
        let (user, group, extra) = (id("runAsUser"), id("runAsGroup"), id("fsGroup"));
        script += &format!("exec setpriv --reuid {user} --regid {group} --groups {extra} \"$@\"");
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "sh", "-c", &script, "sh"])
            .current_dir(root);
        for argument in query.split('&').filter_map(|pair| pair.strip_prefix("command=")) {
            let argument = argument.replace('+', " ");
            let argument = percent_encoding::percent_decode_str(&argument)
                .decode_utf8()
                .unwrap();
            command.arg(&argument[usize::from(argument.starts_with("/claims"))..]);
        }
        command
    }

    /// Answers one request in the protocol `v5.channel.k8s.io`.
    #[allow(clippy::result_large_err, reason = "the library defines the type")]
    fn run_command(&self, stream: rustls::StreamOwned<rustls::ServerConnection, TcpStream>) -> Option<()> {
        let mut target = String::new();
        let accept = |request: &Request, mut response: Response| {
            target = request.uri().to_string();
            response
                .headers_mut()
                .insert("sec-websocket-protocol", "v5.channel.k8s.io".parse().unwrap());
            Ok(response)
        };
        let mut socket = tungstenite::accept_hdr(stream, accept).ok()?;
        let root = tempfile::tempdir().unwrap();
        fs::set_permissions(root.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let mut command = self.command(&target, root.path());
        let mut child = command
            .stdin(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let (mut stdin, has_input) = (child.stdin.take().unwrap(), target.contains("input=1"));
        let is_cut = has_input && self.cuts_input.swap(false, Ordering::Relaxed);
        while let Some(data) = has_input.then(|| socket.read().map(Message::into_data).unwrap_or_default()) {
            if data.first() != Some(&0) || stdin.write_all(&data[1..]).is_err() {
                break;
            }
        }
        drop(stdin);
        let output = child.wait_with_output().unwrap();
        let status = match output.status.code()? {
            // The API server reports success if it loses its connection to the node.
            code if code == 0 || is_cut => json!({"status": "Success"}),
            code => {
                json!({"status": "Failure", "details": {"causes": [{"reason": "ExitCode", "message": code.to_string()}]}})
            }
        };
        for (channel, data) in [(2, output.stderr), (3, status.to_string().into_bytes())] {
            socket
                .send(Message::binary([vec![channel], data].concat()))
                .ok()?;
        }
        while socket.read().is_ok() {}
        Some(())
    }
}

fn serve_commands(state: Arc<State>) -> u16 {
    let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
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
            let (state, connection) = (
                Arc::clone(&state),
                rustls::ServerConnection::new(Arc::clone(&config)).unwrap(),
            );
            std::thread::spawn(move || state.run_command(rustls::StreamOwned::new(connection, client)));
        }
    });
    port
}

/// The Pod's volumes that are claims, as the names of the volume and of the claim.
fn claim_volumes(pod: &Value) -> impl Iterator<Item = (&str, &str)> {
    let volumes = pod["spec"]["volumes"].as_array().into_iter().flatten();
    volumes.filter_map(|volume| {
        Some((
            text(&volume["name"]),
            volume["persistentVolumeClaim"]["claimName"].as_str()?,
        ))
    })
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}
