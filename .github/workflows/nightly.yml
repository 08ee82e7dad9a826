# Runs `make deep` each night, divided into jobs that stay well below GitHub's limit of 6 hours. See tests/README.md.
name: nightly

on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  deep:
    strategy:
      fail-fast: false
      matrix:
        parts:
          - vectors meta unit property fuzz sim loopback browser portable
          - netns
          - uml vm
    runs-on: ubuntu-24.04
    timeout-minutes: 330
    env:
      PARTS: ${{ matrix.parts }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          fetch-depth: 0 # The compatibility tests unpack former releases.
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@f457c30a868e4760d3a6fcea5f25dc655b8edf39 # v3.2.1
      - run: .github/in-debian.sh make deep PARTS="$PARTS"
      - if: failure()
        uses: actions/upload-artifact@cf430e030ddbb5b0abf93d22962f4752f3646cd9 # v7.0.2
        with:
          name: logs-${{ strategy.job-index }}
          path: build/deep/**/*.log

  # The test clusters need cgroup v1, which GitHub's runners lack. The repository's variable KUBERNETES_RUNNER is the label
  # of a self-hosted runner that has it, with Docker and sudo.
  kubernetes:
    if: vars.KUBERNETES_RUNNER != ''
    runs-on: ${{ vars.KUBERNETES_RUNNER }}
    timeout-minutes: 330
    env:
      PARTS: kubernetes
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          fetch-depth: 0 # The compatibility tests unpack former releases.
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@f457c30a868e4760d3a6fcea5f25dc655b8edf39 # v3.2.1
      - run: .github/in-debian.sh make deep PARTS="$PARTS"
      - if: failure()
        uses: actions/upload-artifact@cf430e030ddbb5b0abf93d22962f4752f3646cd9 # v7.0.2
        with:
          name: logs-kubernetes
          path: build/deep/**/*.log

  kubernetes-was-not-tested:
    if: vars.KUBERNETES_RUNNER == ''
    runs-on: ubuntu-24.04
    steps:
      - run: echo '::warning::The tier kubernetes did not run. Set KUBERNETES_RUNNER to the label of a runner with cgroup v1.'
