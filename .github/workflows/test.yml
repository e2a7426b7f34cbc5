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
      - uses: actions/checkout@v7
        with: {persist-credentials: false}
      - uses: actions/setup-python@v7
        with: {python-version: "3.12"}
      - run: .ci/run fast

  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false, fetch-depth: 0}  # the upgrade tests run the released commits
      - uses: actions/setup-python@v7
        with: {python-version: "3.12"}  # must match the host's apt packages, from which images are built
      - run: sudo env "PATH=$PATH" .ci/run  # the tests of the libvirt hook need root

  matrix:  # the oldest client libraries, and the newest on each Python
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        entry: [oldest, "3.11", "3.12", "3.13", "3.14", "3.15"]
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false, fetch-depth: 0}
      - uses: actions/setup-python@v7
        with: {python-version: "3.12"}
      - uses: mamba-org/setup-micromamba@v3  # for the other Pythons
        with: {init-shell: none}
      - run: sudo env "PATH=$PATH" .ci/run matrix ${{ matrix.entry }}
