# One of three machines, each with a Redis server and a sentinel.
# deploy/prepare.sh creates .env and the secrets.
x-common: &common
  image: ${DISTJOB_REDIS_IMAGE:-redis:8.12}
  network_mode: host
  restart: unless-stopped
  logging: {driver: json-file, options: {max-size: 10m, max-file: "3"}}
  security_opt: ["no-new-privileges:true"]
  environment:
    ADDRESS: ${ADDRESS:?run deploy/prepare.sh}
    ADDRESSES: ${ADDRESS_1} ${ADDRESS_2} ${ADDRESS_3}
  secrets: [ca.pem, server.pem, server.key, admin.password, distjob.password, peer.password]

services:
  redis:
    <<: *common
    command: [redisctl, run-server]
    volumes:
      - data:/data
      - ./redisctl:/usr/local/bin/redisctl:ro
      - ./tls.conf:/conf/tls.conf:ro
      - ./redis.conf:/conf/server.conf:ro
      - ./users.acl:/conf/users.acl:ro
      - ./peers.acl:/conf/peers.acl:ro
  sentinel:
    <<: *common
    command: [redisctl, run-sentinel]
    volumes:
      - sentinel:/data
      - ./redisctl:/usr/local/bin/redisctl:ro
      - ./tls.conf:/conf/tls.conf:ro
      - ./sentinel.conf:/conf/server.conf:ro
      - ./sentinel.users.acl:/conf/users.acl:ro
      - ./sentinel.peers.acl:/conf/peers.acl:ro

  # Runs only on request, for the commands that need no running server.
  redisctl:
    <<: *common
    entrypoint: [redisctl]
    profiles: [tools]
    restart: "no"
    volumes:
      - data:/data
      - ./redisctl:/usr/local/bin/redisctl:ro

volumes:
  data: {}
  sentinel: {}

secrets:
  ca.pem: {file: secrets/ca.pem}
  server.pem: {file: secrets/server.pem}
  server.key: {file: secrets/server.key}
  admin.password: {file: secrets/admin.password}
  distjob.password: {file: secrets/distjob.password}
  peer.password: {file: secrets/peer.password}
