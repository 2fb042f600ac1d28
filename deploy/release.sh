#!/usr/bin/env bash
# Builds all files of a release: the packages and images for both architectures, the Helm chart, the SBOM and their checksums.
set -euo pipefail

usage() {
    cat <<'TEXT'
usage: deploy/release.sh [--tag TAG] [--native-only] [--no-image] [--base IMAGE] [-- BUILD_OPTION…]

  --tag TAG       fail unless TAG is "v" followed by the version in Cargo.toml
  --native-only   build only for the architecture of this machine
  --no-image      omit the images
  --base IMAGE    passed to deploy/image.sh, as are the build options

Environment: HOLDFAST_RELEASE_DIR   output directory, which must not exist (default: releases/VERSION in the target directory)
             HOLDFAST_ENGINE        podman or docker (default: the first that is installed)
             CARGO_TARGET_DIR       Cargo's target directory

Needs helm, syft, podman or docker, and the tools of deploy/package.sh for both architectures; see docs/install.md.
It first runs `deploy/record-interface.sh --check`, which needs PostgreSQL.
The image for the other architecture needs QEMU in binfmt_misc, which the package qemu-user-static provides.
Nothing is uploaded. Sign the result with deploy/sign.sh.
TEXT
}

readonly CHART=deploy/helm/holdfast

fail() {
    printf 'release.sh: %s\n' "$*" >&2
    exit 1
}

check_versions() {
    local field
    [ -n "$version" ] || fail "Cargo.toml does not specify a version"
    # RPM rejects the hyphen of a pre-release, and dpkg would sort it after the release.
    [[ $version != *-* ]] || fail "the packages cannot have a pre-release version such as $version"
    [ -z "$tag" ] || [ "$tag" = "v$version" ] || fail "the tag is $tag, but the version in Cargo.toml is $version"
    grep -qxF "## $version" CHANGELOG.md || fail "CHANGELOG.md has no section \"## $version\""
    for field in version appVersion; do
        grep -qxF "$field: $version" "$CHART/Chart.yaml" || fail "set $field to $version in $CHART/Chart.yaml"
    done
}

# Prints the commit of the source tree. Fails if a checkout differs from it, because the programs would misreport their source.
source_commit() {
    local changes
    if [ -e .git ]; then
        changes=$(git status --porcelain) || fail "git cannot read the checkout"
        [ -z "$changes" ] || fail "the checkout has uncommitted changes; commit or remove them:"$'\n'"$changes"
        ! grep -qxE '[0-9a-f]{40,}' common/version/commit.txt ||
            fail "the programs would report the commit of an imported archive; write \$Format:%H\$ to common/version/commit.txt, and commit"
        git rev-parse HEAD
    else
        grep -xE '[0-9a-f]{40,}' common/version/commit.txt ||
            fail "the commit is unknown; use a checkout, or an archive from \`git archive\`"
    fi
}

check_programs() {
    local name reported expected
    for name in holdfastctl holdfast-controller holdfast-agent; do
        reported=$("$target/dist/$name" --version)
        expected="$name $version (${commit:0:12})"
        [ "$reported" = "$expected" ] || fail "$target/dist/$name reports \"$reported\" instead of \"$expected\""
    done
}

# build_image ARCHITECTURE PROGRAMS
build_image() {
    local image=localhost/holdfast:$version
    HOLDFAST_ENGINE=$engine HOLDFAST_BIN_DIR=$2 deploy/image.sh --target "$1" --tag "$image" "${image_options[@]}"
    "$engine" save "$image" | gzip -n >"$files/holdfast-image-$version-linux-$1.tar.gz"
}

tag='' image_options=() native_only=false with_image=true
while [ $# -gt 0 ]; do
    case $1 in
        --tag) tag=${2:?needs a tag} ;;
        --native-only) native_only=true; shift; continue ;;
        --no-image) with_image=false; shift; continue ;;
        --base) image_options+=(--base "${2:?needs an image}") ;;
        --) image_options+=("$@"); break ;;
        -h | --help) usage; exit 0 ;;
        *) usage >&2; exit 2 ;;
    esac
    shift 2
done
native=$(uname -m)
case $native in
    x86_64) foreign=aarch64 ;;
    aarch64) foreign=x86_64 ;;
    *) fail "the architecture \"$native\" is not supported; build on x86_64 or aarch64" ;;
esac
[ -z "${HOLDFAST_BIN_DIR:-}" ] || fail "a release builds its own programs; unset HOLDFAST_BIN_DIR"
for tool in helm syft; do command -v "$tool" >/dev/null || fail "$tool is missing: install it and start again"; done
if $with_image; then
    engine=${HOLDFAST_ENGINE:-$(command -v podman || command -v docker)} || fail "install podman or docker"
    "$engine" info >/dev/null || fail "$engine cannot be used; see the error above"
fi

umask 022
out=${HOLDFAST_RELEASE_DIR:+$(realpath -m "$HOLDFAST_RELEASE_DIR")}
cd "$(dirname "$0")/.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
version=$(sed -n '/^\[workspace\.package\]/,/^\[/s/^version = "\(.*\)"$/\1/p' Cargo.toml)
check_versions
commit=$(source_commit)
out=${out:-$target/releases/$version}
[ ! -e "$out" ] || fail "$out already exists; remove it, or set HOLDFAST_RELEASE_DIR"
deploy/record-interface.sh --check >&2

# The output directory appears only when it is complete.
mkdir -p "$(dirname "$out")"
files=$(mktemp -d "$out.XXXXXX")
trap 'rm -rf "$files"' EXIT

helm package "$CHART" --destination "$files" >/dev/null
deploy/third-party.sh sbom "$version" >"$files/holdfast-$version.cdx.json"
# The other architecture needs more tools. It is built first, so that a missing one is reported before the long builds.
for machine in "$foreign" "$native"; do
    programs=$target/dist
    if [ "$machine" = "$foreign" ]; then
        if $native_only; then continue; fi
        programs=$target/$machine-unknown-linux-gnu/dist
    fi
    HOLDFAST_PACKAGE_DIR=$files deploy/package.sh --target "$machine" >/dev/null
    deploy/check-glibc.sh "$programs"/{holdfastctl,holdfast-controller,holdfast-agent}
    if $with_image; then build_image "$machine" "$programs"; fi
done
check_programs
[ ! -e .git ] || git diff --quiet "$commit" || fail "the checkout was changed during the build; start again"
checksums=$(cd "$files" && sha256sum -- *)
printf '%s\n' "$checksums" >"$files/SHA256SUMS"
chmod 755 "$files"
mv -T "$files" "$out"
ls -1d "$out"/*
