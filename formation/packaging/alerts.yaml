# Prometheus alert rules for the metrics in docs/reference/metrics.md. Severity `page` is urgent; `ticket` can wait for working hours.
groups:
  - name: formation
    rules:
      - alert: FormationNodeDown
        expr: up{job="formation"} == 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} is down"
          what_to_do: "Check systemctl status formation. The node's VMs keep running, except VMs with failover, which shut down after their failover time."

      - alert: FormationNoQuorum
        expr: formation_state_has_quorum == 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has no quorum: writes are blocked"
          what_to_do: "formation status lists the offline voters. Restart them with their existing data directories."

      - alert: FormationVoterSilent
        expr: formation_state_voters{state="silent"} > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} voters are offline, as seen from {{ $labels.instance }}"
          what_to_do: "Restore them before another voter fails, or replace them with formation voter replace."

      - alert: FormationOrderStands
        expr: formation_state_uncovered_blocks > 0 and delta(formation_state_height[5m]) == 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "Consensus is stalled on {{ $labels.instance }}"
          what_to_do: "formation state status shows which voters are not voting."

      - alert: FormationNodeBehind
        expr: formation_state_is_level == 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} is behind its peers"
          what_to_do: "Run formation state diff PEER twice to see whether the node is catching up."

      - alert: FormationClockWrong
        expr: formation_state_clock_ahead_seconds > 0.5
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "The clock of {{ $labels.instance }} or of a block's author is wrong"
          what_to_do: "Synchronise the clocks with NTP. formation state status shows which lanes are delayed."

      - alert: FormationForkedLane
        expr: delta(formation_state_forked_lanes[1h]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "A node signed two conflicting histories"
          what_to_do: "formation state status shows the node. Check whether two nodes use the same key."

      - alert: FormationVmsFailed
        expr: max by (phase) (formation_vms{phase=~"failed|unknown"}) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} VMs are {{ $labels.phase }}"
          what_to_do: "formation ps lists the VMs, and formation vm show NAME shows the cause."

      - alert: FormationNoCurrentCopy
        expr: max by (state) (formation_vm_copies{state=~"missing|late|starting|unset"}) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} VMs have no current copy of their data ({{ $labels.state }})"
          what_to_do: "formation doctor names the VMs, the cause and the fix. For a VM that needs no copy, run formation vm update NAME --copies 0."

      - alert: FormationVolumeFull
        expr: max(formation_vm_disks_full) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} volumes or root disks are nearly full"
          what_to_do: "formation doctor names the disks and the fix."

      - alert: FormationFewFileDescriptors
        expr: process_open_fds{job="formation"} / process_max_fds{job="formation"} > 0.8
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has few file descriptors left"
          what_to_do: "Raise LimitNOFILE in the systemd unit. If the count has grown for days, report a leak with formation bugreport."
