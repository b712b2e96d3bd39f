# Alerts for Context Store. Prometheus reads this file through `rule_files`.
#
# The links lead to the runbook that every node serves. Replace http://127.0.0.1:4000 by an address
# at which you reach one of your nodes.
groups:
- name: contextstore
  rules:
  - alert: ContextStoreNodeDataLost
    expr: max by (job, node) (contextstore_node_condition{condition="data_lost"} unless on (job, instance) contextstore_shards_leaderless > 0) > 0
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.node }} has lost its data.'
      runbook_url: http://127.0.0.1:4000/runbook#a-node-has-lost-its-data
  - alert: ContextStoreNodeRestarting
    expr: max by (job, node) (contextstore_node_condition{condition="restarting"} unless on (job, instance) contextstore_shards_leaderless > 0) > 0
    for: 0m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.node }} keeps restarting.'
      runbook_url: http://127.0.0.1:4000/runbook#a-node-keeps-restarting
  - alert: ContextStoreNodeFailed
    expr: max by (job, node) (contextstore_node_condition{condition="failed"} unless on (job, instance) contextstore_shards_leaderless > 0) > 0
    for: 1m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.node }} has failed.'
      runbook_url: http://127.0.0.1:4000/runbook#a-node-has-failed
  - alert: ContextStoreNodeSecretMismatch
    expr: max by (job, node) (contextstore_node_condition{condition="secret_mismatch"} unless on (job, instance) contextstore_shards_leaderless > 0) > 0
    for: 1m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.node }} does not have the cluster''s secret.'
      runbook_url: http://127.0.0.1:4000/runbook#a-node-has-another-secret
  - alert: ContextStoreNodeStalled
    expr: max by (job, node) (contextstore_node_condition{condition="stalled"} unless on (job, instance) contextstore_shards_leaderless > 0) > 0
    for: 2m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.node }} is stalled.'
      runbook_url: http://127.0.0.1:4000/runbook#a-node-is-stalled
  - alert: ContextStoreNodeUnreachable
    expr: max by (job, node) (contextstore_node_condition{condition="unreachable"} unless on (job, instance) contextstore_shards_leaderless > 0) > 0
    for: 2m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.node }} is unreachable.'
      runbook_url: http://127.0.0.1:4000/runbook#a-node-is-unreachable
  - alert: ContextStoreNodePartitioned
    expr: max by (job, node) (contextstore_node_condition{condition="partitioned"}) > 0
    for: 2m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.node }} cannot reach all other nodes.'
      runbook_url: http://127.0.0.1:4000/runbook#nodes-cannot-reach-each-other
  - alert: ContextStoreReplicaDiverged
    expr: max by (job, node) (contextstore_node_condition{condition="replica_diverged"}) > 0
    for: 0m
    labels:
      severity: critical
    annotations:
      summary: A replica on {{ $labels.node }} differs from the others.
      runbook_url: http://127.0.0.1:4000/runbook#replicas-have-diverged
  - alert: ContextStoreDataCorrupt
    expr: max by (job, node) (contextstore_node_condition{condition="data_corrupt"}) > 0
    for: 5m
    labels:
      severity: critical
    annotations:
      summary: Corrupt data on {{ $labels.node }} is not repaired.
      runbook_url: http://127.0.0.1:4000/runbook#data-is-corrupt
  - alert: ContextStoreReplicaStopped
    expr: max by (job, node) (contextstore_node_condition{condition="replica_stopped"}) > 0
    for: 1m
    labels:
      severity: critical
    annotations:
      summary: A replica on {{ $labels.node }} stopped because of a fault.
      runbook_url: http://127.0.0.1:4000/runbook#a-replica-has-stopped
  - alert: ContextStoreDiskFull
    expr: max by (job, node) (contextstore_node_condition{condition="disk_full"}) > 0
    for: 1m
    labels:
      severity: critical
    annotations:
      summary: The disk of {{ $labels.node }} is full.
      runbook_url: http://127.0.0.1:4000/runbook#a-disk-is-full
  - alert: ContextStoreDiskLow
    expr: max by (job, node) (contextstore_node_condition{condition="disk_low"}) > 0
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: The disk of {{ $labels.node }} is nearly full.
      runbook_url: http://127.0.0.1:4000/runbook#a-disk-is-nearly-full
  - alert: ContextStoreDiskSlow
    expr: max by (job, node) (contextstore_node_condition{condition="disk_slow"}) > 0
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: The disk of {{ $labels.node }} is slow.
      runbook_url: http://127.0.0.1:4000/runbook#a-disk-is-slow
  - alert: ContextStoreNodeOverloaded
    expr: max by (job, node) (contextstore_node_condition{condition="overloaded"}) > 0
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.node }} refuses requests.'
      runbook_url: http://127.0.0.1:4000/runbook#a-node-is-overloaded
  - alert: ContextStoreClockSkew
    expr: max by (job, node) (contextstore_node_condition{condition="clock_skew"}) > 0
    for: 2m
    labels:
      severity: warning
    annotations:
      summary: The clock of {{ $labels.node }} is skewed.
      runbook_url: http://127.0.0.1:4000/runbook#a-clock-is-skewed
  - alert: ContextStoreCertificateExpiring
    expr: max by (job, node) (contextstore_node_condition{condition="certificate_expiring"}) > 0
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: The certificate of {{ $labels.node }} expires soon or has expired.
      runbook_url: http://127.0.0.1:4000/runbook#a-certificate-expires-soon
  - alert: ContextStoreMachineMajority
    expr: max by (job, node) (contextstore_node_condition{condition="machine_majority"}) > 0
    for: 15m
    labels:
      severity: warning
    annotations:
      summary: The machine of {{ $labels.node }} holds a majority of some shards.
      runbook_url: http://127.0.0.1:4000/runbook#one-machine-holds-a-majority
  - alert: ContextStoreDown
    expr: absent(contextstore_ready)
    for: 1m
    labels:
      severity: critical
    annotations:
      summary: No node responds.
      runbook_url: http://127.0.0.1:4000/runbook#no-node-responds
  - alert: ContextStoreShardsLeaderless
    expr: min by (job) (contextstore_shards_leaderless) > 0
    for: 1m
    labels:
      severity: critical
    annotations:
      summary: '{{ $value }} shards take no writes, because most of their replicas are unreachable.'
      runbook_url: http://127.0.0.1:4000/runbook#shards-have-lost-their-quorum
  - alert: ContextStoreShardsUnderReplicated
    expr: max by (job) (contextstore_shards_under_replicated) > 0 unless on (job) max by (job) (contextstore_node_condition{condition=~"data_corrupt|data_lost|disk_full|failed|partitioned|replica_diverged|replica_stopped|restarting|secret_mismatch|stalled|unreachable"}) > 0
    for: 15m
    labels:
      severity: warning
    annotations:
      summary: '{{ $value }} shards are under-replicated, though all nodes are reachable.'
      runbook_url: http://127.0.0.1:4000/runbook#shards-are-under-replicated
  - alert: ContextStoreNodeNotReady
    expr: contextstore_ready == 0 unless on (job) max by (job) (contextstore_node_condition{condition=~"data_corrupt|data_lost|disk_full|failed|partitioned|replica_diverged|replica_stopped|restarting|secret_mismatch|stalled|unreachable"}) > 0
    for: 15m
    labels:
      severity: warning
    annotations:
      summary: A node does not become ready.
      runbook_url: http://127.0.0.1:4000/runbook#a-node-does-not-become-ready
  - alert: ContextStoreCorruptionFound
    expr: contextstore_corruptions_total > 0 unless contextstore_corruptions_total == contextstore_corruptions_total offset 1h
    for: 0m
    labels:
      severity: warning
    annotations:
      summary: '{{ $labels.instance }} has found corrupt data. Its disk may be failing.'
      runbook_url: http://127.0.0.1:4000/runbook#data-is-corrupt
  - alert: ContextStoreArchiveNotHealthy
    expr: min by (job) (contextstore_archive_healthy) == 0
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: History is not copied to Postgres and accumulates on the nodes' disks.
      runbook_url: http://127.0.0.1:4000/runbook#the-archive-is-not-healthy
  - alert: ContextStoreArchiveLate
    expr: max by (job) (contextstore_archive_late) == 1
    for: 1m
    labels:
      severity: critical
    annotations:
      summary: More than archive_lag_warn_bytes of history wait for Postgres and fill the disks.
      runbook_url: http://127.0.0.1:4000/runbook#the-archive-is-not-healthy
  - alert: ContextStoreCompactorPaused
    expr: max by (job) (contextstore_compactor_endpoints_paused) > 0
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: 'Summaries or webhooks keep failing: windows lose their oldest turns instead.'
      runbook_url: http://127.0.0.1:4000/runbook#summaries-or-webhooks-fail
