#!/usr/bin/env bash
# Builds Debian packages, RPM packages and a tarball. All three formats are made from the same staged files.
set -euo pipefail

usage() {
    cat <<'TEXT'
usage: deploy/package.sh [--target ARCHITECTURE] [deb] [rpm] [tar]

  --target ARCHITECTURE   x86_64 or aarch64 (default: that of this machine)
  deb, rpm, tar           the formats to build (default: all)

Environment: HOLDFAST_PACKAGE_DIR   output directory (default: packages/ in the target directory)
             HOLDFAST_BIN_DIR       package the programs in this directory instead of building them, with the
                                    license notices in its subdirectory third-party, if that exists
             CARGO_TARGET_DIR       Cargo's target directory

Needs the Debian packages binutils and help2man, dpkg-dev for deb, and rpm for rpm. Does not need root.
Another architecture also needs its Rust target, its gcc and qemu-user; see docs/install.md.
TEXT
}

readonly PACKAGES=(holdfastctl holdfast-controller holdfast-agent)
declare -rA SUMMARY=(
    [holdfastctl]="Command-line client for Holdfast backups"
    [holdfast-controller]="Controller for Holdfast backups"
    [holdfast-agent]="Agent for Holdfast backups"
)
declare -rA SERVICE=([holdfastctl]=holdfast-console [holdfast-controller]=holdfast-controller [holdfast-agent]=holdfast-agent)
readonly DESCRIPTION="Holdfast makes encrypted, deduplicated backups of files and databases."

fail() {
    printf 'package.sh: %s\n' "$*" >&2
    exit 1
}

# need PROGRAM PACKAGE
need() { command -v "$1" >/dev/null || fail "$1 is missing: install the package $2"; }

