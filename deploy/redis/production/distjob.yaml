# The controllers' settings for three Redis servers with sentinels.
# deploy/prepare.sh fills in the addresses.
namespace: prod
# Refuses any other store, and one that has lost its data. deploy/prepare.sh fills in a new UUID,
# and `distjob init` then writes it into the store.
store_id: ${DISTJOB_STORE_ID}
backend: redis

redis:
  sentinel:
    hosts:
      - 192.0.2.1:26379
      - 192.0.2.2:26379
      - 192.0.2.3:26379
    user: distjob
    password_file: secrets/distjob.password
  user: distjob
  password_file: secrets/distjob.password
  tls: true
  ca_file: secrets/ca.pem
  cert_file: secrets/distjob.pem
  key_file: secrets/distjob.key
