# Makes and signs the release of a tag such as v0.2.0, and attaches its files to a draft that the owner publishes.
# The environment "release" has the secrets HATHI_KEY (from `gpg --armor --export-secret-keys`) and HATHI_KEY_PASSPHRASE.
name: release

on:
  push:
    tags: ['v*']

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  # This job runs the build scripts of all crates, so it never sees the key.
  # It has no cache: no later tag could read it, and the tests compile with another profile.
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    container:
      image: rust:1-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false

      - name: The tag names the version
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          grep -qFx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml ||
            { echo "Cargo.toml has another version than the tag $GITHUB_REF_NAME"; exit 1; }

      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none

      - name: Docker
        run: .github/start-docker

      - name: scripts/release
        run: |
          scripts/release --out /tmp/release
          tests/scripts/release-smoke /tmp/release

      - uses: actions/upload-artifact@v4
        with:
          name: unsigned
          path: /tmp/release

  sign:
    needs: build
    runs-on: ubuntu-24.04
    environment: release
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false

      - uses: actions/download-artifact@v4
        with:
          name: unsigned
          path: /tmp/release

      - name: docker/scripts/sign
        env:
          HATHI_KEY: ${{ secrets.HATHI_KEY }}
          HATHI_KEY_PASSPHRASE: ${{ secrets.HATHI_KEY_PASSPHRASE }}
        run: docker/scripts/sign <(printenv HATHI_KEY) /tmp/release

      - name: A draft of the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          tar -C /tmp/release -czf /tmp/release/repository.tar.gz repository
          rm -r /tmp/release/repository
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes-file /tmp/release/CHANGELOG.md /tmp/release/*
