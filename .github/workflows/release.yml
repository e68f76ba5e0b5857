name: Release
on:
  push:
    tags: ["v*"]
permissions:
  contents: write
jobs:
  release:
    # Its glibc is older than Debian 12's, so the binary runs there.
    runs-on: ubuntu-22.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: .ci/release
      - run: gh release create "$GITHUB_REF_NAME" --draft --notes "CHANGELOG.md has the upgrade checklist." target/dist/*
        env:
          GH_TOKEN: ${{ github.token }}
