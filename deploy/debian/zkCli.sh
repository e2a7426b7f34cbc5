#!/bin/sh
# The client that ships with ZooKeeper, from Debian's package: zkCli.sh -server HOST:PORT [COMMAND...]
set -eu

# Debian's jar does not name all that it needs: these two are for TLS.
jars=/usr/share/java
classes=${ZOO_CLASSPATH:-$jars/zookeeper.jar:$jars/netty-codec.jar:$jars/netty-resolver.jar}

# shellcheck disable=SC2086  # flags are several words
exec "${JAVA_HOME:+$JAVA_HOME/bin/}java" ${CLIENT_JVMFLAGS:-} ${JVMFLAGS:-} \
    -cp "$classes" org.apache.zookeeper.ZooKeeperMain "$@"
