# Attaches the packages to a draft of a tagged release. This workflow has never run: see docs/internals/releasing.md.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: write

jobs:
  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false

      - uses: actions/setup-node@v4
        with:
          node-version: 26

      - name: Check that the tag names this version
        run: |
          if ! grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml; then
            echo "release: $GITHUB_REF_NAME is not the version in Cargo.toml" >&2
            exit 1
          fi

      # No stage fits into one minute, so this only reads the committed results.
      - name: Check that the gate holds
        run: .ci/run gate 1

      - run: sudo make package

      - name: Create the draft
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          version=${GITHUB_REF_NAME#v}
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "skein $version" \
            --notes "Before you upgrade, read docs/reference/releases/$version.md." \
            target/dist/skein_* target/dist/install.sh target/dist/SHA256SUMS
