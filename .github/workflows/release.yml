name: Release
on:
  push:
    tags: ["v*"]
  # Builds and tests the files without a release.
  workflow_dispatch:
permissions:
  contents: read
jobs:
  build:
    strategy:
      matrix:
        include:
          # Its glibc is older than Debian 12's, so the binary runs there.
          - { name: packages, runner: ubuntu-22.04, kinds: tarball deb image }
          - { name: static-x86-64, runner: ubuntu-24.04, kinds: static }
          - { name: static-arm64, runner: ubuntu-24.04-arm, kinds: static }
    name: ${{ matrix.name }}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - if: matrix.kinds != 'static'
        uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - if: matrix.kinds == 'static'
        run: sudo apt-get update && sudo apt-get install -y musl-tools python3-venv
      - run: .ci/release ${{ matrix.kinds }}
      - uses: actions/upload-artifact@v4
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
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
      - run: sha256sum leveret* >SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --notes "CHANGELOG.md has the upgrade checklist." leveret* SHA256SUMS
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