# Checks the tools for another architecture, and makes Cargo use them.
prepare_cross_build() {
    local triple=$machine-unknown-linux-gnu
    cross=$machine-linux-gnu-
    need "${cross}gcc" "crossbuild-essential-$architecture"
    need "qemu-$machine" qemu-user
    cargo_options=(--target "$triple")
    profile_dir=$triple/dist
    triple=${triple//-/_}
    export "CARGO_TARGET_${triple^^}_LINKER=${cross}gcc"
}

# Manual pages and completions come from the programs themselves, so those of another architecture are emulated.
emulate_programs() {
    local name
    runnable=$work/emulated
    mkdir "$runnable"
    for name in "${PACKAGES[@]}"; do
        # HOLDFAST_HEAP keeps a program from executing itself again, which fails under emulation.
        printf '#!/usr/bin/env bash\nHOLDFAST_HEAP=1 exec %q -L %q %q "$@"\n' \
            "qemu-$machine" "/usr/${cross%-}" "$programs/$name" >"$runnable/$name"
        chmod +x "$runnable/$name"
    done
}

# stage PACKAGE: installs its files below $work/PACKAGE/usr.
stage() {
    local name=$1 usr=$work/$1/usr
    local program=$runnable/$name share=$usr/share
    install -Ds --strip-program "${cross}strip" "$programs/$name" "$usr/bin/$name"
    install -Dm 644 LICENSE "$share/doc/$name/copyright"
    if [ -d "$programs/third-party" ]; then install -Dm 644 -t "$share/doc/$name/third-party" "$programs"/third-party/*; fi
    mkdir -p "$share/man/man1"
    case $name in
        holdfastctl)
            "$program" man --dir "$share/man/man1" 2>/dev/null
            "$program" completion bash | install -Dm 644 /dev/stdin "$share/bash-completion/completions/$name"
            "$program" completion zsh | install -Dm 644 /dev/stdin "$share/zsh/vendor-completions/_$name"
            "$program" completion fish | install -Dm 644 /dev/stdin "$share/fish/vendor_completions.d/$name.fish"
            install -Dm 644 -t "$share/doc/$name/examples" deploy/examples/*.yaml
            install -Dm 644 -t "$share/doc/$name/examples/kubernetes" deploy/kubernetes/rbac.yaml
            install -Dm 644 -t "$share/doc/$name/examples" deploy/examples/oauth2-proxy.cfg
            install -Dm 644 -t "$usr/lib/systemd/system" deploy/systemd/holdfast-console.service
            install -Dm 644 deploy/package/sysusers-console.conf "$usr/lib/sysusers.d/holdfast-console.conf"
            ;;
        holdfast-controller)
            install -Dm 644 -t "$usr/lib/systemd/system" deploy/systemd/holdfast-controller.service
            install -Dm 644 deploy/package/sysusers.conf "$usr/lib/sysusers.d/holdfast.conf"
            install -Dm 644 -t "$share/doc/$name/examples" deploy/examples/controller.toml
            ;;
        holdfast-agent)
            install -Dm 644 -t "$usr/lib/systemd/system" deploy/systemd/holdfast-{agent,restore}*
            install -Dm 644 -t "$share/doc/$name/examples" deploy/examples/{agent,btrfs}.toml
            ;;
    esac
    if [ "$name" != holdfastctl ]; then
        # help2man passes the path to a shell without quoting it.
        (cd "$runnable" && help2man --no-info --name "${SUMMARY[$name]}" --output "$share/man/man1/$name.1" "./$name")
    fi
    gzip -9n "$share"/man/man1/*
}

# script PACKAGE FUNCTION CONDITION: prints a maintainer script that calls FUNCTION for its service if CONDITION holds.
script() {
    cat deploy/package/service.sh
    printf '\nif %s; then %s %s; fi\n' "$3" "$2" "${SERVICE[$1]}"
}

# recommends PACKAGE SSH_PACKAGE IP_PACKAGE: prints the field that both formats use for optional dependencies.
recommends() {
    local list=ca-certificates
    if [ "$1" != holdfast-agent ]; then list+=", $2"; else list+=", $3"; fi
    if [ "$1" = holdfastctl ]; then list+=", fuse3"; fi
    echo "Recommends: $list"
}

# shellcheck disable=SC2016 # The package manager sets $1.
build_deb() {
    local name=$1 root=$work/deb/debian/$1 depends
    mkdir -p "$root/DEBIAN"
    cp -al "$work/$name/usr" "$root/"
    touch "$work/deb/debian/control"
    depends=$(cd "$work/deb" && DEB_HOST_ARCH=$architecture dpkg-shlibdeps ${cross:+"-l/usr/${cross%-}/lib"} -O "$root/usr/bin/$name")
    depends=${depends#shlibs:Depends=}
    # The packages of a cross compiler's libraries have other names than those on the target.
    depends=${depends//:$architecture/}
    depends=${depends//-$architecture-cross/}
    if [ "$name" = holdfast-controller ]; then depends+=", systemd | systemd-sysusers"; fi
    cat >"$root/DEBIAN/control" <<TEXT
Package: $name
Version: $version
Architecture: $architecture
Maintainer: The Holdfast developers
Installed-Size: $(du -sk "$root/usr" | cut -f1)
Depends: $depends
$(recommends "$name" openssh-client iproute2)
Section: admin
Priority: optional
Description: ${SUMMARY[$name]}
 $DESCRIPTION
TEXT
    (cd "$root" && find usr -type f -exec md5sum {} + >DEBIAN/md5sums)
    script "$name" after_install '[ "$1" = configure ]' >"$root/DEBIAN/postinst"
    script "$name" before_remove '[ "$1" = remove ]' >"$root/DEBIAN/prerm"
    script "$name" after_remove '[ "$1" = remove ] || [ "$1" = purge ]' >"$root/DEBIAN/postrm"
    printf 'if [ "$1" = purge ]; then after_purge %s; fi\n' "${SERVICE[$name]}" >>"$root/DEBIAN/postrm"
    chmod 755 "$root"/DEBIAN/p*
    dpkg-deb --root-owner-group --build "$root" "$built/${name}_${version}_$architecture.deb" >/dev/null
}

# shellcheck disable=SC2016 # The package manager sets $1.
build_rpm() {
    local name=$1 spec=$work/$1.spec root=$work/rpm-files/$1
    mkdir -p "$root"
    cp -al "$work/$name/usr" "$root/"
    # Only Debian's zsh searches vendor-completions.
    if [ -d "$root/usr/share/zsh" ]; then mv "$root/usr/share/zsh"/{vendor-completions,site-functions}; fi
    {
        printf '%s\n' "Name: $name" "Version: $version" "Release: 1" "Summary: ${SUMMARY[$name]}" "License: Apache-2.0"
        if [ "$name" = holdfast-controller ]; then echo "Requires(post): /usr/bin/systemd-sysusers"; fi
        recommends "$name" openssh-clients iproute
        printf '%s\n' %description "$DESCRIPTION" %install "cp -a '$root/usr' '%{buildroot}/'" %files
        find "$root/usr/share/doc" -mindepth 1 -type d -printf '%%dir "/usr/share/doc/%P"\n'
        find "$root" -type f -printf '"/%P"\n' | sed -E '\,/copyright"|/third-party/,s/^/%license /'
        echo %post && script "$name" after_install true
        echo %preun && script "$name" before_remove '[ "$1" = 0 ]'
        echo %postun && script "$name" after_remove '[ "$1" = 0 ]'
    } >"$spec"
    rpmbuild --quiet -bb "$spec" --target "$machine" --define "_topdir $work/rpm" --define "_rpmdir $built" \
        --define '_rpmfilename %%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm' \
        --define '_build_id_links none' --define 'debug_package %{nil}' --define '__os_install_post %{nil}' >/dev/null
}

# The archive has no entries for directories, because extracting one changes the mode of an existing directory and
# replaces a symbolic link to one.
build_tar() {
    local name top
    top=holdfast-$version-linux-$machine
    mkdir "$work/$top"
    for name in "${PACKAGES[@]}"; do cp -al "$work/$name/usr/." "$work/$top/"; done
    (cd "$work" && find "$top" -type f | LC_ALL=C sort |
        tar --create --gzip --owner=0 --group=0 --file "$built/$top.tar.gz" --files-from -)
}

machine=$(uname -m)
if [ "${1:-}" = --target ]; then
    machine=${2:-}
    shift $(($# > 1 ? 2 : 1))
fi
case $machine in
    x86_64 | amd64 | x86_64-unknown-linux-gnu) machine=x86_64 architecture=amd64 ;;
    aarch64 | arm64 | aarch64-unknown-linux-gnu) machine=aarch64 architecture=arm64 ;;
    *) fail "the architecture \"$machine\" is not supported; use x86_64 or aarch64" ;;
esac
formats=("$@")
[ $# -gt 0 ] || formats=(deb rpm tar)
for format in "${formats[@]}"; do
    case $format in
        deb) need dpkg-shlibdeps dpkg-dev ;;
        rpm) need rpmbuild rpm ;;
        tar) ;;
        -h | --help) usage; exit 0 ;;
        *) usage >&2; exit 2 ;;
    esac
done
need strip binutils
need help2man help2man
cross='' cargo_options=() profile_dir=dist
if [ "$machine" != "$(uname -m)" ]; then prepare_cross_build; fi

umask 022
programs=${HOLDFAST_BIN_DIR:+$(realpath -e "$HOLDFAST_BIN_DIR")}
out=${HOLDFAST_PACKAGE_DIR:+$(realpath -m "$HOLDFAST_PACKAGE_DIR")}
cd "$(dirname "$0")/.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
out=${out:-$target/packages}
if [ -z "$programs" ]; then
    cargo build --profile dist --locked --target-dir "$target" "${cargo_options[@]}"
    programs=$target/$profile_dir
    deploy/third-party.sh notices "$programs/third-party"
fi
mkdir -p "$out"
work=$(mktemp -d)
# A package gets its final name only when it is complete.
built=$(mktemp -d "$out/.incomplete.XXXXXX")
trap 'rm -rf "$work" "$built"' EXIT
# dpkg-deb refuses directories that inherited this bit from TMPDIR.
chmod g-s "$work"
runnable=$programs
if [ -n "$cross" ]; then emulate_programs; fi
version=$("$runnable/holdfastctl" --version | cut -d' ' -f2) || fail "$programs does not contain programs for $machine"
for name in "${PACKAGES[@]}"; do
    [ "$("$runnable/$name" --version | cut -d' ' -f2)" = "$version" ] ||
        fail "$programs/$name does not have version $version, as holdfastctl does"
done

for name in "${PACKAGES[@]}"; do stage "$name"; done
for format in "${formats[@]}"; do
    case $format in
        tar) build_tar ;;
        *) for name in "${PACKAGES[@]}"; do "build_$format" "$name"; done ;;
    esac
done
for file in "$built"/*; do
    mv "$file" "$out/"
    echo "$out/${file##*/}"
done
