# The controllers' settings. deploy/prepare.sh fills in the addresses, and adds the secrets.
namespace: prod
# Refuses any other store, and one that has lost its data. deploy/prepare.sh fills in a new UUID,
# and `distjob init` then writes it into the store.
store_id: ${DISTJOB_STORE_ID}
backend: zookeeper

zookeeper:
  hosts: "192.0.2.1:2281,192.0.2.2:2281,192.0.2.3:2281"
  tls: true
  ca_file: secrets/ca.pem
  cert_file: secrets/distjob.pem
  key_file: secrets/distjob.key
  # Without a user, new nodes would be open to every certificate of the CA.
  user: distjob
  password_file: secrets/distjob.password
