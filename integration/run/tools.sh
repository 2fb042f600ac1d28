# shellcheck shell=bash
# Installs the tools that the other parts need. Sourced by integration/run.sh.

apt_updated=no
has_grpc_clients=no

# In a terminal, sudo may ask for a password.
as_root() {
    if [ "$(id -u)" = 0 ]; then
        "$@"
    elif command -v sudo >/dev/null && { sudo -n true 2>/dev/null || [ -t 2 ]; }; then
        sudo --preserve-env=DEBIAN_FRONTEND "$@"
    else
        fail "needs root for: $*. Start again as root, or in a terminal as a user who may use sudo."
    fi
}

# need COMMAND PACKAGE: installs PACKAGE if COMMAND is missing.
need() {
    command -v "$1" >/dev/null && return
    [ "$install" = yes ] || fail "$1 is missing (Debian package $2), and --no-install was given"
    command -v apt-get >/dev/null || fail "$1 is missing and there is no apt-get: install it and start again"
    if [ "$apt_updated" = no ]; then
        echo "+ apt-get update"
        as_root apt-get update -qq
        apt_updated=yes
    fi
    echo "+ apt-get install $2"
    as_root apt-get install -y -qq --no-install-recommends "$2" >/dev/null ||
        fail "the package $2 could not be installed; CONTRIBUTING.md lists the requirements"
}

need_rust() {
    command -v cargo >/dev/null || [ ! -x "$HOME/.cargo/bin/cargo" ] || PATH=$HOME/.cargo/bin:$PATH
    command -v cargo >/dev/null || fail "cargo is missing: install Rust (https://rustup.rs) and start again"
}

# need_rust_component SUBCOMMAND COMPONENT
need_rust_component() {
    cargo "$1" --version >/dev/null 2>&1 && return
    command -v rustup >/dev/null || fail "cargo $1 is missing: install that component of Rust and start again"
    [ "$install" = yes ] || fail "cargo $1 is missing, and --no-install was given"
    echo "+ rustup component add $2"
    rustup component add "$2"
}

# Only nextest applies the limits on concurrent tests in .config/nextest.toml. Debian 12 has no package of it.
need_nextest() {
    local tools=$CARGO_TARGET_DIR/tools/nextest
    PATH=$PATH:$tools/bin
    cargo nextest --version >/dev/null 2>&1 && return
    [ "$install" = yes ] || fail "cargo-nextest is missing, and --no-install was given"
    if command -v micromamba >/dev/null &&
        micromamba create -q -y -p "$tools" --override-channels -c conda-forge "cargo-nextest=$NEXTEST_VERSION"; then
        return
    fi
    # An unoptimised build is much quicker, and the runner mostly waits.
    step "install cargo-nextest" env -u CARGO_TARGET_DIR -u RUSTC_WORKSPACE_WRAPPER CARGO_PROFILE_DEV_DEBUG=false \
        cargo install cargo-nextest --version "=$NEXTEST_VERSION" --locked --debug --root "$tools"
}

# The power-cut tests mount a FUSE file system. A root directory created by debootstrap lacks the device node.
need_fuse() {
    need fusermount3 fuse3
    [ -e /dev/fuse ] && return
    echo "+ mknod /dev/fuse"
    as_root mknod -m 666 /dev/fuse c 10 229 || true
}

# The tests start their own servers as the user that the package creates. A temporary setting keeps the package from
# creating and starting a default cluster.
need_postgres() {
    local initdb=/usr/lib/postgresql/15/bin/initdb setting=/etc/postgresql-common/createcluster.d/holdfast.conf
    if [ ! -x "$initdb" ] && [ "$install" = yes ]; then
        echo "+ disable the package's default cluster during its installation: $setting"
        as_root mkdir -p "${setting%/*}"
        echo "create_main_cluster = false" | as_root tee "$setting" >/dev/null
        (
            trap 'as_root rm -f "$setting"' EXIT
            need "$initdb" postgresql-15
        )
    fi
    need "$initdb" postgresql-15
    need runuser util-linux
}

# The isolation tests use it as an extension whose jobs reach outside the server.
need_pg_cron() {
    [ -f /usr/lib/postgresql/15/lib/pg_cron.so ] || need /usr/lib/postgresql/15/lib/pg_cron.so postgresql-15-cron
}

# Its migrations run against a database whose logical stream is stored.
need_django() {
    [ -d /usr/lib/python3/dist-packages/django ] || need /usr/lib/python3/dist-packages/django python3-django
    [ -d /usr/lib/python3/dist-packages/psycopg2 ] || need /usr/lib/python3/dist-packages/psycopg2 python3-psycopg2
}

# The test of recurring jobs uses it to move a server's clock through a day.
need_faketime() {
    local library
    library=/usr/lib/$(uname -m)-linux-gnu/faketime/libfaketime.so.1
    [ -f "$library" ] || need "$library" libfaketime
}

