# The controllers' settings for three etcd members. deploy/prepare.sh fills in the addresses.
namespace: prod
# Refuses any other store, and one that has lost its data. deploy/prepare.sh fills in a new UUID,
# and `distjob init` then writes it into the store.
store_id: ${DISTJOB_STORE_ID}
backend: etcd

etcd:
  endpoints:
    - https://192.0.2.1:2379
    - https://192.0.2.2:2379
    - https://192.0.2.3:2379
  ca_file: secrets/ca.pem
  # The certificate logs in as the user distjob.
  cert_file: secrets/distjob.pem
  key_file: secrets/distjob.key
