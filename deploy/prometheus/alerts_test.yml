# `promtool test rules alerts_test.yml`: that alerts fire, and end, when they should. Run by tests/testbed/system/tests/gate/monitoring/alerts.rs.
rule_files:
  - alerts.yml
evaluation_interval: 1m
tests:
  # In a job of any name: a node that has been dead for two hours, one that never answered, and a target that is not a node.
  - interval: 5m
    input_series:
      - series: 'up{job="storage", instance="a"}'
        values: '1 0x23 1x3'
      - series: 'drystone_registered{job="storage", instance="a"}'
        values: '1 stale _x23 1x3'
      - series: 'up{job="storage", instance="b", service="drystone"}'
        values: '0x24 stale'
      - series: 'up{job="storage", instance="switch"}'
        values: '0x28'
    alert_rule_test:
      - alertname: DrystoneNodeDown
        eval_time: 2h
        exp_alerts:
          - exp_labels: {severity: warning, job: storage, instance: a}
            exp_annotations:
              summary: "Drystone node a is down"
              description: "Its copies are missing until it returns or is marked out. `drystone status` shows what is affected."
              runbook: "docs/operate/troubleshooting.md#node_down"
          - exp_labels: {severity: warning, job: storage, instance: b, service: drystone}
            exp_annotations:
              summary: "Drystone node b is down"
              description: "Its copies are missing until it returns or is marked out. `drystone status` shows what is affected."
              runbook: "docs/operate/troubleshooting.md#node_down"
      - alertname: DrystoneNotScraped
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "Prometheus reaches no Drystone node"
              description: "All nodes are down, or the scrape targets are wrong. Most other Drystone alerts cannot fire."
              runbook: "docs/operate/troubleshooting.md#further-alerts"
      - alertname: DrystoneNodeDown
        eval_time: 2h10m
        exp_alerts: []
      - alertname: DrystoneNotScraped
        eval_time: 2h10m
        exp_alerts: []
  # Services of which another still runs: one that has been dead for over an hour, and two that never answered. Neither a restart nor
  # a node is one of them.
  - interval: 1m
    input_series:
      - {series: 'up{job="files", instance="runs"}', values: '1x10 0 1x65'}
      - {series: 'drystone_nfs_connections{job="files", instance="runs"}', values: '3x10 stale 3x65'}
      - {series: 'up{job="files", instance="a"}', values: '1 0x65 1x10'}
      - {series: 'drystone_s3_connections{job="files", instance="a"}', values: '0 stale'}
      - {series: 'up{job="files", instance="b", service="drystone-serve"}', values: '0x65 stale'}
      - {series: 'up{job="drystone-serve", instance="c"}', values: '0x65 stale'}
      - {series: 'up{job="drystone", instance="node"}', values: '0x70'}
    alert_rule_test:
      - alertname: DrystoneServiceDown
        eval_time: 11m45s
        exp_alerts: &services
          - exp_labels: {severity: warning, job: files, instance: a}
            exp_annotations:
              summary: "Drystone service a is down"
              description: "File systems and stores depend on the remaining services. See `systemctl status drystone-serve` on that host."
              runbook: "docs/operate/troubleshooting.md#further-alerts"
          - exp_labels: {severity: warning, job: files, instance: b, service: drystone-serve}
            exp_annotations:
              summary: "Drystone service b is down"
              description: "File systems and stores depend on the remaining services. See `systemctl status drystone-serve` on that host."
              runbook: "docs/operate/troubleshooting.md#further-alerts"
          - exp_labels: {severity: warning, job: drystone-serve, instance: c}
            exp_annotations:
              summary: "Drystone service c is down"
              description: "File systems and stores depend on the remaining services. See `systemctl status drystone-serve` on that host."
              runbook: "docs/operate/troubleshooting.md#further-alerts"
      - {alertname: DrystoneServiceDown, eval_time: 64m, exp_alerts: *services}
      - {alertname: DrystoneServiceDown, eval_time: 68m, exp_alerts: []}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="DrystoneNodeDown"})
        eval_time: 64m
        exp_samples: [{labels: '{instance="node"}', value: 1}]
  # Slices have the names that `drystone status` gives them.
  - interval: 1m
    input_series:
      - {series: 'drystone_slice_info{instance="a", slice="9030984727806980358", name="host5:nvme-SERIAL1/6"}', values: '1x10'}
      - {series: 'drystone_slice_info{instance="a", slice="1", name="host5:nvme-SERIAL1/0"}', values: '1x10'}
      - {series: 'drystone_slice_open{instance="a", slice="9030984727806980358"}', values: '0x10'}
      - {series: 'drystone_slice_failures_total{instance="a", slice="9030984727806980358"}', values: '0+1x10'}
      - {series: 'drystone_slice_used_bytes{instance="a", slice="9030984727806980358"}', values: '90x10'}
      - {series: 'drystone_slice_size_bytes{instance="a", slice="9030984727806980358"}', values: '100x10'}
      - {series: 'drystone_threshold_ratio{instance="a", threshold="nearfull"}', values: '0.85x10'}
    alert_rule_test:
      - alertname: DrystoneSliceNearlyFull
        eval_time: 6m
        exp_alerts:
          - exp_labels: &slice {severity: warning, instance: a, slice: "9030984727806980358"}
            exp_annotations:
              summary: "Drystone slice host5:nvme-SERIAL1/6 on a is 90% full"
              description: "Add disks or remove images before writes to new places fail."
              runbook: "docs/operate/troubleshooting.md#slices_nearly_full"
      - alertname: DrystoneSliceClosed
        eval_time: 6m
        exp_alerts:
          - exp_labels: *slice
            exp_annotations:
              summary: "Drystone slice host5:nvme-SERIAL1/6 on a does not serve"
              description: "`drystone status` says why. With the node stopped, `drystone disk check` examines the disk."
              runbook: "docs/operate/troubleshooting.md#further-alerts"
      - alertname: DrystoneDiskErrors
        eval_time: 6m
        exp_alerts:
          - exp_labels: *slice
            exp_annotations:
              summary: "Drystone slice host5:nvme-SERIAL1/6 on a met device errors or bad checksums"
              description: "Answers came from other copies or shards. Consider replacing the disk."
              runbook: "docs/operate/troubleshooting.md#further-alerts"
  # A dead voter is told by the others, until its vote has moved.
  - interval: 15s
    input_series:
      - series: 'drystone_voter_up{instance="a", voter="1"}'
        values: '1x60'
      - series: 'drystone_voter_up{instance="a", voter="3"}'
        values: '1x3 0x40 stale'
    alert_rule_test:
      - alertname: DrystoneVoterDown
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, voter: "3"}
            exp_annotations:
              summary: "Drystone metadata voter 3 is down"
              description: "Without a majority of the voters nothing serves. `drystone status` says whether another node can take its vote."
              runbook: "docs/operate/troubleshooting.md#voter_down"
      - alertname: DrystoneVoterDown
        eval_time: 13m
        exp_alerts: []
  # A voter whose root disk is full is told until it votes again.
  - interval: 15s
    input_series:
      - series: 'drystone_cannot_vote{instance="a"}'
        values: '0x3 1x20 0x20'
    alert_rule_test:
      - alertname: DrystoneCannotVote
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: "Drystone node a cannot write its metadata region"
              description: "Its vote is missing, and without a majority of the voters nothing serves. Free space in the file system of its data_dir."
              runbook: "docs/operate/troubleshooting.md#cannot_vote"
      - alertname: DrystoneCannotVote
        eval_time: 8m
        exp_alerts: []
  # A loop that stalls twice a second is told after five minutes, one that does now and then is not.
  - interval: 15s
    input_series:
      - series: 'drystone_loop_stalls_total{instance="a", core="0"}'
        values: '0+30x80'
      - series: 'drystone_loop_stalls_total{instance="a", core="1"}'
        values: '0+3x80'
    alert_rule_test:
      - alertname: DrystoneLoopStalls
        eval_time: 4m
        exp_alerts: []
      - alertname: DrystoneLoopStalls
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, core: "0"}
            exp_annotations:
              summary: "A Drystone loop on a (core 0) often takes longer than 5 ms"
              description: "The host is short of CPU, or something else runs on the node's cores."
              runbook: "docs/operate/troubleshooting.md#further-alerts"
  # A failed disk is told until it has been replaced: then its node says nothing of it any more.
  - interval: 15s
    input_series:
      - series: 'drystone_slice_failed{instance="a", slice="7", disk="d", path="/dev/x", reason="gone"}'
        values: '1x12 stale'
      - series: 'drystone_slice_open{instance="a", core="0", slice="7"}'
        values: '1x2 0x10 stale'
      - series: 'drystone_slice_open{instance="a", core="0", slice="8"}'
        values: '1x40'
    alert_rule_test:
      - alertname: DrystoneDiskFailed
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, instance: a, slice: "7", disk: d, path: /dev/x, reason: gone}
            exp_annotations:
              summary: "Disk /dev/x on a has failed: gone"
              description: "Its data is being re-replicated on other disks. `drystone disk replace` on that host puts another disk in its place."
              runbook: "docs/operate/troubleshooting.md#disk_failed"
      - alertname: DrystoneSliceClosed
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, core: "0", slice: "7"}
            exp_annotations:
              summary: "Drystone slice 7 on a does not serve"
              description: "`drystone status` says why. With the node stopped, `drystone disk check` examines the disk."
              runbook: "docs/operate/troubleshooting.md#further-alerts"
      - alertname: DrystoneDiskFailed
        eval_time: 5m
        exp_alerts: []
      - alertname: DrystoneSliceClosed
        eval_time: 5m
        exp_alerts: []
  # A clock that is three hours ahead is told until it is set right; seconds between scrapes are not a difference.
  - interval: 15s
    input_series:
      - series: 'drystone_wall_clock_seconds{instance="a"}'
        values: '5000+15x80'
      - series: 'drystone_wall_clock_seconds{instance="b"}'
        values: '5009+15x80'
      - series: 'drystone_wall_clock_seconds{instance="c"}'
        values: '15800+15x40 5615+15x39'
    alert_rule_test:
      - alertname: DrystoneClockWrong
        eval_time: 1m
        exp_alerts: []
      - alertname: DrystoneClockWrong
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, instance: c}
            exp_annotations:
              summary: "The wall clock of c differs from the other Drystone nodes' by 2h 59m 51s"
              description: "Data is safe: nothing depends on it. Logs and the dates of scrubs are misleading. Does the host reach its time servers?"
              runbook: "docs/operate/troubleshooting.md#clock_wrong"
      - alertname: DrystoneClockWrong
        eval_time: 15m
        exp_alerts: []
  # Metadata that fills is told before nothing can be added any more, by whichever voter says so.
  - interval: 15s
    input_series:
      - series: 'drystone_meta_used_ratio{instance="a"}'
        values: '0.5x20 0.8x40 0.6x20'
      - series: 'drystone_meta_used_ratio{instance="b"}'
        values: '0x80'
    alert_rule_test:
      - alertname: DrystoneMetadataNearlyFull
        eval_time: 5m
        exp_alerts: []
      - alertname: DrystoneMetadataNearlyFull
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "The Drystone metadata store is 80% full"
              description: "From 87.5% on no image, pool or disk can be added. Remove images or pools that nobody needs."
              runbook: "docs/operate/troubleshooting.md#metadata_full"
      - alertname: DrystoneMetadataNearlyFull
        eval_time: 17m
        exp_alerts: []
  # Problems of images: one alert for each, which lasts while any node shows it. Node a is restarted in the middle.
  - interval: 1m
    input_series:
      - series: 'drystone_problem{instance="a", subject="vm1", kind="lost_blocks", severity="error"}'
        values: '1x9 stale _x4 1x14 stale'
      - series: 'drystone_problem{instance="b", subject="vm1", kind="lost_blocks", severity="error"}'
        values: '1x29 stale'
      - series: 'drystone_problem{instance="b", subject="vm2", kind="schedule_overdue", severity="warning"}'
        values: '1x29 stale'
      - series: 'drystone_problem{instance="b", subject="vm2", kind="backup_failing", severity="warning"}'
        values: '1x29 stale'
      - series: 'drystone_problem{instance="b", subject="main", kind="backup_late", severity="warning"}'
        values: '1x29 stale'
      - series: 'drystone_problem{instance="b", subject="main", kind="backup_split", severity="error"}'
        values: '1x29 stale'
      - series: 'drystone_problem{instance="b", subject="vm3", kind="flatten_stalled", severity="warning"}'
        values: '1x29 stale'
      - series: 'drystone_problem{instance="b", subject="vm4", kind="shrink_stalled", severity="warning"}'
        values: '1x9 stale'
    alert_rule_test:
      - alertname: DrystoneImageDamaged
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: critical, subject: vm1, kind: lost_blocks}
            exp_annotations:
              summary: "Drystone image vm1 is damaged: lost_blocks"
              description: "A part of it, or of its snapshots or clones, cannot be read or lacks writes. `drystone status` says where, and what to do."
              runbook: "docs/operate/troubleshooting.md#lost_blocks"
      - alertname: DrystoneScheduleOverdue
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, subject: vm2}
            exp_annotations:
              summary: "The snapshot schedule of Drystone image vm2 is overdue"
              description: "It has missed two snapshots. `drystone status` says what is in the way."
              runbook: "docs/operate/troubleshooting.md#schedule_overdue"
      - alertname: DrystoneBackupFailing
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, subject: vm2}
            exp_annotations:
              summary: "The backups of Drystone image vm2 keep failing"
              description: "Two or more runs in a row have failed. `drystone status` names the target and the last error."
              runbook: "docs/operate/troubleshooting.md#backup_failing"
      - {alertname: DrystoneBackupFailing, eval_time: 32m, exp_alerts: []}
      - alertname: DrystoneBackupLate
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, subject: main}
            exp_annotations:
              summary: "Drystone backup job main is late or failing"
              description: "See drystone_backup_late_images and drystone_backup_age_seconds. `drystone status` names the images, and says why."
              runbook: "docs/operate/troubleshooting.md#backup_late"
      - alertname: DrystoneBackupSplit
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: critical, subject: main}
            exp_annotations:
              summary: "Both sites of Drystone backup job main take writes"
              description: "The writes of one site will have to be given up. `drystone status` names the images."
              runbook: "docs/operate/troubleshooting.md#backup_split"
      - {alertname: DrystoneWorkStalled, eval_time: 9m, exp_alerts: []}
      - alertname: DrystoneWorkStalled
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, subject: vm3, kind: flatten_stalled}
            exp_annotations:
              summary: "Work on Drystone image vm3 stands still: flatten_stalled"
              description: "`drystone status` says what it waits for."
              runbook: "docs/operate/troubleshooting.md#flatten_stalled"
      - {alertname: DrystoneImageDamaged, eval_time: 32m, exp_alerts: []}
      - {alertname: DrystoneScheduleOverdue, eval_time: 32m, exp_alerts: []}
      - {alertname: DrystoneWorkStalled, eval_time: 32m, exp_alerts: []}
  # One mistake by a person, and a client whose key was removed and who tries one node after the other for 20 minutes.
  - interval: 1m
    input_series:
      - series: 'drystone_denied_total{instance="a", why="no_right"}'
        values: '0 0 3x38'
      - series: 'drystone_denied_total{instance="a", why="unknown_key"}'
        values: '0+5x10 50x29'
      - series: 'drystone_denied_total{instance="b", why="unknown_key"}'
        values: '0x10 5+5x9 50x19'
    alert_rule_test:
      - {alertname: DrystoneCallersRefused, eval_time: 5m, exp_alerts: []}
      - alertname: DrystoneCallersRefused
        eval_time: 18m
        exp_alerts:
          - exp_labels: {severity: warning, why: unknown_key}
            exp_annotations:
              summary: "Drystone keeps refusing callers: unknown_key"
              description: "A client lacks its key or a right, or somebody is trying to get in. The nodes' logs name the addresses."
              runbook: "docs/operate/troubleshooting.md#further-alerts"
      - {alertname: DrystoneCallersRefused, eval_time: 27m, exp_alerts: []}
  # Problems of pools, disks and the metadata, and a clone that waits for its parent.
  - interval: 1m
    input_series:
      - series: 'drystone_problem{instance="a", subject="vm1", kind="parent_unavailable", severity="warning"}'
        values: '1x69 stale'
      - series: 'drystone_problem{instance="a", subject="metadata", kind="voters_missing", severity="warning"}'
        values: '1x69 stale'
      - series: 'drystone_problem{instance="a", subject="p", kind="scrub_overdue", severity="warning"}'
        values: '1x69 stale'
      - series: 'drystone_problem{instance="a", subject="h1:/dev/sdb", kind="ssd_share_full", severity="warning"}'
        values: '1x69 stale'
      - series: 'drystone_problem{instance="a", subject="metadata", kind="single_voter", severity="note"}'
        values: '1x69 stale'
      - series: 'drystone_problem{instance="a", subject="p", kind="no_redundancy", severity="note"}'
        values: '1x69 stale'
      - series: 'drystone_problem{instance="a", subject="p", kind="scrub_disabled", severity="note"}'
        values: '1x69 stale'
    alert_rule_test:
      - alertname: DrystoneParentUnavailable
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: critical, subject: "vm1"}
            exp_annotations:
              summary: "Drystone clone vm1 cannot read what it inherits"
              description: "A part of an ancestor in another pool does not serve. `drystone explain image` says what it waits for."
              runbook: "docs/operate/troubleshooting.md#parent_unavailable"
      - {alertname: DrystoneParentUnavailable, eval_time: 72m, exp_alerts: []}
      - alertname: DrystoneVotersMissing
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: warning, subject: "metadata"}
            exp_annotations:
              summary: "The Drystone metadata has fewer voters than it is meant to have"
              description: "`drystone status` names the nodes that could vote."
              runbook: "docs/operate/troubleshooting.md#voters_missing"
      - {alertname: DrystoneVotersMissing, eval_time: 72m, exp_alerts: []}
      - alertname: DrystoneScrubOverdue
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: warning, subject: "p"}
            exp_annotations:
              summary: "Deep scrubs of Drystone pool p are overdue"
              description: "Decayed blocks stay unnoticed. `drystone status` says what to do."
              runbook: "docs/operate/troubleshooting.md#scrub_overdue"
      - {alertname: DrystoneScrubOverdue, eval_time: 72m, exp_alerts: []}
      - alertname: DrystoneSsdShareFull
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: warning, subject: "h1:/dev/sdb"}
            exp_annotations:
              summary: "The index of Drystone disk h1:/dev/sdb has outgrown its share of the SSD"
              description: "Its writes run at the hard disk's speed. `drystone status` says what to do."
              runbook: "docs/operate/troubleshooting.md#ssd_share_full"
      - {alertname: DrystoneSsdShareFull, eval_time: 72m, exp_alerts: []}
      - alertname: DrystoneSingleVoter
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: info, subject: "metadata"}
            exp_annotations:
              summary: "One of several Drystone nodes keeps the metadata"
              description: "Nothing serves without it. Add voters, or silence this if it is intended."
              runbook: "docs/operate/troubleshooting.md#single_voter"
      - {alertname: DrystoneSingleVoter, eval_time: 72m, exp_alerts: []}
      - alertname: DrystoneNoRedundancy
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: info, subject: "p"}
            exp_annotations:
              summary: "Drystone pool p loses data with one disk or host"
              description: "`drystone explain pool` says what to do. Silence this if it is intended."
              runbook: "docs/operate/troubleshooting.md#no_redundancy"
      - {alertname: DrystoneNoRedundancy, eval_time: 72m, exp_alerts: []}
      - alertname: DrystoneScrubDisabled
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: info, subject: "p"}
            exp_annotations:
              summary: "Drystone pool p has no deep scrubs"
              description: "Decayed blocks stay unnoticed. Silence this if it is intended."
              runbook: "docs/operate/troubleshooting.md#scrub_disabled"
      - {alertname: DrystoneScrubDisabled, eval_time: 72m, exp_alerts: []}
  # Problems of file systems, which two nodes show; one of those goes away. The service address is one alert for all.
  - interval: 1m
    input_series:
      - series: 'drystone_problem{instance="a", subject="fs/f0", kind="fs_unserved", severity="error"}'
        values: '1x9 stale'
      - series: 'drystone_problem{instance="b", subject="fs/f0", kind="fs_unserved", severity="error"}'
        values: '1x19 stale'
      - series: 'drystone_problem{instance="a", subject="fs/f1", kind="fs_stopped", severity="warning"}'
        values: '1x9 stale'
      - series: 'drystone_problem{instance="b", subject="fs/f1", kind="fs_stopped", severity="warning"}'
        values: '1x19 stale'
      - series: 'drystone_problem{instance="a", subject="fs/f2", kind="fs_address_unheld", severity="error"}'
        values: '1x9 stale'
      - series: 'drystone_problem{instance="b", subject="fs/other", kind="fs_address_unheld", severity="error"}'
        values: '1x19 stale'
      - series: 'drystone_problem{instance="a", subject="fs/f3", kind="fs_near_quota", severity="warning"}'
        values: '1x9 stale'
      - series: 'drystone_problem{instance="b", subject="fs/f3", kind="fs_near_quota", severity="warning"}'
        values: '1x19 stale'
    alert_rule_test:
      - {alertname: DrystoneImageDamaged, eval_time: 2m, exp_alerts: []}
      - {alertname: DrystoneFileSystemUnserved, eval_time: 30s, exp_alerts: []}
      - alertname: DrystoneFileSystemUnserved
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, subject: fs/f0}
            exp_annotations:
              summary: "Drystone file system fs/f0 has no leader"
              description: "Its clients wait. `drystone status` says why no service leads it."
              runbook: "docs/operate/troubleshooting.md#fs_unserved"
      - {alertname: DrystoneFileSystemUnserved, eval_time: 22m, exp_alerts: []}
      - {alertname: DrystoneFileSystemStopped, eval_time: 14m, exp_alerts: []}
      - alertname: DrystoneFileSystemStopped
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, subject: fs/f1}
            exp_annotations:
              summary: "Drystone file system fs/f1 is exported and stopped"
              description: "Its clients wait until it is started. `drystone status` has the command."
              runbook: "docs/operate/troubleshooting.md#fs_stopped"
      - {alertname: DrystoneFileSystemStopped, eval_time: 22m, exp_alerts: []}
      - {alertname: DrystoneServiceAddressUnheld, eval_time: 30s, exp_alerts: []}
      - alertname: DrystoneServiceAddressUnheld
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "No host has Drystone's service address"
              description: "NFS clients wait. `drystone cluster service-address` says what each service has met."
              runbook: "docs/operate/troubleshooting.md#fs_address_unheld"
      - {alertname: DrystoneServiceAddressUnheld, eval_time: 22m, exp_alerts: []}
      - {alertname: DrystoneFileSystemNearQuota, eval_time: 14m, exp_alerts: []}
      - alertname: DrystoneFileSystemNearQuota
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, subject: fs/f3}
            exp_annotations:
              summary: "Drystone file system fs/f3 is near its quota"
              description: "It has 90 % of the bytes or files that it may have. Remove files, or raise the quota."
              runbook: "docs/operate/troubleshooting.md#fs_near_quota"
      - {alertname: DrystoneFileSystemNearQuota, eval_time: 22m, exp_alerts: []}
  # Stores. What is not implemented is not a failure.
  - interval: 1m
    input_series:
      - series: 'drystone_problem{instance="a", subject="s3/main", kind="s3_unserved", severity="error"}'
        values: '1x19 stale'
      - series: 'drystone_problem{instance="a", subject="s3/main", kind="s3_unanswered", severity="warning"}'
        values: '1x19 stale'
      - series: 'drystone_problem{instance="a", subject="s3/main", kind="s3_stopped", severity="warning"}'
        values: '1x19 stale'
      - series: 'drystone_problem{instance="a", subject="s3/main", kind="s3_near_quota", severity="warning"}'
        values: '1x19 stale'
      - series: 'drystone_s3_requests_total{instance="a", store="main", operation="PutObject", status="200"}'
        values: '0+100x60'
      - series: 'drystone_s3_requests_total{instance="a", store="main", operation="PutObject", status="501"}'
        values: '0+100x60'
      - series: 'drystone_s3_requests_total{instance="a", store="main", operation="PutObject", status="503"}'
        values: '0+50x20 1000x40'
      - series: 'drystone_s3_certificate_expiry_seconds{instance="a"}'
        values: '1000000x70 9000000x10'
    alert_rule_test:
      - {alertname: DrystoneStoreUnserved, eval_time: 30s, exp_alerts: []}
      - alertname: DrystoneStoreUnserved
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, subject: s3/main}
            exp_annotations:
              summary: "Drystone store s3/main has no leader"
              description: "Its clients get errors. `drystone status` says why no service leads it."
              runbook: "docs/operate/troubleshooting.md#s3_unserved"
      - {alertname: DrystoneStoreUnserved, eval_time: 22m, exp_alerts: []}
      - {alertname: DrystoneStoreUnanswered, eval_time: 30s, exp_alerts: []}
      - alertname: DrystoneStoreUnanswered
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, subject: s3/main}
            exp_annotations:
              summary: "Drystone store s3/main is not answered by all services"
              description: "`drystone status` says which do not listen at its port, and why."
              runbook: "docs/operate/troubleshooting.md#s3_unanswered"
      - {alertname: DrystoneStoreUnanswered, eval_time: 22m, exp_alerts: []}
      - {alertname: DrystoneStoreStopped, eval_time: 14m, exp_alerts: []}
      - alertname: DrystoneStoreStopped
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, subject: s3/main}
            exp_annotations:
              summary: "Drystone store s3/main is stopped"
              description: "Its clients get errors until it is started. `drystone status` has the command."
              runbook: "docs/operate/troubleshooting.md#s3_stopped"
      - {alertname: DrystoneStoreStopped, eval_time: 22m, exp_alerts: []}
      - {alertname: DrystoneStoreNearQuota, eval_time: 14m, exp_alerts: []}
      - alertname: DrystoneStoreNearQuota
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, subject: s3/main}
            exp_annotations:
              summary: "Drystone store s3/main is near its quota"
              description: "It has 90 % of the bytes or objects that it may have. Remove objects, or raise the quota."
              runbook: "docs/operate/troubleshooting.md#s3_near_quota"
      - {alertname: DrystoneStoreNearQuota, eval_time: 22m, exp_alerts: []}
      - {alertname: DrystoneS3Errors, eval_time: 9m, exp_alerts: []}
      - alertname: DrystoneS3Errors
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, store: main}
            exp_annotations:
              summary: "Requests to Drystone store main fail"
              description: "See `drystone status`, and the services' logs."
              runbook: "docs/operate/troubleshooting.md#further-alerts"
      - {alertname: DrystoneS3Errors, eval_time: 30m, exp_alerts: []}
      - {alertname: DrystoneS3CertificateExpires, eval_time: 50m, exp_alerts: []}
      - alertname: DrystoneS3CertificateExpires
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: "The certificate for S3 on a ends within 14 days"
              description: "Renew it. If you have, the service's log says why it cannot use the files."
              runbook: "docs/operate/troubleshooting.md#further-alerts"
      - {alertname: DrystoneS3CertificateExpires, eval_time: 75m, exp_alerts: []}
  # Hard disks among more fast ones are not slow. A fast one that is as slow as they are is.
  - interval: 1m
    input_series:
      - {series: 'drystone_slice_device_busy_seconds_total{instance="a", slice="1"}', values: '0+0.06x30'}
      - {series: 'drystone_slice_device_operations_total{instance="a", slice="1"}', values: '0+600x30'}
      - {series: 'drystone_slice_class{instance="a", slice="1", class="ssd", paired="false"}', values: '1x30'}
      - {series: 'drystone_slice_device_busy_seconds_total{instance="a", slice="2"}', values: '0+0.06x30'}
      - {series: 'drystone_slice_device_operations_total{instance="a", slice="2"}', values: '0+600x30'}
      - {series: 'drystone_slice_class{instance="a", slice="2", class="ssd", paired="false"}', values: '1x30'}
      - {series: 'drystone_slice_device_busy_seconds_total{instance="a", slice="3"}', values: '0+0.06x30'}
      - {series: 'drystone_slice_device_operations_total{instance="a", slice="3"}', values: '0+600x30'}
      - {series: 'drystone_slice_class{instance="a", slice="3", class="ssd", paired="false"}', values: '1x30'}
      - {series: 'drystone_slice_device_busy_seconds_total{instance="a", slice="4"}', values: '0+30x30'}
      - {series: 'drystone_slice_device_operations_total{instance="a", slice="4"}', values: '0+600x30'}
      - {series: 'drystone_slice_info{instance="a", slice="4", name="host5:nvme-SERIAL1/6"}', values: '1x30'}
      - {series: 'drystone_slice_class{instance="a", slice="4", class="ssd", paired="false"}', values: '1x30'}
      - {series: 'drystone_slice_device_busy_seconds_total{instance="a", slice="5"}', values: '0+30x30'}
      - {series: 'drystone_slice_device_operations_total{instance="a", slice="5"}', values: '0+600x30'}
      - {series: 'drystone_slice_class{instance="a", slice="5", class="hdd", paired="false"}', values: '1x30'}
    alert_rule_test:
      - alertname: DrystoneDiskSlow
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, slice: "4", class: ssd, paired: "false"}
            exp_annotations:
              summary: "The disk of slice host5:nvme-SERIAL1/6 on a needs 50ms per operation"
              description: "Others of its class are eight times as fast; every write waits for the slowest copy. If it keeps stalling, it is emptied automatically."
              runbook: "docs/operate/troubleshooting.md#disk_slow"
  # A rack is down only when all nodes that answer say so: one that is cut off sees the others as down.
  - interval: 1m
    input_series:
      - {series: 'drystone_domains_down{instance="a", level="rack"}', values: '0x4 1x9 0x5'}
      - {series: 'drystone_domains_down{instance="b", level="rack"}', values: '0x4 1x9 0x5'}
      - {series: 'drystone_domains_down{instance="a", level="room"}', values: '1x20'}
      - {series: 'drystone_domains_down{instance="b", level="room"}', values: '0x20'}
    alert_rule_test:
      - {alertname: DrystoneDomainDown, eval_time: 5m30s, exp_alerts: []}
      - alertname: DrystoneDomainDown
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: critical, level: rack}
            exp_annotations:
              summary: "A whole rack of Drystone nodes is down"
              description: "Its data is not re-replicated meanwhile. `drystone status` names it."
              runbook: "docs/operate/troubleshooting.md#domain_down"
      - {alertname: DrystoneDomainDown, eval_time: 16m, exp_alerts: []}
  # One node that has judged the pool is enough. A split ends it.
  - interval: 5m
    input_series:
      - {series: 'drystone_pool_lacking_pgs{instance="a", pool="few"}', values: '112x16 0x4'}
      - {series: 'drystone_pool_lacking_pgs{instance="b", pool="few"}', values: '0x21'}
      - {series: 'drystone_pool_lacking_pgs{instance="a", pool="enough"}', values: '0x21'}
    alert_rule_test:
      - {alertname: DrystoneTooFewPgs, eval_time: 55m, exp_alerts: []}
      - alertname: DrystoneTooFewPgs
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: warning, pool: few}
            exp_annotations:
              summary: "Drystone pool few has too few placement groups for its disks"
              description: "That limits its capacity or balance. `drystone status` has the command that splits them."
              runbook: "docs/operate/troubleshooting.md#too_few_pgs"
      - {alertname: DrystoneTooFewPgs, eval_time: 90m, exp_alerts: []}

  - name: a pool beyond its safe level raises one alert, however many nodes say so
    interval: 1m
    input_series:
      - series: drystone_problem{instance="a", kind="pool_beyond_safe_level", severity="note", subject="ssd"}
        values: 1+0x70 stale
      - series: drystone_problem{instance="b", kind="pool_beyond_safe_level", severity="note", subject="ssd"}
        values: 1+0x70 stale
    alert_rule_test:
      - {alertname: DrystonePoolBeyondSafeLevel, eval_time: 30m, exp_alerts: []}
      - eval_time: 65m
        alertname: DrystonePoolBeyondSafeLevel
        exp_alerts:
          - exp_labels: {severity: info, subject: ssd}
            exp_annotations:
              summary: "Drystone pool ssd is too full to be sure of healing the loss of a disk or host"
              description: "It holds more than drystone_pool_safe_bytes. Add disks or hosts, or keep a spare disk at hand."
              runbook: "docs/operate/troubleshooting.md#pool_beyond_safe_level"
      - {alertname: DrystoneHealthNote, eval_time: 65m, exp_alerts: []}
      - {alertname: DrystonePoolBeyondSafeLevel, eval_time: 75m, exp_alerts: []}

  - name: a problem that a node's own alert covers is not repeated
    interval: 1m
    input_series:
      - series: up{job="drystone", instance="c"}
        values: 0+0x20
      - series: drystone_problem{kind="node_down", severity="warning", subject="c"}
        values: 1+0x20
      - series: drystone_problem{kind="node_fault", severity="warning", subject="b"}
        values: 1+0x20
    alert_rule_test:
      - eval_time: 20m
        alertname: DrystoneHealthWarning
        exp_alerts:
          - exp_labels: {severity: warning, kind: node_fault, subject: b}
            exp_annotations:
              summary: "Drystone needs attention: node_fault (b)"
              description: "`drystone status` has the cause and the remedy."
              runbook: "docs/operate/troubleshooting.md#node_fault"

  - name: a drive is named before it warns by itself
    interval: 1m
    input_series:
      - {series: 'drystone_nvme_wear_ratio{instance="a", device="worn"}', values: '0.9x5'}
      - {series: 'drystone_nvme_wear_ratio{instance="a", device="warning"}', values: '1.1x5'}
      - {series: 'drystone_nvme_critical_warning{instance="a", device="warning"}', values: '4x5'}
      - {series: 'drystone_nvme_spare_ratio{instance="a", device="depleted"}', values: '0.5x5'}
      - {series: 'drystone_nvme_spare_threshold_ratio{instance="a", device="depleted"}', values: '0.1x5'}
      - {series: 'drystone_nvme_spare_ratio{instance="a", device="virtual"}', values: '0x5'}
      - {series: 'drystone_nvme_spare_threshold_ratio{instance="a", device="virtual"}', values: '0x5'}
    alert_rule_test:
      - eval_time: 5m
        alertname: DrystoneDriveWearingOut
        exp_alerts:
          - exp_labels: {severity: info, instance: a, device: worn}
            exp_annotations:
              summary: "worn on a is wearing out"
              description: "`drystone disk ls` shows its wear and spare capacity. Plan its replacement."
              runbook: "docs/operate/troubleshooting.md#further-alerts"
          - exp_labels: {severity: info, instance: a, device: depleted}
            exp_annotations:
              summary: "depleted on a is wearing out"
              description: "`drystone disk ls` shows its wear and spare capacity. Plan its replacement."
              runbook: "docs/operate/troubleshooting.md#further-alerts"
