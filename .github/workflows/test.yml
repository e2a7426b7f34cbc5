# Checks for each push and pull request on GitHub. docs/development/tests.md describes what .ci/run does.
name: test
on:
  push: {branches: [main]}
  pull_request:
permissions: {contents: read}
concurrency: {group: "test-${{ github.ref }}", cancel-in-progress: true}

jobs:
  fast:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - uses: actions/setup-python@v5
        with: {python-version: "3.12"}
      - run: make venv
      - run: make lint
      - run: make types
      - run: make docs
      - run: make fast

  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false, fetch-depth: 0}  # the upgrade tests run the released commits
      - uses: actions/setup-python@v5
        with: {python-version: "3.12"}  # must match the host's apt packages, from which images are built
      - run: sudo env "PATH=$PATH" .ci/run  # the tests of the libvirt hook need root

  matrix:  # oldest and newest client libraries on each Python
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - uses: actions/setup-python@v5
        with:
          python-version: |
            3.11
            3.12
            3.13
            3.14
            3.15
      - run: make matrix
