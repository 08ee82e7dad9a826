# Runs the quick suite and the demo for each pull request, as an ordinary user, and the library's tests on Windows and macOS.
# See tests/README.md.
name: test

on:
  pull_request:
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        python: ["3.15", "3.11"] # That of .python-version, and the oldest.
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    env:
      PYTHON: python${{ matrix.python }}
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          fetch-depth: 0 # The compatibility tests unpack former releases.
          persist-credentials: false
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with:
          python-version: ${{ matrix.python }}
      - run: sudo tools/deps.sh test
      - run: make test
      - run: make demo

  library:
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          persist-credentials: false
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with:
          python-version-file: .python-version
      - run: python -m pip install --upgrade pip # For --group.
      - run: "python -m pip install --only-binary :all: -e . --group portable-tests"
      - run: python tests/portable/library_tests.py
