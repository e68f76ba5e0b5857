name: Gate
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
env:
  # The version of the image rust:1.100-bookworm.
  RUSTUP_TOOLCHAIN: 1.100.1
jobs:
  gate:
    runs-on: ubuntu-24.04
    # A cold run takes 28 minutes on two cores, and 36 CPU minutes. .ci/run stops the tests after 90 minutes, and needs
    # some more to print their result.
    timeout-minutes: 100
    # The tests install Debian's packages, and create network and mount namespaces.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # The tests install RabbitMQ 4.2, Node.js, mdBook and actionlint with it.
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: .ci/run
  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install --profile minimal "$RUSTUP_TOOLCHAIN"
      - run: .ci/platforms portable
