# shellcheck shell=bash
# Tests with other servers and real third-party software, for --long. Sourced by integration/run.sh.

# Each of these parts is run by the function `test_PART`, or by `test_postgres_version`.
readonly LONG_PARTS=(
    doc-examples slow-commands slow-postgres patroni postgres-{13,14,16,17,18,19} replay redis-versions gitea containers kubernetes
    helm collector s3-gateways packaged-servers volumes applications browser release
)

test_doc_examples() {
    resumable_step "documentation tests" cargo test --workspace --locked --doc
}

test_slow_commands() {
    # Unlike mariadb-server, these packages install no system service.
    need /usr/sbin/mariadbd mariadb-server-core
    need mariadb-dump mariadb-client
    NEXTEST_TEST_THREADS=1 end_to_end "MariaDB and a large stream" --ignored sources::commands::
}

# fetch_postgres VERSION DIR: installs that version in DIR/bin. Fails if it is not available.
fetch_postgres() {
    [ -x "/usr/lib/postgresql/$1/bin/initdb" ] && return
    [ "$install" = yes ] || return 1
    if [ "$1" != 19 ]; then
        command -v micromamba >/dev/null && micromamba create -q -y -p "$2" --override-channels -c conda-forge "postgresql=$1"
        return
    fi
    command -v npm >/dev/null && [ "$(uname -m)" = x86_64 ] && mkdir "$2.npm" && (
        cd "$2.npm" && tar xzf "$(npm pack --silent "$POSTGRES_19")" && cd package &&
            node -e 'for (const l of require("./native/pg-symlinks.json")) fs.linkSync(l.source, l.target)' && mv native "$2"
    )
}

test_slow_postgres() {
    end_to_end "dropped objects, a frozen agent, a day of deploys and 500 increments" \
        --ignored recovery::undo::schema:: postgres::continuous::{wal_bound,day}:: postgres::increments::restore_time_
}

# One of these tests measures times, so they run one at a time.
test_patroni() {
    NEXTEST_TEST_THREADS=1 end_to_end "failovers of Patroni" --ignored postgres::replicated::
}

# use_postgres_versions VERSION…: installs them for this part, in a directory that the servers' user can read.
use_postgres_versions() {
    local version
    HOLDFAST_POSTGRES_DIR=$(mktemp -d)
    export HOLDFAST_POSTGRES_DIR
    trap 'rm -rf "$HOLDFAST_POSTGRES_DIR"' EXIT
    chmod 755 "$HOLDFAST_POSTGRES_DIR"
    for version; do
        fetch_postgres "$version" "$HOLDFAST_POSTGRES_DIR/$version" && continue
        not_tested "PostgreSQL $version" "it could not be installed (that takes micromamba, for 19 npm)"
        return 1
    done
}

test_postgres_version() {
    local version=$1 tests=("postgres::versions::version_$1" _in_other_versions recovery::undo::schema::)
    use_postgres_versions "$version" || return 0
    # The slowest comparisons cover only the oldest and the newest released version.
    case $version in
        13 | 18) tests+=("postgres::continuous::property::version_${version}_") ;;
        *) tests+=(--skip recovery::undo::twin::) ;;
    esac
    case $version in 13 | 17 | 18 | 19) tests+=("postgres::increments::property::version_$version") ;; esac
    if [ "$version" = 18 ]; then tests+=(postgres::increments::replication::); fi
    # The npm package has only the server's programs.
    if [[ ! -x $HOLDFAST_POSTGRES_DIR/$version/bin/pg_dump && ! -x /usr/lib/postgresql/$version/bin/pg_dump ]]; then
        not_tested "dumps, dropped objects and a day of events in PostgreSQL $version" \
            "they need its pg_dump; install postgresql-$version from the PostgreSQL project's Apt repository"
        tests+=(--skip postgres::dump:: --skip recovery::events::day:: --skip recovery::undo::schema::)
    fi
    HOLDFAST_POSTGRES_VERSION=$version end_to_end "PostgreSQL $version" --include-ignored "${tests[@]}"
    if [ "$version" = 18 ]; then
        PATH=$HOLDFAST_POSTGRES_DIR/18/bin:$PATH HOLDFAST_POSTGRES_VERSION=18 end_to_end "failovers of PostgreSQL 18" \
            postgres::replicated::histories::every_time_
    fi
}

