# Watches the dependencies each week (SECURITY.md).
name: dependencies
on:
  workflow_dispatch:
  schedule:
    - cron: "41 3 * * 1"
permissions:
  contents: read

jobs:
  audit:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    strategy:
      fail-fast: false
      matrix:
        python: ["3.9", "3.15"]
    continue-on-error: ${{ matrix.python == '3.9' }}  # many libraries have no more fixes for it
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: {python-version: "${{ matrix.python }}"}
      - run: make audit

  update:  # tests the newest versions; a maintainer commits the artifact
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with: {fetch-depth: 0}
      - uses: actions/setup-python@v5
        with: {python-version: "3.15"}
      - run: sudo apt-get update && sudo apt-get install --yes postgresql memcached nginx-light pgbouncer tinyproxy-bin
      - run: make constraints
      - run: make --keep-going check test test-system
        env: {CI: ""}
      - uses: actions/upload-artifact@v4
        with: {name: constraints, path: constraints.txt}
