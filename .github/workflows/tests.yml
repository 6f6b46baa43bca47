# The checks and the whole suite, from the oldest to the newest Python and PostgreSQL.
# A job prepares its machine, and then calls only targets of the Makefile.
name: tests
on:
  push:
  pull_request:
  schedule:
    - cron: "17 2 * * *"
permissions:
  contents: read

jobs:
  suite:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ github.event_name == 'schedule' && 240 || 90 }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - {python: "3.9", postgresql: 14}
          - {python: "3.11", postgresql: 15}
          - {python: "3.12", postgresql: 16}
          - {python: "3.14", postgresql: 17}
          - {python: "3.15", postgresql: 18}
    steps:
      - uses: actions/checkout@v4
        with: {fetch-depth: 0}  # tests/compatibility runs older commits
      - uses: actions/setup-python@v5
        with: {python-version: "${{ matrix.python }}"}
      - name: Install PostgreSQL ${{ matrix.postgresql }}
        run: |
          sudo apt-get install --yes postgresql-common memcached nginx-light pgbouncer tinyproxy-bin
          sudo /usr/share/postgresql-common/pgdg/apt.postgresql.org.sh -y
          sudo apt-get install --yes postgresql-${{ matrix.postgresql }}
      - run: make --keep-going test test-system ${{ github.event_name == 'schedule' && (matrix.python == '3.11' && 'test-installation test-random' || 'test-random') || '' }}
        env:
          NSYNC_PG_BIN: "/usr/lib/postgresql/${{ matrix.postgresql }}/bin"
          CI: ""  # some programs are missing here, so their tests are left out; `whole` runs them

  long:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        part: [core, simulation, sharing, walks, histories, twins, private, values, visibility, users, copies, deletions, imports, following, bridge, commands, nodes, planted, sites]
    steps:
      - uses: actions/checkout@v4
        with: {fetch-depth: 0}
      - uses: actions/setup-python@v5
        with: {python-version: "3.15"}
      - run: sudo apt-get update && sudo apt-get install --yes postgresql memcached nginx-light pgbouncer tinyproxy-bin
      - run: make test-long-${{ matrix.part }}
        env: {CI: ""}

  newest-rucio:  # announces a release of Rucio that breaks nsync, while it is a candidate
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with: {fetch-depth: 0}
      - uses: actions/setup-python@v5
        with: {python-version: "3.15"}
      - run: sudo apt-get update && sudo apt-get install --yes postgresql memcached nginx-light pgbouncer tinyproxy-bin
      - run: make test-newest-rucio
        env: {CI: ""}

  whole:
    runs-on: ubuntu-24.04
    container: debian:12
    timeout-minutes: 90
    steps:
      - run: apt-get update && apt-get install --yes git make curl bzip2 gcc
      - uses: actions/checkout@v4
        with: {fetch-depth: 0}
      - uses: mamba-org/setup-micromamba@v2
      - run: micromamba create --yes --prefix /opt/python --channel conda-forge python=3.15
      - run: git config --global safe.directory "$PWD" && PATH="$PATH:/opt/python/bin" make ci

  containers:  # the only run on Rucio's real images
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with: {fetch-depth: 0}  # a member is upgraded from an older commit
      - uses: actions/setup-python@v5
        with: {python-version: "3.15"}
      - uses: mamba-org/setup-micromamba@v2
      - run: make .venv/dev.stamp .venv/cluster/stamp
      - run: sudo --preserve-env env "PATH=$PATH" make test-containers
        env: {NSYNC_ENGINE: docker, NSYNC_IMAGES: rucio}

  readers:
    strategy:
      fail-fast: false
      matrix:
        system: [windows-latest, macos-latest]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: {python-version: "3.15"}
      - run: make test-readers PYTHON=python
        shell: bash

  docs:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: {python-version: "3.15"}
      - run: make docs
      - uses: actions/upload-artifact@v4
        with: {name: site, path: site}

  wheel:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: {python-version: "3.15"}
      - run: make dist
      - uses: actions/upload-artifact@v4
        with: {name: dist, path: dist}