test_replay() {
    use_postgres_versions 13 16 18 || return 0
    end_to_end "replay in PostgreSQL 13, 16 and 18" --ignored the_oldest_and_newest_versions_are_replayed
}

# Repeats the Redis tests with newer servers. Valkey also installs itself as redis-server.
test_redis_versions() {
    servers=$(mktemp -d)
    trap 'rm -rf "$servers"' EXIT
    chmod 755 "$servers"
    for package in redis-server=8 valkey-server=9; do
        prefix=$servers/${package%=*}
        if [ "$install" = yes ] && command -v micromamba >/dev/null &&
            micromamba create -q -y -p "$prefix" --override-channels -c conda-forge "$package"; then
            PATH=$prefix/bin:$PATH end_to_end "$package" --include-ignored redis::
        else
            not_tested "$package" "it could not be installed with micromamba"
        fi
    done
}

# Repeats the Git tests with a current Git, and adds the one that needs Gitea and git-lfs.
test_gitea() {
    prefix=$(mktemp -d)
    trap 'rm -rf "$prefix"' EXIT
    chmod 755 "$prefix"
    if [ "$install" = yes ] && command -v micromamba >/dev/null &&
        micromamba create -q -y -p "$prefix/env" --override-channels -c conda-forge gitea git-lfs; then
        need ssh-keygen openssh-client
        PATH=$prefix/env/bin:$PATH end_to_end "Gitea" --include-ignored git::
    else
        not_tested "Gitea" "it could not be installed with micromamba"
    fi
}

# Installs a control plane and Helm for this part.
use_kubernetes() {
    local prefix=$CARGO_TARGET_DIR/tools/kubernetes-1.34
    if ! { [ -d "$prefix/bin" ] || { [ "$install" = yes ] && command -v micromamba >/dev/null &&
        micromamba create -q -y -p "$prefix" --override-channels -c conda-forge \
            kubernetes-server=1.34 kubernetes-client=1.34 etcd kubernetes-helm=4; }; }; then
        not_tested "$current_part" "Kubernetes could not be installed with micromamba"
        return 1
    fi
    need openssl openssl
    PATH=$prefix/bin:$PATH
}

# Runs the tests that need a control plane, one at a time, and checks the build without the Kubernetes client.
test_kubernetes() {
    resumable_step "build without Kubernetes" \
        cargo clippy --locked --no-default-features -p holdfast-agent -p holdfastctl -- -D warnings
    use_kubernetes || return 0
    NEXTEST_TEST_THREADS=1 end_to_end "Kubernetes" --ignored kubernetes:: anomalies::kubernetes_
}

test_browser() {
    local axe=$CARGO_TARGET_DIR/tools/axe-core-$AXE_CORE_VERSION
    local -x HOLDFAST_AXE=$axe/node_modules/axe-core/axe.min.js
    need chromium chromium
    need chromedriver chromium-driver
    if ! { [ -f "$HOLDFAST_AXE" ] || { [ "$install" = yes ] && command -v npm >/dev/null &&
        npm install --silent --no-audit --no-fund --ignore-scripts --prefix "$axe" "axe-core@$AXE_CORE_VERSION"; }; }; then
        not_tested "console in Chromium" "axe-core could not be installed with npm"
        return
    fi
    NEXTEST_TEST_THREADS=1 end_to_end "console in Chromium" --ignored console::browser:: --skip single_sign_on::
    test_single_sign_on
}

