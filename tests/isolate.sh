# shellcheck shell=bash
# Hides the user's own cluster from a test. Otherwise, a command that names no nameservers would find them in the
# environment, or in the cluster.conf of an installed Debian package.
export STELA_CLUSTER_CONF=
unset STELA_NAMESERVERS STELA_ZK_CLUSTER
