name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write

jobs:
  packages:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - run: |
          sudo apt-get update
          sudo apt-get install -y rpm gcc-aarch64-linux-gnu qemu-user-static
          rustup target add aarch64-unknown-linux-gnu
      # No cache: what users install is built from nothing but the tag.
      - run: dist/package
      - run: dist/package --target aarch64-unknown-linux-gnu
      - run: gh release create "$GITHUB_REF_NAME" --draft --notes "See CHANGELOG.md." target/dist/*
        env:
          GH_TOKEN: ${{ github.token }}
