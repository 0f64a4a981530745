name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  gate:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    # tests/install installs Debian 12's packages, and the tests make namespaces, mounts and cgroups.
    container:
      image: rust:1-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          # tests/released builds earlier versions from their commits.
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add clippy rustfmt
      # The image's compiler changes with each Rust release, and reuses nothing of the one before.
      - id: rustc
        run: echo "version=$(rustc --version | cut -d ' ' -f 2)" >>"$GITHUB_OUTPUT"
      - uses: actions/cache@v4
        with:
          path: |
            target
            /usr/local/cargo/registry
          key: gate-${{ steps.rustc.outputs.version }}-${{ hashFiles('**/Cargo.lock', 'Cargo.toml') }}
          restore-keys: gate-${{ steps.rustc.outputs.version }}-
      - run: bash .ci/run
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: failed-tests
          path: target/failed-tests
          if-no-files-found: ignore

  msrv:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    # The rust-version of Cargo.toml.
    container: rust:1.91-bookworm
    steps:
      - uses: actions/checkout@v4
      - uses: actions/cache@v4
        with:
          path: |
            target
            /usr/local/cargo/registry
          key: msrv-1.91-${{ hashFiles('Cargo.lock', 'Cargo.toml') }}
          restore-keys: msrv-1.91-
      - run: cargo build --locked
