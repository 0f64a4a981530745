name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write

jobs:
  packages:
    # Ubuntu 26.04 has no package qemu-user-static.
    runs-on: ubuntu-24.04
    env:
      RUSTUP_TOOLCHAIN: 1.100.1
    steps:
      - uses: actions/checkout@v5
      - run: |
          sudo apt-get update
          sudo apt-get install -y rpm gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user-static
          rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --target aarch64-unknown-linux-gnu
      # No cache: what users install is built from nothing but the tag.
      - run: dist/package
      - run: dist/package --target aarch64-unknown-linux-gnu
      - run: gh release create "$GITHUB_REF_NAME" --draft --notes "See CHANGELOG.md." target/dist/*
        env:
          GH_TOKEN: ${{ github.token }}
