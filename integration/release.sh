#!/usr/bin/env bash
# Tests the steps of a release with the programs in BIN, and then deploy/release.sh with stand-ins for its builds.
#
#   integration/release.sh BIN
#
# Needs syft, jq, ssh-keygen and the tools of deploy/package.sh. containers.sh tests the image.
set -euo pipefail

readonly PROGRAMS=(holdfastctl holdfast-controller holdfast-agent)

fail() {
    printf 'integration/release.sh: %s\n' "$*" >&2
    exit 1
}

# refused TEXT COMMAND…: the command must fail with that text.
refused() {
    local output
    if output=$("${@:2}" 2>&1); then fail "not refused: ${*:2}"; fi
    [[ $output = *"$1"* ]] || fail "${*:2} failed without \"$1\": $output"
}

# contains TEXT: standard input must contain that text.
contains() { grep -F -- "$1" >/dev/null || fail "line ${BASH_LINENO[0]}: \"$1\" is missing"; }

# stand_in FILE: makes a program of the commands on standard input.
stand_in() { { echo '#!/bin/bash -e' && cat; } | install -D /dev/stdin "$1"; }

test_glibc() {
    local version
    "$repo/deploy/check-glibc.sh" "${PROGRAMS[@]/#/$bin/}"
    for version in 2.35 ABI_; do
        LC_ALL=C sed "s/GLIBC_2\.34/GLIBC_$version/" /bin/true >newer
        refused "needs GLIBC_$version" "$repo/deploy/check-glibc.sh" "$bin/holdfastctl" newer
    done
    refused ELF "$repo/deploy/check-glibc.sh" "$repo/LICENSE"
}

test_notices() {
    local text
    "$repo/deploy/third-party.sh" notices programs/third-party
    for text in '=== sled@' '=== kube@' /aws-lc/LICENSE /zstd/LICENSE /NOTICE.txt 'Tokio Contributors' 'the authors of the crate'; do
        contains "$text" <programs/third-party/crates.txt
    done
    if grep -E "^=== (holdfast|proptest@|windows-sys@)|$HOME/\.cargo" programs/third-party/crates.txt; then
        fail "the notices contain a local path, or a crate that needs no notice"
    fi
}

test_sbom() {
    "$repo/deploy/third-party.sh" sbom 1.2.3 >sbom.json
    jq -r '"\(.bomFormat) \(.metadata.component.version)"' sbom.json | contains 'CycloneDX 1.2.3'
    diff <(jq -r '.components[] | "\(.name)@\(.version)"' sbom.json | grep -v ^holdfast | sort) \
        <(sed -n 's/^=== \([^ ]*@\)/\1/p' programs/third-party/crates.txt | sort) || fail "the SBOM and the notices differ"
}

