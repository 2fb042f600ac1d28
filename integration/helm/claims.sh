# shellcheck shell=bash
# The tests of pods.sh for the contents of claims.

# create_volume NAME CLASS local|hostPath DIRECTORY
create_volume() {
    mkdir -p "$4"
    kubectl create --filename - <<TEXT
apiVersion: v1
kind: PersistentVolume
metadata: {name: $1}
spec:
  storageClassName: $2
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteOnce]
  $3: {path: $4}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [$NODE]}]}]}}
TEXT
}

# describe DIRECTORY
describe() { (cd "$1" && find . ! -name hooks -printf '%p %y %m %U:%G %n\n' | sort && find . -type f ! -name hooks -exec cksum {} + | sort); }

# The agent reads such a volume although no Pod mounts it.
test_local_path() {
    create_volume uploads local-path hostPath "${dir:?}/local-path/uploads"
    head -c 2000000 /dev/urandom >"$dir/local-path/uploads/image"
    kubectl create --namespace default --filename - <<TEXT
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: uploads}
spec: {storageClassName: local-path, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
TEXT
    wait_for prints Bound kubectl get persistentvolumeclaim uploads --namespace default --output 'jsonpath={.status.phase}'
    ctl backup run "$AGENT/cluster" --wait
    ctl cat "$AGENT/cluster" /claims/default/uploads/image | cmp - "$dir/local-path/uploads/image"
}

wait_for_application() { wait_for prints Running kubectl get pod app-0 --namespace "$1" --output 'jsonpath={.status.phase}'; }

# The volume `data` is outside `volumeDirs` and is mounted after the agent's start, so the agent needs the kubelet's mount.
test_round_trip() {
    create_volume data old local "$dir/disks/data"
    create_volume new-data new local "$dir/disks/new-data"
    create_volume new-uploads local-path hostPath "$dir/local-path/new-uploads"
    kubectl create --namespace default --filename - <<'TEXT'
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: app}
spec:
  selector: {matchLabels: {app: app}}
  template:
    metadata:
      labels: {app: app}
      annotations: {holdfast/pre-backup: echo pre >>/data/hooks, holdfast/post-backup: echo post >>/data/hooks}
    spec:
      securityContext: {runAsUser: 0}
      containers:
        - name: app
          image: localhost/holdfast-plain:latest
          imagePullPolicy: Never
          command: [sh, -c, 'ls /data /uploads; exec sleep infinity']
          volumeMounts: [{name: data, mountPath: /data}, {name: uploads, mountPath: /uploads}]
      volumes: [{name: uploads, persistentVolumeClaim: {claimName: uploads}}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {storageClassName: old, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
TEXT
    wait_for_application default
    kubectl exec --namespace default app-0 -- sh -c \
        'cd /data && mkdir -m 2750 sub && head -c 3000000 /dev/urandom >sub/table && ln sub/table link && chown -R 999:998 .'
    ctl backup run "$AGENT/cluster" --wait
    prints $'pre\npost' cat "$dir/disks/data/hooks"

    ctl restore "$AGENT/cluster" --into /tmp/kubeconfig --map-namespace default=copy --map-storage-class old=new \
        --helper-image localhost/holdfast-plain:latest
    wait_for_application copy
    diff <(describe "$dir/disks/data") <(describe "$dir/disks/new-data")
    diff <(describe "$dir/local-path/uploads") <(describe "$dir/local-path/new-uploads")
    prints pre cat "$dir/disks/new-data/hooks"
    # The application saw the files when it started.
    wait_for prints $'/data:\nhooks\nlink\nsub\n\n/uploads:\nimage' kubectl logs --namespace copy app-0
    wait_for prints pod/app-0 kubectl get pods --namespace copy --output name
}
