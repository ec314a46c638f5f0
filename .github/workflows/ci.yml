name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * 1" # The weekly run ignores the versions in uv.lock, to detect breaking changes in dependencies.
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  full:
    name: Checks (${{ matrix.part }})
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        part: [quick, lint, environments, unit, contract, simulation, faults, integration]
    # Hosted runners are not root. .ci/run needs root to install Debian's servers and to create network namespaces.
    container:
      image: python:3.14-bookworm
      options: --privileged --init --shm-size 2g
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4 # For the Azure emulator.
        with:
          node-version: 26
      - uses: actions/setup-java@v4 # For Hadoop, Spark and Iceberg's REST server.
        with:
          distribution: temurin
          java-version: 25
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - if: github.event_name == 'schedule'
        run: pip install uv && uv lock --upgrade
      - run: .ci/run ${{ matrix.part }}

  quick:
    name: Unit and smoke tests (${{ matrix.os }}, Python ${{ matrix.python }})
    runs-on: ${{ matrix.os }}
    timeout-minutes: 20
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest]
        python: ["3.14", "3.15"]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
          allow-prereleases: true
      - run: pip install uv
      - if: github.event_name == 'schedule'
        run: uv lock --upgrade
      - run: uv run --locked --extra test pytest -n 4 tests/unit tests/smoke

  wheel:
    name: Wheel (${{ matrix.os }})
    runs-on: ${{ matrix.os }}
    timeout-minutes: 20
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.x"
      - run: pip install uv
      - run: tests/smoke_wheel.sh python
