name: Nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
env:
  # The version of the image rust:1.100-bookworm.
  RUSTUP_TOOLCHAIN: 1.100.1
jobs:
  tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        # tests/runner/test_nightly.py checks that these jobs have every test.
        arguments:
          - --long --only format --only lint --only licences --only clippy --only docs --only runner
          # `--long` would repeat the job `seeds`.
          - --full --only cargo
          - --long --only spec --only mirrored --only settings --only protocols
          - --long --only spec --server rabbitmq
          - --long --only crash --only abuse
          - --long --only interop
          - --long --only http
          - --long --only growth
          - --long --only judge --shard 1/3
          - --long --only judge --shard 2/3
          - --long --only judge --shard 3/3
          - --long --only compat --shard 1/3
          - --long --only compat --shard 2/3
          - --long --only compat --shard 3/3
          - --long --only cluster --shard 1/3
          - --long --only cluster --shard 2/3
          - --long --only cluster --shard 3/3
          - --long --only partition --shard 1/3
          - --long --only partition --shard 2/3
          - --long --only partition --shard 3/3
    # The tests install Debian's packages, and create network and mount namespaces.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    env:
      PROPTEST_RNG_SEED: ${{ github.run_id }}
    steps:
      # The part `compat` builds the earlier releases from the history.
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: .ci/nightly ${{ matrix.arguments }}
  seeds:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install --profile minimal "$RUSTUP_TOOLCHAIN"
      - run: .ci/seeds
  fuzz:
    runs-on: ubuntu-24.04
    # On two cores, the 24 targets take 60 minutes after the build.
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install --profile minimal "$RUSTUP_TOOLCHAIN"
      - run: .ci/fuzz
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: fuzz-runs
          path: |
            target/fuzz/runs
            !target/fuzz/runs/*/corpus/**
  platforms:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v7
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: apt-get update && apt-get install -y python3-venv
      - run: .ci/platforms portable macos arm
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install --profile minimal "$RUSTUP_TOOLCHAIN"
      - run: .ci/advisories
