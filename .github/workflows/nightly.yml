# Every night, runs the full test tier, and each stage of `cargo xtask qualify` with a new seed.
name: Nightly

on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/languages
      - name: Allow user namespaces, in which the tests run their networks and containers
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: .ci/run --full

  qualify:
    strategy:
      fail-fast: false
      matrix:
        stage: [system, disasters, power-cuts, memory, kafka-tests, simulations, fuzzing]
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      # The system starts on a build of the previous release.
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
      - uses: ./.github/actions/languages
      - name: Allow user namespaces, in which the nodes run
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: .ci/install compiler && .ci/install tools
      - name: Continue with the inputs that earlier nights have found
        if: matrix.stage == 'fuzzing'
        uses: actions/cache@v5
        with:
          path: fuzz/corpus
          key: corpus-${{ github.run_id }}
          restore-keys: corpus-
      - run: cargo xtask qualify --stage ${{ matrix.stage }} --seed "$GITHUB_RUN_NUMBER"
        if: matrix.stage != 'power-cuts'
      - name: Cut the power as root, because loop devices need it
        if: matrix.stage == 'power-cuts'
        run: |
          trap 'sudo chown -R "$USER" target' EXIT
          sudo env "PATH=$PATH" "HOME=$HOME" cargo xtask qualify --stage power-cuts --seed "$GITHUB_RUN_NUMBER"
      - uses: actions/upload-artifact@v6
        if: always()
        with:
          name: ${{ matrix.stage }}
          path: |
            target/qualify/run-*/report.txt
            target/qualify/run-*/**/*.log
            target/qualify/run-*/**/disks.tar.gz
            fuzz/artifacts/
