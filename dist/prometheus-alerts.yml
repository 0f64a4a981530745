# Alerting rules for vxmesh. Name this file under `rule_files` in prometheus.yml.
# VxmeshDown expects the name of the scrape job to begin with vxmesh.
#
# Every host reports the cluster's services, networks and nodes. The rules about these aggregate by job, so that one
# fault is one alert. Give each cluster a job of its own.
groups:
  - name: vxmesh
    rules:
      - alert: VxmeshDown
        expr: up{job=~"vxmesh.*"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "The daemon at {{ $labels.instance }} does not answer"
          description: "While the daemon is down, the host's containers have no traffic. Run `systemctl status vxmesh` there."

      - alert: VxmeshRestarting
        expr: resets(vxmesh_uptime_seconds[30m]) >= 3
        labels: { severity: warning }
        annotations:
          summary: "The daemon at {{ $labels.instance }} has restarted {{ $value }} times in 30 minutes"
          description: "Run `journalctl -u vxmesh` there."

      - alert: VxmeshProblem
        expr: vxmesh_problems > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has a problem of kind {{ $labels.kind }}"
          description: "`vxmesh status` on that host says what to do."

      - alert: VxmeshNodeUnreachable
        expr: count by (job, peer) (vxmesh_peer_up == 0 unless vxmesh_peer_excused == 1)
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} hosts get no answer from {{ $labels.peer }}"
          description: "Run `vxmesh ping {{ $labels.peer }}`. If the host is gone for good, remove it with `vxmesh node rm`."

      - alert: VxmeshHalfOfClusterUnreachable
        expr: 2 * vxmesh_nodes_up <= vxmesh_nodes - sum without (peer) (vxmesh_peer_excused)
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} can reach no more than half of the cluster's hosts"
          description: "The cluster may be partitioned. Run `vxmesh node ls` and `vxmesh status` there."

      - alert: VxmeshServiceWithoutBackend
        expr: count by (job, service) (vxmesh_service_down == 1)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Service {{ $labels.service }} has no ready backend, according to {{ $value }} hosts"
          description: "`vxmesh service ps {{ $labels.service }}` shows why each backend is not ready. If it lists none, start one."

      # By network and address family: a full subnet does no harm while the network has another one.
      - alert: VxmeshAddressesRunOut
        expr: >-
          min by (job, network) (
            sum without (subnet) (vxmesh_network_addresses_free{subnet!~".*:.*"})
              / sum without (subnet) (vxmesh_network_addresses_free{subnet!~".*:.*"} + vxmesh_network_addresses_used)
              < 0.1
            or
            sum without (subnet) (vxmesh_network_addresses_free{subnet=~".*:.*"})
              / sum without (subnet) (vxmesh_network_addresses_free{subnet=~".*:.*"} + vxmesh_network_addresses_used)
              < 0.1
          )
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Network {{ $labels.network }} has {{ $value | humanizePercentage }} of its addresses left"
          description: "Add a subnet with `vxmesh network update {{ $labels.network }} --subnet`."

      - alert: VxmeshDnsUpstreamSilent
        expr: rate(vxmesh_names_upstream_silent_total[5m]) > 0.1 * rate(vxmesh_names_forwarded_total[5m])
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Over 10 % of the DNS queries that {{ $labels.instance }} forwards get no reply"
          description: "Check the host's resolvers, or those of the daemon's `dns` setting."

      - alert: VxmeshPlaintextReceived
        expr: increase(vxmesh_network_clear_frames_refused_total[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is receiving plaintext frames for the encrypted network {{ $labels.network }}"
          description: "They are dropped. Find out who is sending to the VXLAN port, and restrict it to the cluster's hosts."

      - alert: VxmeshClearFrames
        expr: increase(vxmesh_network_clear_frames_stopped_total[5m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has blocked unencrypted frames on network {{ $labels.network }}"
          description: "This is a bug in vxmesh. Please report it, and attach the archive from `vxmesh report`."
