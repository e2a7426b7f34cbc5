# Save this as .github/workflows/test.yaml, and put distjob's wheel into the folder "vendor".
on: push
jobs:
  test:
    runs-on: ubuntu-24.04
    container: python:3.15-slim
    services:
      redis:
        image: redis:8.12
      etcd:
        image: gcr.io/etcd-development/etcd:v3.6.18
        env:
          ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
          ETCD_ADVERTISE_CLIENT_URLS: http://etcd:2379
      zookeeper:
        image: zookeeper:3.9
    steps:
      - uses: actions/checkout@v7
      - run: |
          python3 -m venv .venv
          . .venv/bin/activate
          pip install "$(ls vendor/distjob_vm-*.whl)[redis,etcd-slim,zookeeper]" \
              flask 'gunicorn>=25.1' pytest pytest-xdist
          pytest -n 2 --distjob-store=redis://redis,etcd://etcd,zookeeper://zookeeper
