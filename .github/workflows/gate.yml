# Run the gate without root, on the oldest and the newest supported Python. See docs/contributing/development.md.
name: gate

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  gate:
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.14"]
    runs-on: ubuntu-24.04
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the compatibility tests run earlier releases
          persist-credentials: false
      - uses: actions/setup-python@v6
        id: python
        with:
          python-version: ${{ matrix.python }}
      - uses: actions/cache@v4
        with:
          path: ~/.cache/gpulayer-tests
          key: tests-${{ steps.python.outputs.python-version }}-${{ hashFiles('.ci/requirements.txt') }}
      - run: .ci/run
        env:
          GPULAYER_TEST_BASE_PYTHON: ${{ steps.python.outputs.python-path }}
