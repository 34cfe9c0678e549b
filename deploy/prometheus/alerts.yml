# For prometheus.yml, under `rule_files`. Each `runbook` is an entry of the manual, which the package has in /usr/share/doc/drystone.
groups:
  - name: drystone
    rules:
      # One rule for each severity in the list of problems, so that a new kind needs none. They leave out the kinds that have a
      # rule for the whole cluster below. A rule on a node's own figures needs that node's page, so it replaces them only while
      # it is active.
      - alert: DrystoneHealthError
        expr: |
          max by (kind, subject) (drystone_problem{
            severity="error",
            kind!~"no_quorum|pgs_not_serving|pgs_unfound|slices_full|unreadable|lost_blocks|damaged_names|lost_data|writes_in_conflict",
            kind!~"backup_split|(fs|s3)_unserved|fs_address_unheld"
          })
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "Some Drystone data cannot be read or written: {{ $labels.kind }} ({{ $labels.subject }})"
          description: "`drystone status` has the cause and the remedy."
          runbook: "docs/operate/troubleshooting.md#{{ $labels.kind }}"
      - alert: DrystoneHealthWarning
        expr: |
          max by (kind, subject) (drystone_problem{
            severity="warning",
            kind!~"node_drained|disk_drained|pgs_moving|pool_splitting|voter_leaving",
            kind!~"domain_down|voter_down|voters_missing|flag_set|scrub_overdue|ssd_share_full",
            kind!~"pgs_degraded|pgs_inconsistent|recovery_too_full|pool_unplaceable|too_few_pgs",
            kind!~"parent_unavailable|schedule_overdue|backup_(failing|late)|(flatten|shrink|import|removal)_stalled",
            kind!~"(fs|s3)_(stopped|near_quota)|s3_unanswered"
          })
          unless on (kind) label_replace(ALERTS{alertname="DrystoneNodeDown"}, "kind", "node_down", "", "")
          unless on (kind) label_replace(ALERTS{alertname="DrystoneClockWrong"}, "kind", "clock_wrong", "", "")
          unless on (kind) label_replace(ALERTS{alertname="DrystoneCannotVote"}, "kind", "cannot_vote", "", "")
          unless on (kind) label_replace(ALERTS{alertname="DrystoneMetadataNearlyFull"}, "kind", "metadata_full", "", "")
          unless on (kind) label_replace(ALERTS{alertname="DrystoneDiskFailed"}, "kind", "disk_failed", "", "")
          unless on (kind) label_replace(ALERTS{alertname="DrystoneDiskSlow"}, "kind", "disk_slow", "", "")
          unless on (kind) label_replace(ALERTS{alertname="DrystoneDiskErrors"}, "kind", "disk_read_errors", "", "")
          unless on (kind) label_replace(ALERTS{alertname="DrystoneSliceNearlyFull"}, "kind", "slices_nearly_full", "", "")
          unless on (kind) label_replace(ALERTS{alertname="DrystoneSliceNearlyFull"}, "kind", "slices_backfill_full", "", "")
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Drystone needs attention: {{ $labels.kind }} ({{ $labels.subject }})"
          description: "`drystone status` has the cause and the remedy."
          runbook: "docs/operate/troubleshooting.md#{{ $labels.kind }}"
      # Many sound clusters are open, overcommitted or without io_uring for good, so these notes raise no alert.
      - alert: DrystoneHealthNote
        expr: |
          max by (kind, subject) (drystone_problem{
            severity="note",
            kind!~"access_open|data_unencrypted|overcommitted|without_io_uring",
            kind!~"single_voter|no_redundancy|scrub_disabled|pool_beyond_safe_level"
          })
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "Drystone has a note: {{ $labels.kind }} ({{ $labels.subject }})"
          description: "`drystone status` has the cause and the remedy."
          runbook: "docs/operate/troubleshooting.md#{{ $labels.kind }}"
      - alert: DrystoneMaintenanceUnfinished
        expr: max by (kind, subject) (drystone_problem{kind=~"node_drained|disk_drained|pgs_moving|pool_splitting|voter_leaving"})
        for: 24h
        labels: {severity: warning}
        annotations:
          summary: "Drystone maintenance has lasted for a day: {{ $labels.kind }} ({{ $labels.subject }})"
          description: "`drystone tasks` shows how far it is."
          runbook: "docs/operate/troubleshooting.md#{{ $labels.kind }}"
      - alert: DrystoneNotScraped
        expr: absent(drystone_registered)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus reaches no Drystone node"
          description: "All nodes are down, or the scrape targets are wrong. Most other Drystone alerts cannot fire."
          runbook: "docs/operate/troubleshooting.md#further-alerts"
      # A target is a node if it has answered as one, whatever its job is called; the alert then keeps itself alive. A node that
      # has never answered is known by the label that the Ansible role gives it, or by the job of scrape.yml.
      - alert: DrystoneNodeDown
        expr: |
          up == 0 and on (job, instance) (
            last_over_time(drystone_registered[1h]) or last_over_time(ALERTS{alertname="DrystoneNodeDown"}[1h])
            or up{service="drystone"} or up{job="drystone"}
          )
          or drystone_registered == 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "Drystone node {{ $labels.instance }} is down"
          description: "Its copies are missing until it returns or is marked out. `drystone status` shows what is affected."
          runbook: "docs/operate/troubleshooting.md#node_down"
      # The nodes cannot tell a service that has died from one that was taken away, but the list of targets can. A service is
      # recognised as a node is above.
      - alert: DrystoneServiceDown
        expr: |
          up == 0 and on (job, instance) (
            last_over_time(drystone_nfs_connections[1h]) or last_over_time(drystone_s3_connections[1h])
            or last_over_time(ALERTS{alertname="DrystoneServiceDown"}[1h])
            or up{service="drystone-serve"} or up{job="drystone-serve"}
          )
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Drystone service {{ $labels.instance }} is down"
          description: "File systems and stores depend on the remaining services. See `systemctl status drystone-serve` on that host."
          runbook: "docs/operate/troubleshooting.md#further-alerts"
      # Scrapes come at different times: what each clock differs by from Prometheus' own is compared with the nodes' median.
      - alert: DrystoneClockWrong
        expr: |
          abs(
            drystone_wall_clock_seconds - timestamp(drystone_wall_clock_seconds)
            - scalar(quantile(0.5, drystone_wall_clock_seconds - timestamp(drystone_wall_clock_seconds)))
          ) > 300
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The wall clock of {{ $labels.instance }} differs from the other Drystone nodes' by {{ $value | humanizeDuration }}"
          description: "Data is safe: nothing depends on it. Logs and the dates of scrubs are misleading. Does the host reach its time servers?"
          runbook: "docs/operate/troubleshooting.md#clock_wrong"
      - alert: DrystoneNoLeader
        expr: sum(drystone_raft_leader) == 0 or sum(drystone_problems{kind="no_quorum"}) == count(drystone_registered)
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "The Drystone metadata group has no leader"
          description: "No failover can happen and I/O stops when the leases end. More than half of the voters must run."
          runbook: "docs/operate/troubleshooting.md#no_quorum"
      - alert: DrystoneVoterDown
        expr: max by (voter) (drystone_voter_up) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Drystone metadata voter {{ $labels.voter }} is down"
          description: "Without a majority of the voters nothing serves. `drystone status` says whether another node can take its vote."
          runbook: "docs/operate/troubleshooting.md#voter_down"
      - alert: DrystoneCannotVote
        expr: drystone_cannot_vote == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Drystone node {{ $labels.instance }} cannot write its metadata region"
          description: "Its vote is missing, and without a majority of the voters nothing serves. Free space in the file system of its data_dir."
          runbook: "docs/operate/troubleshooting.md#cannot_vote"
      - alert: DrystoneMetadataNearlyFull
        expr: max(drystone_meta_used_ratio) > 0.75
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The Drystone metadata store is {{ $value | humanizePercentage }} full"
          description: "From 87.5% on no image, pool or disk can be added. Remove images or pools that nobody needs."
          runbook: "docs/operate/troubleshooting.md#metadata_full"
      - alert: DrystonePgsNotServing
        expr: sum(drystone_pgs{state=~"incomplete|down|peering"}) > 0 or max(drystone_problems{kind="pgs_not_serving"}) > 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} Drystone placement groups do not serve"
          description: "I/O to a part of the images hangs. `drystone status` names the pools."
          runbook: "docs/operate/troubleshooting.md#pgs_not_serving"
      - alert: DrystoneUnfound
        expr: sum(drystone_pgs_flagged{flag="unfound"}) > 0 or max(drystone_problems{kind="pgs_unfound"}) > 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} Drystone placement groups have blocks of which no copy is good"
          description: "Reading them fails. `drystone status` names the images and snapshots, and says what to do."
          runbook: "docs/operate/troubleshooting.md#pgs_unfound"
      # Every node shows the same problems of images, so the alerts about them continue through the restart of any of them.
      - alert: DrystoneImageDamaged
        expr: |
          max by (kind, subject) (drystone_problem{
            severity="error",
            kind=~"unreadable|lost_blocks|damaged_names|lost_data|writes_in_conflict"
          })
        labels: {severity: critical}
        annotations:
          summary: "Drystone image {{ $labels.subject }} is damaged: {{ $labels.kind }}"
          description: "A part of it, or of its snapshots or clones, cannot be read or lacks writes. `drystone status` says where, and what to do."
          runbook: "docs/operate/troubleshooting.md#{{ $labels.kind }}"
      - alert: DrystoneScheduleOverdue
        expr: max by (subject) (drystone_problem{kind="schedule_overdue"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The snapshot schedule of Drystone image {{ $labels.subject }} is overdue"
          description: "It has missed two snapshots. `drystone status` says what is in the way."
          runbook: "docs/operate/troubleshooting.md#schedule_overdue"
      - alert: DrystoneBackupFailing
        expr: max by (subject) (drystone_problem{kind="backup_failing"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The backups of Drystone image {{ $labels.subject }} keep failing"
          description: "Two or more runs in a row have failed. `drystone status` names the target and the last error."
          runbook: "docs/operate/troubleshooting.md#backup_failing"
      - alert: DrystoneBackupLate
        expr: max by (subject) (drystone_problem{kind="backup_late"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Drystone backup job {{ $labels.subject }} is late or failing"
          description: "See drystone_backup_late_images and drystone_backup_age_seconds. `drystone status` names the images, and says why."
          runbook: "docs/operate/troubleshooting.md#backup_late"
      - alert: DrystoneBackupSplit
        expr: max by (subject) (drystone_problem{kind="backup_split"})
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "Both sites of Drystone backup job {{ $labels.subject }} take writes"
          description: "The writes of one site will have to be given up. `drystone status` names the images."
          runbook: "docs/operate/troubleshooting.md#backup_split"
      - alert: DrystoneWorkStalled
        expr: max by (kind, subject) (drystone_problem{kind=~"(flatten|shrink|import|removal)_stalled"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Work on Drystone image {{ $labels.subject }} stands still: {{ $labels.kind }}"
          description: "`drystone status` says what it waits for."
          runbook: "docs/operate/troubleshooting.md#{{ $labels.kind }}"
      - alert: DrystoneParentUnavailable
        expr: max by (subject) (drystone_problem{kind="parent_unavailable"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Drystone clone {{ $labels.subject }} cannot read what it inherits"
          description: "A part of an ancestor in another pool does not serve. `drystone explain image` says what it waits for."
          runbook: "docs/operate/troubleshooting.md#parent_unavailable"
      - alert: DrystoneVotersMissing
        expr: max by (subject) (drystone_problem{kind="voters_missing"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The Drystone metadata has fewer voters than it is meant to have"
          description: "`drystone status` names the nodes that could vote."
          runbook: "docs/operate/troubleshooting.md#voters_missing"
      - alert: DrystoneScrubOverdue
        expr: max by (subject) (drystone_problem{kind="scrub_overdue"})
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Deep scrubs of Drystone pool {{ $labels.subject }} are overdue"
          description: "Decayed blocks stay unnoticed. `drystone status` says what to do."
          runbook: "docs/operate/troubleshooting.md#scrub_overdue"
      - alert: DrystoneSsdShareFull
        expr: max by (subject) (drystone_problem{kind="ssd_share_full"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The index of Drystone disk {{ $labels.subject }} has outgrown its share of the SSD"
          description: "Its writes run at the hard disk's speed. `drystone status` says what to do."
          runbook: "docs/operate/troubleshooting.md#ssd_share_full"
      - alert: DrystoneSingleVoter
        expr: max by (subject) (drystone_problem{kind="single_voter"})
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "One of several Drystone nodes keeps the metadata"
          description: "Nothing serves without it. Add voters, or silence this if it is intended."
          runbook: "docs/operate/troubleshooting.md#single_voter"
      - alert: DrystoneNoRedundancy
        expr: max by (subject) (drystone_problem{kind="no_redundancy"})
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "Drystone pool {{ $labels.subject }} loses data with one disk or host"
          description: "`drystone explain pool` says what to do. Silence this if it is intended."
          runbook: "docs/operate/troubleshooting.md#no_redundancy"
      - alert: DrystoneScrubDisabled
        expr: max by (subject) (drystone_problem{kind="scrub_disabled"})
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "Drystone pool {{ $labels.subject }} has no deep scrubs"
          description: "Decayed blocks stay unnoticed. Silence this if it is intended."
          runbook: "docs/operate/troubleshooting.md#scrub_disabled"
      - alert: DrystoneFileSystemUnserved
        expr: max by (subject) (drystone_problem{kind="fs_unserved"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Drystone file system {{ $labels.subject }} has no leader"
          description: "Its clients wait. `drystone status` says why no service leads it."
          runbook: "docs/operate/troubleshooting.md#fs_unserved"
      - alert: DrystoneFileSystemStopped
        expr: max by (subject) (drystone_problem{kind="fs_stopped"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Drystone file system {{ $labels.subject }} is exported and stopped"
          description: "Its clients wait until it is started. `drystone status` has the command."
          runbook: "docs/operate/troubleshooting.md#fs_stopped"
      - alert: DrystoneServiceAddressUnheld
        expr: max(drystone_problem{kind="fs_address_unheld"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No host has Drystone's service address"
          description: "NFS clients wait. `drystone cluster service-address` says what each service has met."
          runbook: "docs/operate/troubleshooting.md#fs_address_unheld"
      - alert: DrystoneFileSystemNearQuota
        expr: max by (subject) (drystone_problem{kind="fs_near_quota"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Drystone file system {{ $labels.subject }} is near its quota"
          description: "It has 90 % of the bytes or files that it may have. Remove files, or raise the quota."
          runbook: "docs/operate/troubleshooting.md#fs_near_quota"
      - alert: DrystoneStoreUnserved
        expr: max by (subject) (drystone_problem{kind="s3_unserved"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Drystone store {{ $labels.subject }} has no leader"
          description: "Its clients get errors. `drystone status` says why no service leads it."
          runbook: "docs/operate/troubleshooting.md#s3_unserved"
      - alert: DrystoneStoreUnanswered
        expr: max by (subject) (drystone_problem{kind="s3_unanswered"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Drystone store {{ $labels.subject }} is not answered by all services"
          description: "`drystone status` says which do not listen at its port, and why."
          runbook: "docs/operate/troubleshooting.md#s3_unanswered"
      - alert: DrystoneStoreStopped
        expr: max by (subject) (drystone_problem{kind="s3_stopped"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Drystone store {{ $labels.subject }} is stopped"
          description: "Its clients get errors until it is started. `drystone status` has the command."
          runbook: "docs/operate/troubleshooting.md#s3_stopped"
      - alert: DrystoneStoreNearQuota
        expr: max by (subject) (drystone_problem{kind="s3_near_quota"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Drystone store {{ $labels.subject }} is near its quota"
          description: "It has 90 % of the bytes or objects that it may have. Remove objects, or raise the quota."
          runbook: "docs/operate/troubleshooting.md#s3_near_quota"
      - alert: DrystoneS3Errors
        expr: |
          sum by (store) (rate(drystone_s3_requests_total{status=~"5..", status!="501"}[5m]))
            / sum by (store) (rate(drystone_s3_requests_total[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Requests to Drystone store {{ $labels.store }} fail"
          description: "See `drystone status`, and the services' logs."
          runbook: "docs/operate/troubleshooting.md#further-alerts"
      - alert: DrystoneS3CertificateExpires
        expr: drystone_s3_certificate_expiry_seconds - time() < 14 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The certificate for S3 on {{ $labels.instance }} ends within 14 days"
          description: "Renew it. If you have, the service's log says why it cannot use the files."
          runbook: "docs/operate/troubleshooting.md#further-alerts"
      - alert: DrystoneInconsistent
        expr: sum(drystone_pgs_flagged{flag="inconsistent"}) > 0 or max(drystone_problems{kind="pgs_inconsistent"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} Drystone placement groups have had bad copies or shards for an hour"
          description: "Recovery repairs them by itself: is it paused, or a slice full?"
          runbook: "docs/operate/troubleshooting.md#pgs_inconsistent"
      - alert: DrystoneDegraded
        expr: sum(drystone_missing_objects) > 0 or 0 * (max(drystone_problems{kind="pgs_degraded"}) > 0)
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} Drystone object copies or shards have been missing for half an hour"
          description: "Recovery does not finish: is a node down, or a slice full?"
          runbook: "docs/operate/troubleshooting.md#pgs_degraded"
      # Summaries look a slice's name up, so that the alert keeps its labels when the name changes. Without one, they give its number.
      - alert: DrystoneSliceNearlyFull
        expr: drystone_slice_used_bytes / drystone_slice_size_bytes >= on(instance) group_left() drystone_threshold_ratio{threshold="nearfull"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            Drystone slice
            {{ with printf "drystone_slice_info{slice='%s'}" $labels.slice | query }}{{ first . | label "name" }}{{ else }}{{ $labels.slice }}{{ end }}
            on {{ $labels.instance }} is {{ $value | humanizePercentage }} full
          description: "Add disks or remove images before writes to new places fail."
          runbook: "docs/operate/troubleshooting.md#slices_nearly_full"
      - alert: DrystoneSliceFull
        expr: max(drystone_full_slices) > 0 or max(drystone_problems{kind="slices_full"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} Drystone slices are full"
          description: "Writes to new places fail. `drystone status` names the slices; remove images or add disks."
          runbook: "docs/operate/troubleshooting.md#slices_full"
      - alert: DrystoneRecoveryTooFull
        expr: sum(drystone_pgs{state=~".*toofull"}) > 0 or max(drystone_problems{kind="recovery_too_full"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Recovery of Drystone placement groups waits for space"
          description: "It would take the room that clients need, and continues by itself when there is more. `drystone status` says what to add."
          runbook: "docs/operate/troubleshooting.md#recovery_too_full"
      - alert: DrystonePoolBeyondSafeLevel
        expr: max by (subject) (drystone_problem{kind="pool_beyond_safe_level"})
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "Drystone pool {{ $labels.subject }} is too full to be sure of healing the loss of a disk or host"
          description: "It holds more than drystone_pool_safe_bytes. Add disks or hosts, or keep a spare disk at hand."
          runbook: "docs/operate/troubleshooting.md#pool_beyond_safe_level"
      - alert: DrystoneFlagSet
        expr: max by (flag) (drystone_flag) > 0
        for: 24h
        labels: {severity: warning}
        annotations:
          summary: "The Drystone flag {{ $labels.flag }} has been set for a day"
          description: "Forgotten after maintenance? `drystone unset {{ $labels.flag }}` clears it."
          runbook: "docs/operate/troubleshooting.md#flag_set"
      - alert: DrystoneSliceClosed
        expr: drystone_slice_open == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: >-
            Drystone slice
            {{ with printf "drystone_slice_info{slice='%s'}" $labels.slice | query }}{{ first . | label "name" }}{{ else }}{{ $labels.slice }}{{ end }}
            on {{ $labels.instance }} does not serve
          description: "`drystone status` says why. With the node stopped, `drystone disk check` examines the disk."
          runbook: "docs/operate/troubleshooting.md#further-alerts"
      - alert: DrystoneDiskFailed
        expr: drystone_slice_failed == 1
        labels: {severity: critical}
        annotations:
          summary: "Disk {{ $labels.path }} on {{ $labels.instance }} has failed: {{ $labels.reason }}"
          description: "Its data is being re-replicated on other disks. `drystone disk replace` on that host puts another disk in its place."
          runbook: "docs/operate/troubleshooting.md#disk_failed"
      # The second operand covers the slices whose disks have no class yet.
      - record: slice:drystone:operation_seconds
        expr: |
          rate(drystone_slice_device_busy_seconds_total[10m]) / rate(drystone_slice_device_operations_total[10m])
            * on (instance, slice) group_left (class, paired) drystone_slice_class
          or on (instance, slice)
          rate(drystone_slice_device_busy_seconds_total[10m]) / rate(drystone_slice_device_operations_total[10m])
      - alert: DrystoneDiskSlow
        expr: |
          (slice:drystone:operation_seconds > 0.016)
            > on (class, paired) group_left 8 * quantile by (class, paired) (0.5, slice:drystone:operation_seconds > 0)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            The disk of slice
            {{ with printf "drystone_slice_info{slice='%s'}" $labels.slice | query }}{{ first . | label "name" }}{{ else }}{{ $labels.slice }}{{ end }}
            on {{ $labels.instance }} needs {{ $value | humanizeDuration }} per operation
          description: "Others of its class are eight times as fast; every write waits for the slowest copy. If it keeps stalling, it is emptied automatically."
          runbook: "docs/operate/troubleshooting.md#disk_slow"
      - alert: DrystoneDiskErrors
        expr: increase(drystone_slice_failures_total[10m]) > 0 or increase(drystone_slice_corrupt_reads_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: >-
            Drystone slice
            {{ with printf "drystone_slice_info{slice='%s'}" $labels.slice | query }}{{ first . | label "name" }}{{ else }}{{ $labels.slice }}{{ end }}
            on {{ $labels.instance }} met device errors or bad checksums
          description: "Answers came from other copies or shards. Consider replacing the disk."
          runbook: "docs/operate/troubleshooting.md#further-alerts"
      - alert: DrystoneDriveWearingOut
        # A drive without a threshold does not count its spare capacity. A critical warning is a problem, and has that alert.
        expr: |
          (
            drystone_nvme_wear_ratio >= 0.9
            or drystone_nvme_spare_ratio < (1 + (drystone_nvme_spare_threshold_ratio > 0)) / 2
          ) unless drystone_nvme_critical_warning > 0
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.device }} on {{ $labels.instance }} is wearing out"
          description: "`drystone disk ls` shows its wear and spare capacity. Plan its replacement."
          runbook: "docs/operate/troubleshooting.md#further-alerts"
      - alert: DrystoneScrubErrors
        expr: increase(drystone_scrub_errors_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Scrubs led by {{ $labels.instance }} found {{ $value | humanize }} bad or different copies or shards"
          description: "They are repaired from good ones; the log names objects and members. `drystone pg ls` shows the placement groups."
          runbook: "docs/operate/troubleshooting.md#further-alerts"
      - alert: DrystoneUnknownEpochs
        expr: increase(drystone_unknown_epochs_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} was sent frames with an epoch that no record knows"
          description: "They were refused. The log names who claimed to be primary: a process with a state that the cluster does not have, or somebody who forges frames."
          runbook: "docs/operate/troubleshooting.md#further-alerts"
      - alert: DrystoneCallersRefused
        expr: sum by (why) (increase(drystone_denied_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Drystone keeps refusing callers: {{ $labels.why }}"
          description: "A client lacks its key or a right, or somebody is trying to get in. The nodes' logs name the addresses."
          runbook: "docs/operate/troubleshooting.md#further-alerts"
      - alert: DrystoneBug
        expr: increase(drystone_broken_invariants_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has met a state that cannot be"
          description: "It has left one step out and continues. Please report the log's line. Restart the node if operations hang."
          runbook: "docs/operate/troubleshooting.md#further-alerts"
      - alert: DrystoneUnplacedPool
        expr: max(drystone_director_unplaced_pools) > 0 or max(drystone_problems{kind="pool_unplaceable"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A Drystone pool cannot be placed on the present nodes"
          description: "Too few hosts (or disks) with free space for its number of copies or shards."
          runbook: "docs/operate/troubleshooting.md#pool_unplaceable"
      - alert: DrystoneDomainDown
        expr: min by (level) (drystone_domains_down) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A whole {{ $labels.level }} of Drystone nodes is down"
          description: "Its data is not re-replicated meanwhile. `drystone status` names it."
          runbook: "docs/operate/troubleshooting.md#domain_down"
      - alert: DrystoneTooFewPgs
        expr: max by (pool) (drystone_pool_lacking_pgs) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Drystone pool {{ $labels.pool }} has too few placement groups for its disks"
          description: "That limits its capacity or balance. `drystone status` has the command that splits them."
          runbook: "docs/operate/troubleshooting.md#too_few_pgs"
      - alert: DrystoneLoopStalls
        expr: rate(drystone_loop_stalls_total[5m]) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A Drystone loop on {{ $labels.instance }} (core {{ $labels.core }}) often takes longer than 5 ms"
          description: "The host is short of CPU, or something else runs on the node's cores."
          runbook: "docs/operate/troubleshooting.md#further-alerts"
