# The default tier for every change; the full tier and the containers every night, and by hand.
name: test

on:
  push:
  pull_request:
  schedule:
    - cron: '17 2 * * *'
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    name: ${{ (github.event_name == 'schedule' || github.event_name == 'workflow_dispatch') && 'full' || 'default' }}
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    container:
      # The release of the containers and packages under test, which take the binary that is built here.
      image: rust:1-bookworm
      # The tests make network namespaces and mounts, and keep their clusters in /dev/shm. --init reaps killed servers.
      options: --privileged --init --shm-size=10g
    env:
      FULL: ${{ (github.event_name == 'schedule' || github.event_name == 'workflow_dispatch') && '--full' || '' }}
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          # The full tier builds an earlier commit.
          fetch-depth: 0

      - name: Rust
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup toolchain install stable --no-self-update --profile minimal --component clippy,rustfmt
          echo "RUST=$(rustc --version | cut -d' ' -f2)" >>"$GITHUB_ENV"

      - uses: actions/cache@v4
        with:
          key: test${{ env.FULL }}-${{ env.RUST }}-${{ hashFiles('Cargo.lock', 'Cargo.toml') }}
          restore-keys: test${{ env.FULL }}-${{ env.RUST }}-
          path: |
            /usr/local/cargo/registry
            /var/cache/hathi/target

      # With it, set-up gets mdBook, and need not compile kube-apiserver.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none

      # If the engine does not start, scripts/test names the tests that it skips.
      - name: Docker
        if: env.FULL != ''
        continue-on-error: true
        run: .github/start-docker

      - name: scripts/test
        run: scripts/test ${FULL:+"$FULL"}

      - name: scripts/test --containers
        if: env.FULL != '' && !cancelled()
        run: scripts/test --containers

      - name: Keep only the dependencies
        run: .github/keep-dependencies

      - name: Logs of the failed tests
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs
          path: |
            /tmp/hathi-kept-logs
            /var/cache/hathi/*.log
          if-no-files-found: ignore
