name: Release
on:
  push:
    tags: ["v*"]
  # Builds and tests the files without a release.
  workflow_dispatch:
permissions:
  contents: read
env:
  # The version of the image rust:1.100-bookworm.
  RUSTUP_TOOLCHAIN: 1.100.1
jobs:
  build:
    strategy:
      fail-fast: false
      matrix:
        include:
          # A binary that is built on Debian 12 runs on RHEL 9 and Ubuntu 22.04.
          - { name: packages, runner: ubuntu-24.04, container: "rust:1.100-bookworm", kinds: tarball deb rpm }
          - { name: image, runner: ubuntu-24.04, kinds: image }
          - { name: macos, runner: macos-15, kinds: macos }
          - { name: static-x86-64, runner: ubuntu-24.04, kinds: static }
          - { name: static-arm64, runner: ubuntu-24.04-arm, kinds: static }
    name: ${{ matrix.name }}
    runs-on: ${{ matrix.runner }}
    container: ${{ matrix.container }}
    timeout-minutes: 120
    # If the macOS build fails, the draft release has the other files.
    continue-on-error: ${{ matrix.name == 'macos' }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: rustup toolchain install --profile minimal "$RUSTUP_TOOLCHAIN"
      - if: matrix.container
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE" && apt-get update && apt-get install -y python3-venv rpm rpmlint
      - if: matrix.kinds == 'macos'
        run: brew install coreutils
      - if: matrix.kinds == 'static'
        run: sudo apt-get update && sudo apt-get install -y musl-tools python3-venv
      - run: .ci/release ${{ matrix.kinds }}
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.name }}
          path: target/dist/leveret*
          if-no-files-found: error
  release:
    if: github.event_name == 'push'
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          merge-multiple: true
      - run: sha256sum leveret* >SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --notes "CHANGELOG.md has the upgrade checklist." leveret* SHA256SUMS
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
