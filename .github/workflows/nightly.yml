name: Nightly

on:
  schedule:
    - cron: "43 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  extended:
    name: Extended tests (${{ matrix.part }})
    runs-on: ubuntu-latest
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        part: [environments, unit, contract, simulation, faults, integration]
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
      - run: .ci/run --extended ${{ matrix.part }}