# Unpacked into the target directory, because installing the package would start a server.
need_prometheus() {
    command -v promtool >/dev/null && command -v prometheus >/dev/null && return
    local tools=$CARGO_TARGET_DIR/tools/prometheus
    if [ ! -x "$tools/usr/bin/promtool" ]; then
        [ "$install" = yes ] || fail "prometheus is missing (Debian package prometheus), and --no-install was given"
        need dpkg-deb dpkg
        [ "$apt_updated" = yes ] || as_root apt-get update -qq
        apt_updated=yes
        mkdir -p "$tools"
        echo "+ apt-get download prometheus"
        (cd "$tools" && apt-get download -qq prometheus && dpkg-deb -x prometheus_*.deb . && rm prometheus_*.deb)
    fi
    PATH=$tools/usr/bin:$PATH
}

# Unpacked for the same reason. Only its dependencies are installed.
need_pgbouncer() {
    local tools=$CARGO_TARGET_DIR/tools/pgbouncer
    PATH=$PATH:$tools/usr/sbin
    pgbouncer --version >/dev/null 2>&1 && return
    [ "$install" = yes ] || fail "pgbouncer is missing (Debian package pgbouncer), and --no-install was given"
    [ "$apt_updated" = yes ] || as_root apt-get update -qq
    apt_updated=yes
    mkdir -p "$tools"
    echo "+ apt-get download pgbouncer"
    (cd "$tools" && apt-get download -qq pgbouncer && mv pgbouncer_*.deb package.deb && dpkg-deb -x package.deb .)
    as_root apt-get satisfy -y -qq --no-install-recommends "$(dpkg-deb -f "$tools/package.deb" Depends)" >/dev/null
}

# Unpacked, because installing the package would start an SSH server on this machine.
need_sshd() {
    local tools=$CARGO_TARGET_DIR/tools/sshd
    need ssh openssh-client
    PATH=$PATH:$tools/usr/sbin
    if ! command -v sshd >/dev/null; then
        [ "$install" = yes ] || fail "sshd is missing (Debian package openssh-server), and --no-install was given"
        [ "$apt_updated" = yes ] || as_root apt-get update -qq
        apt_updated=yes
        mkdir -p "$tools"
        echo "+ apt-get download openssh-server"
        (cd "$tools" && apt-get download -qq openssh-server && mv openssh-server_*.deb package.deb)
        as_root apt-get satisfy -y -qq --no-install-recommends "$(dpkg-deb -f "$tools/package.deb" Depends)" >/dev/null
        dpkg-deb -x "$tools/package.deb" "$tools"
    fi
    # A server that root starts needs this user for privilege separation.
    [ "$(id -u)" != 0 ] || id sshd >/dev/null 2>&1 || useradd --system --no-create-home --shell /usr/sbin/nologin sshd
}

# The package redis-server starts a system service. Its executable is only a link to one in redis-tools.
need_redis() {
    need redis-cli redis-tools
    command -v redis-server >/dev/null && return
    need redis-check-rdb redis-tools
    [ "$install" = yes ] || fail "redis-server is missing, and --no-install was given"
    # Restores run the server as an unprivileged user, who may be unable to enter the target directory.
    echo "+ link /usr/local/bin/redis-server"
    as_root ln -s "$(command -v redis-check-rdb)" /usr/local/bin/redis-server
}

# Patroni and etcd run as the servers' user, who may be unable to enter root's target directory. etcd is unpacked, because
# installing its package would start a server.
need_patroni() {
    local tools=$CARGO_TARGET_DIR/tools/patroni-$PATRONI_VERSION
    if [ "$(id -u)" = 0 ]; then tools=/usr/local/lib/holdfast-tests/patroni-$PATRONI_VERSION; fi
    PATH=$PATH:$tools/bin:$tools/etcd/usr/bin
    [ -x "$tools/etcd/usr/bin/etcd" ] && return
    [ "$install" = yes ] || fail "$tools is missing, and --no-install was given"
    need virtualenv virtualenv
    (
        umask 022
        virtualenv -q --python /usr/bin/python3 "$tools"
        step "install Patroni" "$tools/bin/pip" install -q "patroni[etcd3,psycopg2-binary]==$PATRONI_VERSION"
        unpack_packages "$tools/etcd" etcd-server || fail "the package etcd-server could not be downloaded"
    )
}

# Installs S3 and Azure servers in the target directory. Unlike moto, MinIO checks signatures, but Debian does not have it.
need_object_servers() {
    local tools=$CARGO_TARGET_DIR/tools
    PATH=$PATH:$tools/minio/bin:$tools/moto/bin:$tools/azurite/node_modules/.bin
    if ! command -v minio >/dev/null && [ "$install" = yes ] && command -v micromamba >/dev/null; then
        echo "+ micromamba create minio-server"
        micromamba create -q -y -p "$tools/minio" --override-channels -c conda-forge "minio-server=$MINIO_VERSION" || echo "MinIO is not available; using moto"
    fi
    if ! command -v minio >/dev/null && ! command -v moto_server >/dev/null; then
        [ "$install" = yes ] || fail "minio or moto_server is missing, and --no-install was given"
        need virtualenv virtualenv
        virtualenv -q "$tools/moto"
        step "install moto" "$tools/moto/bin/pip" install -q "moto[s3]==$MOTO_VERSION" flask flask-cors
    fi
    if ! command -v azurite-blob >/dev/null; then
        [ "$install" = yes ] || fail "azurite-blob is missing (npm package azurite), and --no-install was given"
        need npm npm
        step "install azurite" npm install --silent --no-audit --no-fund --ignore-scripts --prefix "$tools/azurite" \
            "azurite@$AZURITE_VERSION"
    fi
}

