# Three controllers share a VM, and one of them is killed. See README.md in this folder.
x-python: &python
  image: ${DISTJOB_LIBVIRT_IMAGE:-distjob-libvirt:debian}
  init: true
  working_dir: /src/docs/examples/control-plane
  volumes: &volumes
    - ../../..:/src:ro                                 # distjob and this example
    - ${CONTROL_PLANE_SITE:?see README.md}:/site:ro    # dependencies
    - marks:/marks                                     # the guard's file
  environment: &environment
    PYTHONPATH: /src:/src/backends:/usr/lib/python3/dist-packages:/site
    PYTHONDONTWRITEBYTECODE: "1"
    LIBVIRT_URI: test+tcp://libvirtd/default

x-controller: &controller
  <<: *python
  command: ["python3", "controller.py"]
  depends_on: &both
    redis: {condition: service_healthy}
    libvirtd: {condition: service_healthy}

services:
  redis:
    image: ${DISTJOB_REDIS_IMAGE:-redis:8.12}
    command: [redis-server, --appendonly, "yes", --appendfsync, always, --maxmemory-policy, noeviction, --protected-mode, "no"]
    healthcheck: {test: [CMD, redis-cli, ping], interval: 1s, retries: 60}

  libvirtd:  # the test driver needs no hypervisor, and all connections share its VM
    image: ${DISTJOB_LIBVIRT_IMAGE:-distjob-libvirt:debian}
    init: true
    command: ["libvirtd", "--listen", "--config", "/src/docs/examples/control-plane/libvirtd.conf"]
    environment:
      LIBVIRT_DRIVER_DIR: /nowhere  # load no other driver
    volumes: ["../../..:/src:ro"]
    healthcheck:
      test: [CMD, python3, -c, "import libvirt; libvirt.open('test+tcp://127.0.0.1/default')"]
      interval: 1s
      retries: 60

  a: {<<: *controller, hostname: a}
  c: {<<: *controller, hostname: c}
  b:
    <<: *controller
    hostname: b
    environment:
      <<: *environment
      DIES_IN_ROUND: "5"

  summary:
    <<: *python
    command: ["python3", "summary.py", "a", "b", "c"]
    environment:
      <<: *environment
      KILLED: b
      DIES_IN_ROUND: "5"
    depends_on:
      <<: *both
      a: {condition: service_started}
      b: {condition: service_started}
      c: {condition: service_started}

volumes:
  marks: {}
