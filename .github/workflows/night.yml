# Nightly checks that are too slow for each change: all tests, many simulation runs, a fault campaign
# with a new seed on each store, and external links.
name: night
on:
  schedule: [{cron: "17 2 * * *"}]
  workflow_dispatch:
permissions: {contents: read}

jobs:
  full:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        part: [gate, stores, clusters, production, libvirt, hosts, other, versions]
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false, fetch-depth: 0}  # the upgrade tests run the released commits
      - uses: actions/setup-python@v7
        with: {python-version: "3.12"}  # must match the host's apt packages, from which images are built
      - uses: mamba-org/setup-micromamba@v3
        with: {init-shell: none}
      - run: sudo env "PATH=$PATH" "DISTJOB_TEST_SEED=$GITHUB_RUN_NUMBER" .ci/run full ${{ matrix.part }}  # the tests of the libvirt hook and of stock hosts need root
      - uses: actions/upload-artifact@v7
        if: always()
        with: {name: "results-${{ matrix.part }}", path: build/results.tsv}

  every-test-has-run:
    needs: full
    if: ${{ !cancelled() }}
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false, fetch-depth: 0}
      - uses: actions/setup-python@v7
        with: {python-version: "3.12"}
      - uses: actions/download-artifact@v8
        with: {pattern: results-*, path: build/parts}
      - run: sudo env "PATH=$PATH" .ci/run check build/parts/*/results.tsv

  worlds:  # 20,000 seeds; one job would exceed its time limit
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        first: ["0", "4000", "8000", "12000", "16000"]
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false}
      - uses: actions/setup-python@v7
        with: {python-version: "3.12"}
      - run: env "DISTJOB_TEST_SEED=${{ matrix.first }}" .ci/run worlds

  campaigns:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        store: [sqlite, redis, redis-sentinel, redis-cluster, etcd, etcd-cluster, zookeeper, zookeeper-cluster]
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false}
      - uses: actions/setup-python@v7
        with: {python-version: "3.12"}
      - run: env "DISTJOB_TEST_SEED=$GITHUB_RUN_NUMBER" .ci/run campaigns ${{ matrix.store }}
      - uses: actions/upload-artifact@v7
        if: always()
        with: {name: "campaign-${{ matrix.store }}", path: build/campaigns}

  links:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false}
      - uses: actions/setup-python@v7
        with: {python-version: "3.12"}
      - run: .ci/run links
