# Alert rules for Prometheus. Each has a summary, a description and a remedy (the annotation "cure"), which cites a
# section of the manual. $N is the list of nameservers, such as 10.0.0.1:6527,10.0.0.2:6527,10.0.0.3:6527.
#
# The Prometheus jobs are stela-nameserver and stela-tablet, as in prometheus.yml. The label "cluster" distinguishes
# clusters. Every nameserver exports the cluster-wide metrics, and the rules use the leader's values.
groups:
  - name: stela
    rules:
      # An isolated follower reports a working cluster as bad, so the followers count only while there is no leader.
      - alert: StelaClusterUnhealthy
        expr: >-
          (max by (cluster) (stela_cluster_health and on (instance) stela_raft_is_leader == 1)
          or max by (cluster) (stela_cluster_health)) == 2
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The state of the cluster is bad
          description: Some rows cannot be read or written, or soon will not be, or nothing fails over.
          cure: >-
            "stela doctor --nameservers $N" and the console show the root cause and its remedy. See
            docs/operate/monitoring.md#health-states

      - alert: StelaServerDown
        expr: up{job=~"stela-.*"} == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: >-
            The server or its machine is down, or Prometheus cannot reach it or is not permitted to read its metrics.
          cure: >-
            Read the end of its log and restart it. "stela doctor --nameservers $N" lists other problems. See
            docs/operate/troubleshooting.md#diagnose-a-cluster

      - alert: StelaNoLeadingNameserver
        expr: max by (cluster) (stela_raft_has_leader or up{job="stela-nameserver"} * 0) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: The nameservers have no leader
          description: Reads and writes continue, but tables cannot be changed and nothing fails over.
          cure: >-
            Start a majority of the nameservers. If their disks are lost, see
            docs/operate/disaster-recovery.md#recover-from-loss-of-quorum

      - alert: StelaLeaderChanges
        expr: max by (cluster) (changes(stela_raft_term[10m])) > 3
        labels:
          severity: warning
        annotations:
          summary: "The nameservers held {{ $value }} elections in 10 minutes"
          description: A nameserver restarts repeatedly, or its disk, its CPU or the network is too slow.
          cure: >-
            Search the logs for restarts and slow syncs. "stela cluster members --nameservers $N" shows which
            nameservers respond. For a slow network, see
            docs/operate/deployment.md#spread-nameservers-over-several-data-centers

      - alert: StelaTabletOffline
        expr: max by (cluster) (stela_tablets{state="offline"} and on (instance) stela_raft_is_leader == 1) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} tablets are offline"
          description: Other tablets serve their partitions, with one replica fewer.
          cure: >-
            Start them; "showtablet" in ns_client lists them. If a machine is permanently lost, see
            docs/operate/scaling.md#remove-a-tablet

      - alert: StelaPartitionWithoutLeader
        expr: max by (cluster) (stela_partitions{state="leaderless"} and on (instance) stela_raft_is_leader == 1) > 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} partitions have no leader"
          description: Their rows can be neither read nor written.
          cure: >-
            Start their tablets. If these are permanently lost, see
            docs/operate/troubleshooting.md#recover-a-partition-without-a-leader

      - alert: StelaPartitionUnderReplicated
        expr: >-
          max by (cluster) (stela_partitions{state="under_replicated"} and on (instance) stela_raft_is_leader == 1) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} partitions have fewer replicas in sync than they should"
          description: They are served, but the next failure may make them unavailable.
          cure: >-
            Start the missing tablets. If all are running, run "stela ops recoverdata --nameservers $N". See
            docs/reference/findings.md#replicas-missing

      - alert: StelaWritesOnSingleDisk
        expr: >-
          max by (cluster) (stela_partitions_on_single_disk and on (instance) stela_raft_is_leader == 1) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} partitions acknowledge writes on a single disk"
          description: Only their leader is in sync. If its disk is lost now, so are the writes since the others left.
          cure: >-
            Start the missing tablets. To reject such writes instead, set min_insync=2. See
            docs/reference/findings.md#single-disk

      - alert: StelaSurvivalReduced
        expr: >-
          count by (cluster) (
            max by (cluster, db, table) (stela_table_survival and on (instance) stela_raft_is_leader == 1)
            < max by (cluster, db, table) (max_over_time(stela_table_survival[6h]))
          )
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} tables survive a smaller failure than they did in the last 6 hours"
          description: Their replicas are out of sync, or are spread over fewer zones or hosts than before.
          cure: >-
            "stela doctor --nameservers $N" states what each table survives, and why. See
            docs/reference/findings.md#table-survival

      - alert: StelaSlowSyncs
        expr: >-
          histogram_quantile(0.99, rate(stela_tablet_sync_seconds_bucket[5m])) > 0.1
          or histogram_quantile(0.99, rate(stela_raft_sync_seconds_bucket[5m])) > 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The 99th percentile of syncs at {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: Every write waits for a disk sync on every replica.
          cure: >-
            Remove competing load from the disk, or use a faster one. See docs/reference/findings.md#slow-disk

      - alert: StelaPutsRefused
        expr: stela_tablet_refuses_for_disk == 1 or stela_tablet_refuses_for_memory == 1
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} rejects puts for lack of disk space or memory"
          description: >-
            Free disk space is below --disk_reserve_mb, or the indexes exceed --max_memory_mb. Reads and deletes
            continue.
          cure: >-
            Free disk space or raise --max_memory_mb; puts then resume automatically. To spread the data, start another
            tablet and run "stela ops scaleout --nameservers $N". See
            docs/operate/troubleshooting.md#recover-from-a-full-disk and docs/reference/findings.md#memory-full

      - alert: StelaDiskNearlyFull
        expr: >-
          stela_tablet_disk_free_bytes / stela_tablet_disk_bytes < 0.15
          or stela_nameserver_disk_free_bytes / stela_nameserver_disk_bytes < 0.15
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Only {{ $value | humanizePercentage }} of the disk of {{ $labels.instance }} is free"
          description: A tablet rejects puts when free space falls below --disk_reserve_mb.
          cure: >-
            Enlarge the disk, shorten the TTL of tables, or start another tablet and run "stela ops scaleout
            --nameservers $N". See docs/reference/findings.md#disk-nearly-full

      - alert: StelaQuotaNearlyFull
        expr: max by (cluster, db) (stela_database_stored_bytes / (stela_database_quota_bytes > 0)) >= 0.9
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Database '{{ $labels.db }}' uses {{ $value | humanizePercentage }} of its storage quota"
          description: Its puts are rejected once it reaches the quota.
          cure: >-
            Delete rows, shorten the TTL of its tables, or raise the quota with "stela quota set". See
            docs/reference/findings.md#quota-nearly-full

      - alert: StelaQuotaFull
        expr: max by (cluster, db) (stela_database_stored_bytes / (stela_database_quota_bytes > 0)) >= 1
        labels:
          severity: critical
        annotations:
          summary: "Database '{{ $labels.db }}' has reached its storage quota"
          description: Its puts are rejected. Reads and deletes continue, and other databases are not affected.
          cure: >-
            Delete rows or raise the quota with "stela quota set"; puts then resume automatically. See
            docs/reference/findings.md#quota-full

      - alert: StelaStandbyLags
        expr: max by (cluster, site) (stela_replication_lag_seconds) > 30
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The standby {{ $labels.site }} lags by more than 30 s, or has no complete copy"
          description: A failover to it would lose the writes that it lacks.
          cure: >-
            Run "stela replication status --tables --nameservers $N", and remove the problem that it names. See
            docs/reference/findings.md#standby-lag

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
          description: That is more than twice the scheduled interval. Newer rows are not backed up.
          cure: >-
            "stela backup schedule --nameservers $N" shows why the last backup failed. See
            docs/reference/findings.md#backup-late

      - alert: StelaBackupGap
        expr: max by (cluster) (stela_backup_gap_seconds > 0 and on (instance) stela_raft_is_leader == 1)
        labels:
          severity: warning
        annotations:
          summary: "The newest backup follows a gap of {{ $value | humanizeDuration }} in the log"
          description: Some tables cannot be restored to a time between the last two backups.
          cure: >-
            Unless a failure explains the gap, back up more often or raise --log-keep-mb. See
            docs/reference/findings.md#backup-gap

      - alert: StelaCertificateEnds
        expr: stela_certificate_left_seconds < 14 * 86400
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: After that, no encrypted connection to this server can be opened.
          cure: >-
            Replace its files with a new certificate from "stela cert server"; no restart is needed. See
            docs/operate/security.md#rotate-certificates-and-secrets

      - alert: StelaManyOpenFiles
        expr: process_open_fds{job=~"stela-.*"} / process_max_fds{job=~"stela-.*"} > 0.8
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its open-file limit"
          description: At the limit, it accepts no more connections.
          cure: >-
            Raise the limit with LimitNOFILE in its systemd unit or with "ulimit -n", and restart the server. See
            docs/reference/findings.md#few-files
