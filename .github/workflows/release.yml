# Builds the files of a release, and attaches them to a GitHub release if a version was tagged.
# See docs/guides/releasing.md.
name: release

on:
  push:
    tags: ["v[0-9]*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        include:
          - {architecture: amd64, runner: ubuntu-24.04}
          - {architecture: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag names the version
        if: github.ref_type == 'tag'
        run: grep -Fx "__version__ = \"${GITHUB_REF_NAME#v}\"" meshnet/version.py
      - run: make dist BUILDER=docker ARCHITECTURES=${{ matrix.architecture }}
      - uses: actions/upload-artifact@v6
        with:
          name: dist-${{ matrix.architecture }}
          path: dist/
          if-no-files-found: error

  publish:
    if: github.ref_type == 'tag'
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          path: build/artifacts
      - name: Merge the files of both architectures
        run: |
          mkdir dist
          for directory in build/artifacts/*; do cp "$directory"/* dist; done
          # This also proves that both builds agree on the files that have no architecture.
          for sums in "$PWD"/build/artifacts/*/SHA256SUMS; do (cd dist && sha256sum --check --quiet "$sums"); done
          tools/dist.sh checksums
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --generate-notes dist/*
        env:
          GH_TOKEN: ${{ github.token }}
