# Tests a tagged commit, builds its release, signs it, and attaches the files to a draft release.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/ci.yml

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      # The programs link to the C library of this distribution. deploy/check-glibc.sh limits the version that they need.
      image: rust:1.100-bookworm
      # Podman builds the image. It cannot enable cgroup controllers in a private cgroup namespace whose root has processes.
      options: --privileged --init --cgroupns host
      volumes:
        - /var/lib/containers
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Install Syft
        run: |
          micromamba create -q -y -p /opt/syft --override-channels -c conda-forge syft=1.44
          ln -s /opt/syft/bin/syft /usr/local/bin/
      # The container has no systemd, which would register the emulator.
      - name: Enable emulation for the arm64 image
        run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends qemu-user-static
          binfmt=/proc/sys/fs/binfmt_misc
          [ -e $binfmt/register ] || mount -t binfmt_misc binfmt_misc $binfmt
          [ -e $binfmt/qemu-aarch64 ] || cat /usr/lib/binfmt.d/qemu-aarch64.conf >$binfmt/register
      - run: ./.ci/release "$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v7
        with:
          name: release
          path: target/release-files
          if-no-files-found: error

  publish:
    needs: [test, build]
    # Only this job has the signing key, so the build scripts of dependencies cannot read it.
    environment: release
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          name: release
          path: target/release-files
      - name: Sign the checksums
        run: |
          key=$(mktemp)
          trap 'rm -f "$key"' EXIT
          printf '%s\n' "${RELEASE_SIGNING_KEY:?set this secret; see CONTRIBUTING.md}" >"$key"
          ./deploy/sign.sh "$key" target/release-files
        env:
          RELEASE_SIGNING_KEY: ${{ secrets.RELEASE_SIGNING_KEY }}
      - run: ./.ci/publish "$GITHUB_REF_NAME" target/release-files
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
