# Run the gate without root, and its other tests as root.
# See docs/contributing/development.md.
name: gate

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  gate:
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
          python-version-file: .python-version
      - uses: actions/cache@v4
        with:
          path: ~/.cache/gpulayer-tests
          key: tests-${{ steps.python.outputs.python-version }}-${{ hashFiles('.ci/requirements.txt') }}
      # Some tests mount a file system in a user namespace, which Ubuntu forbids by default.
      - run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: .ci/run
        env:
          GPULAYER_TEST_BASE_PYTHON: ${{ steps.python.outputs.python-path }}

  root:
    runs-on: ubuntu-24.04
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        id: python
        with:
          python-version-file: .python-version
      # The accounts that the tests create must be able to read the clone.
      - run: sudo cp -r . /opt/clone
      - run: sudo -H GPULAYER_TEST_BASE_PYTHON="$BASE_PYTHON" /opt/clone/.ci/run root
        env:
          BASE_PYTHON: ${{ steps.python.outputs.python-path }}
