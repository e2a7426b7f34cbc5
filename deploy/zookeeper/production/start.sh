#!/bin/sh
# Writes this machine's settings, and runs the server without root's privileges.
set -eu
umask 077
user=1000:1000  # "zookeeper" in the official image

sed -e "s/@ADDRESS@/$ADDRESS/" -e "s/@ADDRESS_1@/$ADDRESS_1/" -e "s/@ADDRESS_2@/$ADDRESS_2/" \
    -e "s/@ADDRESS_3@/$ADDRESS_3/" /zoo.cfg >/conf/zoo.cfg
echo "$SERVER_ID" >/data/myid

# ZooKeeper reads a key and its certificate from one file.
cat /run/secrets/server.key /run/secrets/server.pem >/conf/server.pem
cat /run/secrets/ca.pem >/conf/ca.pem

chown -R $user /conf /data /datalog
exec chroot --userspec=$user / zkServer.sh start-foreground
