name: Long tests

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    strategy:
      fail-fast: false
      matrix:
        # Not `machine`: without KVM, its VM needs a core to itself, and a shared runner guarantees neither.
        parts: [tests, docker, costs, checked, simulator, kernels packages benchmarks rustdoc, fuzz]
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # tests/install installs Debian 12's packages, and the tests make namespaces, mounts and cgroups.
    container:
      # A fixed version, so that a new lint does not fail an old commit. All workflows name the same one.
      image: rust:1.100.1-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          # tests/released builds the last release from its commit.
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add clippy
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
          key: long-${{ matrix.parts }}-${{ steps.rustc.outputs.version }}-${{ hashFiles('**/Cargo.lock', 'Cargo.toml') }}
          restore-keys: long-${{ matrix.parts }}-${{ steps.rustc.outputs.version }}-
      - if: matrix.parts == 'fuzz'
        run: cargo install --locked cargo-fuzz
      # The gate passes without some programs, and tests/long without any. So this step is the one that notices.
      - if: matrix.parts == 'tests'
        name: Install all programs of the tests
        shell: bash
        run: |
          tests/install long | tee "$RUNNER_TEMP/install.log"
          ! grep -E '^(MISSING|not installed|could not install)' "$RUNNER_TEMP/install.log"
      - run: tests/long ${{ matrix.parts }}
      - if: failure()
        uses: actions/upload-artifact@v6
        with:
          name: failed-tests-${{ matrix.parts }}
          path: |
            target/failed-tests
            fuzz/artifacts
          if-no-files-found: ignore
