# Build, test and publish the sdist and wheel for a tag such as v1.2.3. The upload uses trusted
# publishing from the environment "release", so no secret is stored.
name: release
on:
  push: {tags: ["v*"]}
permissions: {contents: read}

jobs:
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false, fetch-depth: 0}
      - uses: actions/setup-python@v7
        with: {python-version: "3.12"}
      - run: sudo env "PATH=$PATH" .ci/run

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false}
      - uses: actions/setup-python@v7
        with: {python-version: "3.12"}
      - run: .ci/run package "$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v7
        with: {name: dist, path: dist, if-no-files-found: error}

  publish:
    needs: [gate, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: release
    permissions: {id-token: write}
    steps:
      - uses: actions/download-artifact@v8
        with: {name: dist, path: dist}
      - uses: pypa/gh-action-pypi-publish@release/v1