# Third-party gRPC clients and the Python linters. Debian has neither grpcurl nor ruff. Fails if they cannot be installed.
fetch_grpc_clients() {
    local tools=$CARGO_TARGET_DIR/tools/grpc-clients
    if [ ! -x "$tools/bin/grpcurl" ]; then
        { [ "$install" = yes ] && command -v micromamba >/dev/null; } || return 1
        echo "+ micromamba create grpcurl grpcio ruff mypy"
        micromamba create -q -y -p "$tools" --override-channels -c conda-forge \
            grpcurl=1.9 grpcio=1.78 grpcio-tools=1.78 ruff=0.16 mypy=1.20 types-protobuf || return 1
    fi
    need jq jq
    PATH=$PATH:$tools/bin
    export HOLDFAST_PYTHON=$tools/bin/python
}

need_for_root_tests() {
    need_fuse
    need mkfs.ext4 e2fsprogs
    need mount mount
    # Network namespaces for partitions between controllers.
    need ip iproute2
    # Targets that ignore case, and that refuse modes.
    need lowntfs-3g ntfs-3g
    need bindfs bindfs
    # The packages are built and installed under a real systemd.
    need help2man help2man
    need dpkg-shlibdeps dpkg-dev
    need /lib/systemd/systemd systemd
    need pgrep procps
    # The first-day tutorial answers prompts, and installs Debian's Redis service on a test host.
    need expect expect
    export HOLDFAST_REDIS_PACKAGE=$CARGO_TARGET_DIR/tools/redis-server.deb
    if [ ! -f "$HOLDFAST_REDIS_PACKAGE" ]; then
        [ "$install" = yes ] || fail "$HOLDFAST_REDIS_PACKAGE is missing, and --no-install was given"
        [ "$apt_updated" = yes ] || apt-get update -qq
        apt_updated=yes
        mkdir -p "$CARGO_TARGET_DIR/tools"
        echo "+ apt-get download redis-server"
        (cd "$CARGO_TARGET_DIR/tools" && apt-get download -qq redis-server && mv redis-server_*.deb "$HOLDFAST_REDIS_PACKAGE")
    fi
}

# The packages that the hosts of same-host.sh and different-host.sh install from a local repository. Some depend on the exact
# version of an installed package, so they are downloaded again when that changes.
need_host_packages() {
    local packages=(memcached nginx nginx-common openssh-server redis-server) dependencies installed
    need cron cron
    need nft nftables
    need iptables-save iptables
    need jq jq
    export HOLDFAST_HOST_PACKAGES=$CARGO_TARGET_DIR/tools/host-packages
    installed=$(dpkg-query --show openssh-client redis-tools)
    [ "$(cat "$HOLDFAST_HOST_PACKAGES/installed" 2>/dev/null)" = "$installed" ] && return
    [ "$install" = yes ] || fail "$HOLDFAST_HOST_PACKAGES is missing or outdated, and --no-install was given"
    [ "$apt_updated" = yes ] || apt-get update -qq
    apt_updated=yes
    mapfile -t dependencies < <(apt-get install --simulate --no-install-recommends "${packages[@]}" | awk '$1 == "Inst" { print $2 }')
    rm -rf "$HOLDFAST_HOST_PACKAGES"
    mkdir -p "$HOLDFAST_HOST_PACKAGES"
    echo "+ apt-get download ${packages[*]}"
    env -C "$HOLDFAST_HOST_PACKAGES" apt-get download -qq "${packages[@]}" "${dependencies[@]}"
    echo "$installed" >"$HOLDFAST_HOST_PACKAGES/installed"
}

need_for_all_tests() {
    need_nextest
    if [ "$(id -u)" = 0 ]; then need_for_root_tests; fi
    # Independent tools that restores of metadata are compared with.
    need rsync rsync
    need setfacl acl
    need setcap libcap2-bin
    need getfattr attr
    need chattr e2fsprogs
    need_postgres
    need_pg_cron
    need_django
    need_faketime
    need_pgbouncer
    need_patroni
    need_sshd
    need_redis
    if [ "$(id -u)" = 0 ]; then need_host_packages; fi
    need sqlite3 sqlite3
    need python3 python3
    need logrotate logrotate
    need zstd zstd
    need xz xz-utils
    need /lib/systemd/systemd-journal-remote systemd-journal-remote
    need_prometheus
    need_object_servers
    if fetch_grpc_clients; then has_grpc_clients=yes; fi
}
