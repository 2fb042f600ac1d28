# The long tests, which fail if anything could not be tested.
name: Long tests

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4, 5, 6]
    container:
      image: rust:1.100-bookworm
      # Podman cannot enable cgroup controllers in a private cgroup namespace whose root has processes.
      options: --privileged --init --shm-size 1g --cgroupns host
      # Podman's storage and the tests of sparse files cannot use the container's own overlay file system.
      volumes:
        - /tmp
        - /var/lib/containers
        - /var/tmp
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - run: ./integration/run.sh --long --strict --shard ${{ matrix.shard }}/${{ strategy.job-total }}
        env:
          HOLDFAST_SEED: ${{ github.run_id }}
      - uses: actions/upload-artifact@v7
        with:
          name: shard-${{ matrix.shard }}
          path: target/results/long/*executed
          if-no-files-found: error

  # One shard cannot tell whether another one runs an ignored test.
  completeness:
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/download-artifact@v8
      - name: Check that every test ran in some shard
        run: >-
          awk -F '\t' 'NF == 1 { ran[$0]; next } !($3 in ran) && $2 !~ /^a benchmark/ { print; missing = 1 } END { exit missing }'
          shard-*/executed shard-*/unexecuted
