name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # tests/install installs Debian 12's packages, and the tests make namespaces, mounts and cgroups.
    container:
      # A fixed version, so that a new lint does not fail an old commit. All workflows name the same one.
      # It is also the rust-version of Cargo.toml, so no other job checks that.
      image: rust:1.100.1-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          # tests/released builds the last release from its commit.
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add clippy rustfmt
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      # tests/install gets Compose 5, Podman 5 and Nomad with it. Their tests would be skipped otherwise.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
          generate-run-shell: false
      # Ubuntu's kernel denies ordinary users their user namespaces, even in a privileged container.
      - run: echo 0 >/proc/sys/kernel/apparmor_restrict_unprivileged_userns
      # A new compiler reuses nothing of the one before.
      - id: rustc
        run: echo "version=$(rustc --version | cut -d ' ' -f 2)" >>"$GITHUB_OUTPUT"
      - uses: actions/cache@v5
        with:
          path: |
            target
            /usr/local/cargo/registry
          key: gate-${{ steps.rustc.outputs.version }}-${{ hashFiles('**/Cargo.lock', 'Cargo.toml') }}
          restore-keys: gate-${{ steps.rustc.outputs.version }}-
      - run: bash .ci/run
      - if: failure()
        uses: actions/upload-artifact@v6
        with:
          name: failed-tests
          path: target/failed-tests
          if-no-files-found: ignore

  # What a new contributor gets: an ordinary user, no test tools, and Ubuntu's ban on user namespaces.
  unprivileged:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    env:
      RUSTUP_TOOLCHAIN: 1.100.1
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: cargo test --locked
