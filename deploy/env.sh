# shellcheck shell=bash
# The cluster that the scripts in this directory manage. The names are those of OpenMLDB's tools/env.sh. Environment
# variables override the values below.

# The stela binary: a path, or a name in PATH. Other hosts must have it at the same path.
openmldb_bin_path=${openmldb_bin_path-stela}

# The nameservers, as host:port,host:port,host:port. Despite the name, there is no ZooKeeper. If the value is empty, the
# nameservers in the hosts file are used.
zk_cluster=${zk_cluster-}

# The cluster's name, after a slash. Servers refuse connections from clusters with another name.
zk_root_path=${zk_root_path-/openmldb}

# The hosts file that start-all.sh and stop-all.sh use, and the directory with the common flags of each role.
stela_hosts=${stela_hosts-$deploy_dir/hosts}
stela_conf=${stela_conf-$deploy_dir/conf}
