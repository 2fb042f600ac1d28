# All checks and tests of every change. They fail if a test is skipped. The tests mount file systems and create
# namespaces, so the container is privileged.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4]
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --shm-size 1g
      # The agent does not trust the holes that the container's overlay file system reports in new files.
      volumes:
        - /tmp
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
      - run: ./integration/run.sh --all --strict --shard ${{ matrix.shard }}/${{ strategy.job-total }}
      - if: matrix.shard == 1
        run: ./integration/run.sh --strict
