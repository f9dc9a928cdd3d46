# Tests each pull request on every supported platform.
name: Pull request

on:
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

env:
  CARGO_INCREMENTAL: 0

jobs:
  linux:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/languages
      - name: Allow user namespaces, in which the tests run their networks and containers
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: .ci/run

  rust-tests:
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - run: cargo clippy --workspace --all-targets --locked -- -D warnings
      - run: cargo xtask test --slow

  windows:
    runs-on: windows-2025
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - run: cargo test --locked --package klamm-client --all-features --lib
      - name: Link a program that uses klamm-streams, whose tests need a broker
        run: cargo build --locked --package klamm-examples --examples

  without-c-code:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    env:
      RUSTFLAGS: --cfg klamm_streams_minimal
    steps:
      - uses: actions/checkout@v5
      - run: cargo check --locked --package klamm-streams
      - run: cargo check --locked --package klamm-streams --features schema-registry

  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - run: .ci/package-libraries
