# Example alerts for distjob.hooks.metrics, distjob serve and distjob libvirt sync. Load them with
# rule_files: [alerts.yaml], and test them with: promtool test rules alerts.test.yaml
# Give the node_exporter target of each libvirt host the label distjob="host"; see docs/howto/placement.md.
# The annotation "runbook" is a path in distjob's repository. Put the URL of your copy before it.
groups:
  - name: distjob
    rules:
      - alert: DistjobStoreDown
        # The range needs two samples, and Prometheus scrapes once a minute by default.
        expr: sum by (instance) (increase(distjob_renewals_failed_total[3m])) > 2
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot renew its session and is about to lose its jobs"
          what_to_do: Check the store and the network. Run distjob doctor on that host.
          runbook: docs/howto/runbooks.md#the-store-is-down-or-slow
      - alert: DistjobNoSession
        expr: distjob_session_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no session and cannot hold or begin jobs"
          what_to_do: Check the store and the network. The controller's log has the last error.
          runbook: docs/howto/runbooks.md#the-store-is-down-or-slow
      - alert: DistjobStoreErrors
        expr: sum by (instance) (rate(distjob_store_errors_total[5m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "store requests from {{ $labels.instance }} fail repeatedly"
          what_to_do: The verb label shows which requests fail. LogHook logs each error at DEBUG.
          runbook: docs/howto/runbooks.md#the-store-is-down-or-slow
      - alert: DistjobStoreSlow
        expr: sum by (instance) (increase(distjob_store_delayed_total[3m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "calls of {{ $labels.instance }} are waiting for a slow store"
          what_to_do: Check the store's disk, CPU and network, or lower the rate of jobs.
          runbook: docs/howto/runbooks.md#the-store-is-down-or-slow
      - alert: DistjobHeldVeryLong
        expr: max by (type, instance) (distjob_longest_held_seconds{type!~"(async|resource).*"}) > 3600
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has held a {{ $labels.type }} job for more than an hour"
          what_to_do: Find the job with distjob ls --sort age. If the holder hangs, stop it or run distjob evict.
          runbook: docs/howto/runbooks.md#a-vm-is-stuck
      - alert: DistjobLongJobHeldVeryLong
        expr: max by (type, instance) (distjob_longest_held_seconds{type=~"async.*"}) > 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has run an {{ $labels.type }} job for more than a day"
          what_to_do: distjob status shows its phase and progress; distjob abort asks it to stop.
          runbook: docs/howto/runbooks.md#a-vm-is-stuck
      - alert: DistjobPlaceHeldVeryLong
        expr: max by (type, instance) (distjob_longest_held_seconds{type=~"resource.*"}) > 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has held a permit in a resource for more than a day"
          what_to_do: Find the permit with distjob ls --resources --sort age.
          runbook: docs/howto/runbooks.md#a-vm-is-stuck
      - alert: DistjobGone
        # A site with only libvirt hosts or scripts never has this metric.
        expr: absent(distjob_session_up) and on () max_over_time(distjob_session_up[1d])
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: no target exports distjob metrics
          what_to_do: Check that the controllers are running and are being scraped.
          runbook: docs/howto/runbooks.md#metrics-are-missing
      - alert: DistjobServeBlind
        expr: distjob_serve_store_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "distjob serve on {{ $labels.instance }} cannot reach the store"
          what_to_do: The dashboard shows stale data. Check the store and the network.
          runbook: docs/howto/runbooks.md#the-store-is-down-or-slow
      - alert: DistjobUnreadable
        expr: max(distjob_serve_unreadable) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} VMs have unreadable records, so no job can begin on them"
          what_to_do: Run distjob ls to see the VMs and the reasons.
          runbook: docs/howto/runbooks.md#a-vm-is-stuck
      - alert: DistjobUnowned
        expr: max(distjob_serve_unowned) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} async jobs have no owner"
          what_to_do: List them with distjob ls --orphans. Adopt each job, or check its VM and then discard it. For a job that is given up, use distjob retry.
          runbook: docs/howto/runbooks.md#a-job-is-orphaned
      - alert: DistjobAbandonedReservation
        # Raise the threshold if a healthy operation can wait longer between two steps.
        expr: max by (type) (distjob_serve_unowned_reservation_seconds) > 3600
        for: 5m  # until a sweep has stored a step's crash, the time counts from the step's start
        labels: {severity: warning}
        annotations:
          summary: "a reserved {{ $labels.type }} job has had no owner for {{ $value | humanizeDuration }}"
          what_to_do: distjob ls shows the VM and the operation. Look the operation up in your engine. If it will not continue, repair the VM and discard the job.
          runbook: docs/howto/runbooks.md#a-reservation-is-abandoned
      - alert: DistjobNoWorker
        expr: >-
          max by (type, name) (distjob_serve_accepted{state="waiting"})
          unless max by (type, name) (distjob_serve_accepted{state="running"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "accepted {{ or $labels.name $labels.type }} jobs are waiting, and no worker runs one"
          what_to_do: Check that a worker has a handler for these jobs, and read its log.
          runbook: docs/howto/runbooks.md#a-vm-is-stuck
      - alert: DistjobWorkersStalled
        # Raise the threshold if a healthy job can run longer without a new step or progress.
        expr: max by (type, name) (distjob_serve_stalled_seconds) > 4 * 3600
        labels: {severity: warning}
        annotations:
          summary: "accepted {{ or $labels.name $labels.type }} jobs are waiting, and the running ones have shown no progress for {{ $value | humanizeDuration }}"
          what_to_do: Find the running jobs with distjob ls, and read their workers' logs. If a job hangs, run distjob abort, or restart its worker.
          runbook: docs/howto/runbooks.md#a-vm-is-stuck
      - alert: DistjobJobFailed
        # increase(distjob_outcomes_total) would miss the first failure after a worker's start.
        # The range keeps the alert when the worker restarts.
        expr: >-
          time() - max by (type, name, outcome, instance)
          (max_over_time(distjob_last_outcome_timestamp_seconds{outcome=~"failed|given up"}[1h])) < 3600
        labels: {severity: warning}
        annotations:
          summary: "an accepted {{ or $labels.name $labels.type }} job on {{ $labels.instance }} had the outcome '{{ $labels.outcome }}' in the last hour"
          what_to_do: The worker's log names the VM and the error. Check the VM, and remove the cause. A job that is given up keeps its VM until you run distjob retry or distjob discard.
          runbook: docs/howto/runbooks.md#a-job-has-failed
      - alert: DistjobLeaseLost
        expr: sum by (type, instance) (increase(distjob_lost_total{how="session"}[10m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} lost {{ $labels.type }} jobs because its session ended"
          what_to_do: Another controller may be changing the same VM. Look for process pauses and network faults.
          runbook: docs/howto/runbooks.md#a-lease-was-lost
      - alert: DistjobJobBroken
        expr: sum by (type, instance) (increase(distjob_lost_total{how="force"}[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.type }} jobs of {{ $labels.instance }} were evicted"
          what_to_do: Check the log for who ran distjob evict or distjob discard, and why.
          runbook: docs/howto/runbooks.md#a-lease-was-lost
      - alert: DistjobOrphan
        expr: sum by (type) (increase(distjob_evicted_total{how="orphaned", type!~"resource.*"}[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.type }} jobs have lost their owner"
          what_to_do: Workers continue accepted jobs, and engines continue reserved jobs. List the others with distjob ls --orphans. Adopt each job, or check its VM and then discard it.
          runbook: docs/howto/runbooks.md#a-job-is-orphaned
      - alert: DistjobRenewalsLate
        expr: >-
          histogram_quantile(0.99, sum by (le, instance)
          (rate(distjob_keep_alive_late_ratio_bucket[10m]))) > 0.17
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} renews its session late; a delay of 0.57 TTL loses its jobs"
          what_to_do: Look for long pauses of the process and a slow store, or raise session.ttl.
          runbook: docs/howto/runbooks.md#a-lease-was-lost
      - alert: DistjobWaitsInVain
        expr: >-
          sum by (type) (rate(distjob_timed_out_total[15m]) + rate(distjob_refused_total[15m])) > 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "many {{ $labels.type }} requests time out or are refused"
          what_to_do: distjob ls shows who holds the VMs, and for how long.
          runbook: docs/howto/runbooks.md#a-vm-is-stuck
      - alert: DistjobGuestOnTwoHosts
        expr: distjob_placement_duplicated_guests > 0
        labels: {severity: critical}
        annotations:
          summary: "a guest of {{ $labels.instance }} is also on another host"
          what_to_do: Find it with distjob placement ls. Destroy a copy only if another one runs and neither is in post-copy. Then check the disks.
          runbook: docs/howto/runbooks.md#a-guest-is-on-two-hosts
      - alert: DistjobGuestStranded
        expr: distjob_placement_stranded_guests > 0
        for: 2m  # the next sync may resume the guest
        labels: {severity: critical}
        annotations:
          summary: "a migration has left a guest of {{ $labels.instance }} paused"
          what_to_do: Keep the paused copy. Make the store and both hosts' agents available. If the guest stays paused, distjob placement ls prints the remedy.
          runbook: docs/howto/runbooks.md#a-guest-is-stranded
      - alert: DistjobGuestKeptOff
        expr: distjob_placement_kept_off_guests > 0
        for: 5m  # after a power cut, the store may be late, and sync then starts the guests
        labels: {severity: critical}
        annotations:
          summary: "guests of {{ $labels.instance }} are still off after its boot, because their start was refused or has failed"
          what_to_do: Run distjob doctor --host on that host. If the store is unreachable, bring it back, and sync starts the guests. Otherwise doctor prints the reason and the remedy.
          runbook: docs/howto/runbooks.md#a-guest-is-kept-off
      - alert: DistjobLeftoverClaim
        expr: distjob_placement_leftover_claims > 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "a guest of {{ $labels.instance }} cannot migrate: another host has kept its claim"
          what_to_do: distjob ls names the host. Run distjob libvirt sync there, or power it off and run distjob placement release.
          runbook: docs/howto/runbooks.md#a-host-is-dead
      - alert: DistjobSyncFails
        expr: time() - distjob_placement_sync_timestamp_seconds > 600
        labels: {severity: warning}
        annotations:
          summary: "distjob libvirt sync has not finished on {{ $labels.instance }} for ten minutes"
          what_to_do: Read the log with journalctl -u distjob-libvirt-sync on that host.
          runbook: docs/howto/runbooks.md#a-host-does-not-sync
      - alert: DistjobHostDataMissing
        # Only the label identifies a host that has never had data. "up" exists for a target that is
        # down, too. After a boot without the store, the file has some gauges, but no timestamp.
        expr: up{distjob="host"} unless on (job, instance) distjob_placement_sync_timestamp_seconds
        for: 10m  # a reboot deletes the file
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} exports no result of distjob libvirt sync, so its guests are not monitored"
          what_to_do: Check that the host and its node_exporter are up, and that the textfile folder has a link to /run/distjob-sync/distjob.prom. Then read journalctl -u distjob-libvirt-sync there.
          runbook: docs/howto/runbooks.md#metrics-are-missing
