# Nightly checks that are too slow for each change: many simulation runs, a fault campaign with a new
# seed on each store, and external links.
name: night
on:
  schedule: [{cron: "17 2 * * *"}]
  workflow_dispatch:
permissions: {contents: read}

jobs:
  worlds:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - uses: actions/setup-python@v5
        with: {python-version: "3.12"}
      - run: make venv
      - run: make worlds COUNT=20000
      - run: make limits-worlds COUNT=300

  campaigns:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        store: [sqlite, redis, redis-sentinel, redis-cluster, etcd, etcd-cluster, zookeeper, zookeeper-cluster]
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - uses: actions/setup-python@v5
        with: {python-version: "3.12"}
      - run: make venv
      - run: make campaign STORE=${{ matrix.store }} SECONDS=1200 SEED=${{ github.run_number }}
      - run: make limits-campaign STORE=${{ matrix.store }} SECONDS=600 SEED=${{ github.run_number }}
      - uses: actions/upload-artifact@v4
        if: always()
        with: {name: "campaign-${{ matrix.store }}", path: build/campaigns}

  links:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - uses: actions/setup-python@v5
        with: {python-version: "3.12"}
      - run: make venv
      - run: make links