test_packages() {
    local name file
    ln -s "${PROGRAMS[@]/#/$bin/}" programs/
    # Compression would take most of the time.
    echo '%_binary_payload w0.gzdio' >.rpmmacros
    HOME=$dir DPKG_DEB_COMPRESSOR_TYPE=none HOLDFAST_BIN_DIR=programs HOLDFAST_PACKAGE_DIR=packages "$repo/deploy/package.sh"
    tar -tf packages/*.tar.gz >archived
    for name in "${PROGRAMS[@]}"; do
        for file in "share/doc/$name"/{copyright,third-party/{crates.txt,rust-library.html}}; do
            contains "$file" <archived
            dpkg-deb --contents packages/"$name"_*.deb | contains "$file"
            rpm -qp --licensefiles packages/"$name"-*.rpm | contains "$file"
        done
    done
    rpm -qpl packages/holdfastctl-*.rpm | contains zsh/site-functions/_holdfastctl
    dpkg-deb --contents packages/holdfastctl_*.deb | contains zsh/vendor-completions/_holdfastctl
    rpm -qp --recommends packages/holdfastctl-*.rpm | xargs | contains 'ca-certificates fuse3 openssh-clients'
    rpm -qp --recommends packages/holdfast-controller-*.rpm | contains openssh-clients
    dpkg-deb --field packages/holdfastctl_*.deb Recommends | contains 'ca-certificates, openssh-client, fuse3'
}

test_image_context() {
    stand_in engine <<'TEXT'
echo "$@" && find "${!#}" -type f
TEXT
    HOLDFAST_ENGINE=$dir/engine HOLDFAST_BIN_DIR=programs "$repo/deploy/image.sh" --target "$(uname -m)" >context
    contains "--platform linux/$(dpkg --print-architecture)" <context
    contains root/usr/share/doc/holdfast/third-party/crates.txt <context
    refused "not supported" "$repo/deploy/image.sh" --target s390x
}

# release DIRECTORY OPTION…
release() {
    PATH=$dir/tools:$PATH HOLDFAST_ENGINE=true HOLDFAST_BIN_DIR='' CARGO_TARGET_DIR=target HOLDFAST_RELEASE_DIR=$1 \
        tree/deploy/release.sh "${@:2}"
}

test_release() {
    local name
    mkdir -p tree/{common/version,deploy/helm/holdfast}
    cp "$repo/deploy/release.sh" tree/deploy/
    printf '[workspace.package]\nversion = "1.2.3"\n' >tree/Cargo.toml
    printf '## 1.2.3\n' >tree/CHANGELOG.md
    printf '%s: 1.2.3\n' version appVersion >tree/deploy/helm/holdfast/Chart.yaml
    printf '%040d\n' 0 >tree/common/version/commit.txt
    for name in "${PROGRAMS[@]}"; do stand_in "tree/target/dist/$name" <<<"echo '$name 1.2.3 (000000000000)'"; done
    stand_in tools/uname <<<'echo x86_64'
    for name in tools/helm tree/deploy/{record-interface,third-party,package,image,check-glibc}.sh; do
        stand_in "$name" <<'TEXT'
echo "${0##*/} $* $HOLDFAST_BIN_DIR" >>calls
TEXT
    done

    release complete >/dev/null
    for name in holdfast-1.2.3.cdx.json holdfast-image-1.2.3-linux-{x86_64,aarch64}.tar.gz; do contains "$name" <complete/SHA256SUMS; done
    for name in target/{,aarch64-unknown-linux-gnu/}dist/holdfast-agent; do grep ^check-glibc tree/calls | contains "$name"; done
    grep '^image.sh --target aarch64' tree/calls | contains target/aarch64-unknown-linux-gnu/dist

    rm tree/calls
    release partial --native-only --no-image >/dev/null
    if grep -E '^image|aarch64' tree/calls; then fail "an omitted part was built"; fi

    stand_in tree/deploy/check-glibc.sh <<<'echo too new; exit 1'
    refused "too new" release failed
    if compgen -G 'failed*'; then fail "a failed release left files"; fi
}

# verify PUBLIC_KEY: runs the commands of the manual.
verify() {
    cp "$1" complete/holdfast-release.pub
    awk '/^### Verify a release/ { section = 1 } section && /^```$/ { exit } block; section && /^```sh$/ { block = 1 }' \
        "$repo/docs/install.md" | (cd complete && bash -e)
}

test_signature() {
    local key
    for key in old new; do
        ssh-keygen -q -t ed25519 -N '' -f $key
        "$repo/deploy/sign.sh" $key complete
    done
    refused sbom.json "$repo/deploy/sign.sh" sbom.json complete
    verify new.pub
    refused "Could not verify" verify old.pub
    touch complete/holdfast-added.deb
    refused holdfast-added.deb verify new.pub
    rm complete/holdfast-added.deb
    echo changed >>complete/holdfast-1.2.3.cdx.json
    refused FAILED verify new.pub
    refused FAILED "$repo/deploy/sign.sh" new complete
    (cd complete && sha256sum holdfast-1.2.3.cdx.json >SHA256SUMS)
    refused "Could not verify" verify new.pub
}

bin=$(realpath -e "${1:?usage: integration/release.sh BIN}")
repo=$(cd "$(dirname "$0")/.." && pwd)
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
unset SSH_AUTH_SOCK
for part in glibc notices sbom packages image_context release signature; do
    printf -- '--- %s (%d s)\n' $part $SECONDS
    "test_$part"
done
echo "--- Passed"
