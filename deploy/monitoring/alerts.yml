# Alert rules for Prometheus. Each has a summary, a description and a remedy (the annotation "cure"), which is a command
# or a page of the manual. $N is the list of nameservers, such as 10.0.0.1:6527,10.0.0.2:6527,10.0.0.3:6527.
#
# The Prometheus jobs are stela-nameserver and stela-tablet, as in prometheus.yml. The label "cluster" distinguishes
# clusters. Every nameserver exports the cluster-wide metrics, and the rules use the leader's values.
groups:
  - name: stela
    rules:
      - alert: StelaServerDown
        expr: up{job=~"stela-.*"} == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: The server or its machine is down, or Prometheus cannot reach it or may not read its metrics.
          cure: Look at the end of its log and start it again. "stela doctor --nameservers $N" shows what else is wrong.

      - alert: StelaNoLeadingNameserver
        expr: max by (cluster) (stela_raft_has_leader or up{job="stela-nameserver"} * 0) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: No nameserver leads
          description: >-
            Reads and writes of rows go on, but no table can be changed, and no tablet that fails is replaced.
          cure: >-
            Start a majority of the nameservers. If their disks are lost, see "Most nameservers are lost" in
            docs/operate/troubleshooting.md.

      - alert: StelaLeaderChanges
        expr: max by (cluster) (changes(stela_raft_term[10m])) > 3
        labels:
          severity: warning
        annotations:
          summary: "The nameservers held {{ $value }} elections in 10 minutes"
          description: A nameserver restarts again and again, or its disk, its processor or the network is too slow.
          cure: >-
            Look for restarts and slow syncs in the logs. "stela cluster members --nameservers $N" shows who answers.

      - alert: StelaTabletOffline
        expr: max by (cluster) (stela_tablets{state="offline"} and on (instance) stela_raft_is_leader == 1) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} tablets are offline"
          description: Other tablets serve their partitions, with one replica less.
          cure: >-
            Start them. "showtablet" of ns_client shows which they are. If a machine is gone for good, see "Add and
            remove tablets" in docs/operate/troubleshooting.md.

      - alert: StelaPartitionWithoutLeader
        expr: max by (cluster) (stela_partitions{state="leaderless"} and on (instance) stela_raft_is_leader == 1) > 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} partitions have no leader"
          description: Their rows can be neither read nor written.
          cure: >-
            Start their tablets. If these are gone for good, see "A partition without a leader" in docs/operate/troubleshooting.md.

      - alert: StelaPartitionUnderReplicated
        expr: >-
          max by (cluster) (stela_partitions{state="under_replicated"} and on (instance) stela_raft_is_leader == 1) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} partitions have fewer replicas in sync than they should"
          description: They are served, but the next failure may stop them.
          cure: >-
            Start the missing tablets. If all run, "stela ops recoverdata --nameservers $N" brings the replicas back.

      - alert: StelaSlowSyncs
        expr: >-
          histogram_quantile(0.99, rate(stela_tablet_sync_seconds_bucket[5m])) > 0.1
          or histogram_quantile(0.99, rate(stela_raft_sync_seconds_bucket[5m])) > 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "One of 100 syncs at {{ $labels.instance }} takes {{ $value | humanizeDuration }} or more"
          description: Every write waits for a sync of the disk, on every replica.
          cure: Find out what else uses this disk, or take a faster one.

      - alert: StelaPutsRefused
        expr: stela_tablet_refuses_for_disk == 1 or stela_tablet_refuses_for_memory == 1
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} refuses puts for lack of disk space or memory"
          description: >-
            Less disk space is free than --disk_reserve_mb, or the indexes take more than --max_memory_mb. Reads and
            deletions go on.
          cure: >-
            Free some disk space, or raise --max_memory_mb. To spread the data, start another tablet and run
            "stela ops scaleout --nameservers $N". Puts are accepted again by themselves.

      - alert: StelaDiskNearlyFull
        expr: >-
          stela_tablet_disk_free_bytes / stela_tablet_disk_bytes < 0.15
          or stela_nameserver_disk_free_bytes / stela_nameserver_disk_bytes < 0.15
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanizePercentage }} of the disk of {{ $labels.instance }} are free"
          description: Puts are refused when less than --disk_reserve_mb is free.
          cure: >-
            Enlarge the disk, shorten the ttl of tables, or start another tablet and run
            "stela ops scaleout --nameservers $N".

      - alert: StelaBackupLate
        expr: >-
          max by (cluster) (
            stela_backup_age_seconds > 2 * (stela_backup_interval_seconds > 0)
            and on (instance) stela_raft_is_leader == 1
          )
        labels:
          severity: warning
        annotations:
          summary: "The last backup is {{ $value | humanizeDuration }} old"
          description: That is more than twice the time between two scheduled backups. Newer rows are in no backup.
          cure: '"stela backup schedule --nameservers $N" says why the last one failed.'

      - alert: StelaCertificateEnds
        expr: stela_certificate_left_seconds < 14 * 86400
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}"
          description: After that, nobody can open an encrypted connection to this server.
          cure: Replace its files with a new certificate from "stela cert server". The server needs no restart.

      - alert: StelaManyOpenFiles
        expr: process_open_fds{job=~"stela-.*"} / process_max_fds{job=~"stela-.*"} > 0.8
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of the files open that it may open"
          description: At the limit, it accepts no more connections.
          cure: Raise the limit with LimitNOFILE in its systemd unit or with "ulimit -n", and restart the server.