# Signs in to the shared console through oauth2-proxy and an OpenID Connect provider.
test_single_sign_on() {
    local proxy=$CARGO_TARGET_DIR/tools/oauth2-proxy-$OAUTH2_PROXY_VERSION
    local provider=$CARGO_TARGET_DIR/tools/oidc-provider-$OIDC_PROVIDER_VERSION
    if { [ -d "$proxy/bin" ] || { [ "$install" = yes ] && command -v micromamba >/dev/null &&
        micromamba create -q -y -p "$proxy" --override-channels -c conda-forge "oauth2-proxy=$OAUTH2_PROXY_VERSION"; }; } &&
        { [ -d "$provider/node_modules/oidc-provider" ] || { [ "$install" = yes ] && command -v npm >/dev/null &&
            npm install --silent --no-audit --no-fund --ignore-scripts --prefix "$provider" "oidc-provider@$OIDC_PROVIDER_VERSION"; }; }; then
        PATH=$proxy/bin:$PATH NODE_PATH=$provider/node_modules end_to_end "single sign-on" --ignored console::browser::single_sign_on::
    else
        not_tested "single sign-on" "oauth2-proxy and oidc-provider could not be installed with micromamba and npm"
    fi
}

# Sends the trace of a failed backup through Rotel, an OpenTelemetry collector that its makers publish on PyPI.
test_collector() {
    local tools=$CARGO_TARGET_DIR/tools/rotel-$ROTEL_VERSION
    if [ ! -x "$tools/packages/rotel/rotel-agent" ]; then
        [ "$install" = yes ] || fail "Rotel is missing, and --no-install was given"
        need virtualenv virtualenv
        virtualenv -q "$tools"
        step "install Rotel" "$tools/bin/pip" install -q --target "$tools/packages" "rotel==$ROTEL_VERSION"
    fi
    PATH=$tools/packages/rotel:$PATH end_to_end "Rotel" --ignored monitoring::traces::
}

# Repeats the store contract and a recovery on other S3 implementations.
test_s3_gateways() {
    local package prefix
    for package in seaweedfs=4.18 rclone=1.73 garage=2.2; do
        prefix=$CARGO_TARGET_DIR/tools/${package/=/-}
        if [ -d "$prefix/bin" ] || { [ "$install" = yes ] && command -v micromamba >/dev/null &&
            micromamba create -q -y -p "$prefix" --override-channels -c conda-forge "$package"; }; then
            PATH=$prefix/bin:$PATH end_to_end "$package" --ignored "::${package%=*}_"
        else
            not_tested "$package" "it could not be installed with micromamba"
        fi
    done
}

