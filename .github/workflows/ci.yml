# This workflow has never run. It has only been checked with actionlint.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  linux:
    name: Linux, ${{ matrix.name }}
    runs-on: ubuntu-latest
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        # Together, these jobs run all of `make test-all`, with whole grids.
        include:
          - name: checks and the CUDA tier
            command: make lint site test-cuda
          - name: first tier and the last release's pages
            command: make test test-old-docs
          - name: second tier, 1 of 4
            command: files=$(python tools/choose_tests.py --part 1/4) && make test-rest FILES="$files"
          - name: second tier, 2 of 4
            command: files=$(python tools/choose_tests.py --part 2/4) && make test-rest FILES="$files"
          - name: second tier, 3 of 4
            command: files=$(python tools/choose_tests.py --part 3/4) && make test-rest FILES="$files"
          - name: second tier, 4 of 4
            command: files=$(python tools/choose_tests.py --part 4/4) && make test-rest FILES="$files"
          - name: share on Python 3.11
            python: "3.11"
            command: make test-old-share
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0 # for the pages of the last release
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python || '3.15' }}
      - run: ${{ matrix.command }}
      - name: Say if the CUDA tier was skipped
        if: ${{ !cancelled() && contains(matrix.command, 'test-cuda') }}
        env:
          PYTHONPATH: tests/cuda_standin
        run: |
          reason=$(.venv/bin/python -c 'import standin; print(standin.why_unavailable())')
          if [ -n "$reason" ]; then
            echo "::warning title=The CUDA tier was skipped::$reason"
            echo "**The CUDA tier was skipped:** $reason" >> "$GITHUB_STEP_SUMMARY"
          fi

  share:
    name: share on ${{ matrix.os }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        os: [windows-latest, macos-latest]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: python -m pip install -r requirements.txt -c requirements-dev.txt pytest pytest-timeout .
      - name: Train with a joiner, and compare the weights with those of one PC
        run: python -m pytest tests/test_install.py::test_share_and_join_train_from_a_fresh_wheel
