name: test

on:
  push:
  pull_request:

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - name: ruff, mypy, the logic suite and a sample of every area
        run: .ci/run quick

  runtime:
    runs-on: ubuntu-latest
    container:
      image: python:3.14-bookworm  # .ci/run installs packages of Debian 12
      options: --init --privileged --shm-size=4g  # some tests create namespaces
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0  # some tests run earlier releases
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Install the CPU build of torch
        run: |
          python -m venv .venv
          .venv/bin/pip install --no-deps --index-url https://download.pytorch.org/whl/cpu torch
      - name: Real processes, commands and documentation
        run: .ci/run install runtime

  wheel:
    runs-on: ubuntu-latest
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: python -m pip wheel --no-deps --wheel-dir "$RUNNER_TEMP/wheel" .
      - name: Install the wheel with all extras, and use it outside the clone
        working-directory: ${{ runner.temp }}
        run: |
          python -m pip install "$(echo wheel/*.whl)[all]"
          python "$GITHUB_WORKSPACE/docs/examples/wordcount.py"
          seq 3 | zmesh map echo

  test:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    env:
      TMPDIR: /tmp  # the default of macOS leaves too little of a socket path's 103 bytes
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: python -m pip install -e '.[test,libraries]'
      - name: Tasks, actors, objects and the shell
        run: python -m pytest -v -n 2 --suite=posix
      - name: Something of every library
        if: ${{ !cancelled() }}
        run: python -m pytest -v -n 2 --suite=smoke
      - name: The portable side, in the emulation
        if: ${{ !cancelled() && runner.os == 'Linux' }}
        run: |
          python -m pytest -v -n 2 --suite=portable
          python -m tests.portable.emulation python -m pytest -v -n 2 --suite=posix