# unpack_packages DIR PACKAGE…: unpacks Debian packages and their missing dependencies, so that no system service starts.
unpack_packages() {
    [ -d "$1" ] && return
    [ "$install" = yes ] && command -v apt-get >/dev/null || return 1
    [ "$apt_updated" = yes ] || (as_root apt-get update -qq) || return 1
    apt_updated=yes
    local missing package
    # The third field of an upgrade is the installed version, in brackets.
    mapfile -t missing < <(apt-get install --simulate --no-install-recommends "${@:2}" |
        awk '$1 == "Inst" && $3 !~ /^\[/ { print $2 }')
    rm -rf "$1.new" && mkdir -p "$1.new" && (cd "$1.new" && apt-get download -qq "${@:2}" "${missing[@]}") || return 1
    for package in "$1.new"/*.deb; do
        dpkg-deb -x "$package" "$1.new" && rm "$package" || return 1
    done
    mv "$1.new" "$1"
}

# Repeats the store contract and a recovery on Ceph's object gateway and on ProFTPD.
test_packaged_servers() {
    local tools=$CARGO_TARGET_DIR/tools
    if unpack_packages "$tools/ceph" radosgw ceph-mon ceph-osd ceph-base ceph-common librados2; then
        PATH=$tools/ceph/usr/bin:$PATH end_to_end "Ceph" --ignored providers::ceph_
    else
        not_tested "Ceph" "its Debian packages could not be downloaded"
    fi
    if unpack_packages "$tools/proftpd" proftpd-core proftpd-mod-crypto; then
        PATH=$tools/proftpd/usr/sbin:$PATH end_to_end "ProFTPD" --ignored providers::proftpd_
    else
        not_tested "ProFTPD" "its Debian packages could not be downloaded"
    fi
}

# Builds the image from the programs that the tests used, and restores the Compose example after deleting it.
test_containers() {
    local prefix=$CARGO_TARGET_DIR/tools/compose-$COMPOSE_VERSION tool
    if [ "$(id -u)" = 0 ] && { [ -d "$prefix/bin" ] || { [ "$install" = yes ] && command -v micromamba >/dev/null &&
        micromamba create -q -y -p "$prefix" --override-channels -c conda-forge "docker-compose=$COMPOSE_VERSION"; }; }; then
        for tool in podman runc iptables debootstrap; do need "$tool" "$tool"; done
        for tool in netavark aardvark-dns; do need "/usr/lib/podman/$tool" "$tool"; done
        PATH=$prefix/bin:$PATH HOLDFAST_BIN_DIR=$CARGO_TARGET_DIR/debug resumable_step "containers" integration/containers.sh
        has_container_images=yes
    else
        not_tested "containers" "that needs root, and micromamba to install Compose"
    fi
}

# Runs the tests of volume sources that need a real container engine.
test_volumes() {
    if [ "$(id -u)" = 0 ]; then
        need podman podman
        need runc runc
        need busybox busybox-static
        need dockerd docker.io
        end_to_end "volumes" --ignored volumes::
        resumable_step "Docker" integration/docker.sh "$CARGO_TARGET_DIR/debug"
    else
        not_tested "volumes" "that needs root"
    fi
}

# Destroys and recovers Gitea and Fossil three times each.
test_applications() {
    prefix=$(mktemp -d)
    trap 'rm -rf "$prefix"' EXIT
    chmod 755 "$prefix"
    if [ "$(id -u)" = 0 ] && [ "$install" = yes ] && command -v micromamba >/dev/null &&
        micromamba create -q -y -p "$prefix/env" --override-channels -c conda-forge gitea; then
        for tool in podman runc fossil jq; do need "$tool" "$tool"; done
        for application in gitea fossil; do
            PATH=$PATH:$prefix/env/bin HOLDFAST_BIN_DIR=$CARGO_TARGET_DIR/debug \
                resumable_step "recovery of $application" integration/applications.sh "$application"
        done
    else
        not_tested "applications" "that needs root, and micromamba to install Gitea"
    fi
}

test_release() {
    local prefix=$CARGO_TARGET_DIR/tools/syft-1.44
    if [ -d "$prefix/bin" ] || { [ "$install" = yes ] && command -v micromamba >/dev/null &&
        micromamba create -q -y -p "$prefix" --override-channels -c conda-forge syft=1.44; }; then
        need rpmbuild rpm
        need dpkg-shlibdeps dpkg-dev
        need help2man help2man
        need jq jq
        need ssh-keygen openssh-client
        PATH=$prefix/bin:$PATH resumable_step "release" integration/release.sh "$CARGO_TARGET_DIR/debug"
    else
        not_tested "release" "Syft could not be installed with micromamba"
    fi
}

# The chart's Pods need the base image that test_containers builds.
test_helm() {
    local programs='' has_container_images=no name="Helm chart"
    test_containers
    use_kubernetes || return 0
    need python3 python3
    if [ "$has_container_images" = yes ]; then
        need dnsmasq dnsmasq-base
        need socat socat
        programs=$CARGO_TARGET_DIR/debug name+=" and its Pods"
    else
        not_tested "Pods of the Helm chart" "they need the container image"
    fi
    HOLDFAST_BIN_DIR=$programs resumable_step "$name" integration/helm.sh
}
