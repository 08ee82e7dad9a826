# Prometheus alerting rules for meshnet. Add this file to `rule_files`, and scrape the nodes as the job `meshnet`.
groups:
  - name: meshnet
    rules:
      - alert: MeshnetNodeDown
        expr: up{job="meshnet"} == 0 or meshnet_ready == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The meshnet node on {{ $labels.instance }} does not respond, or has hit a fatal error."
          description: "Read its log with `journalctl -u meshnet`, or with `kubectl logs`."

      - alert: MeshnetHostIsolated
        expr: meshnet_troubles{id="cut-off"} > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} reaches no other host of the mesh."
          description: "Check its network and its firewall."

      - alert: MeshnetPolicyNotEnforced
        expr: meshnet_troubles{id=~"policy-not-enforced|policy-containers-blocked"} > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot enforce the network policy ({{ $labels.id }})."
          description: "`meshnet status` on that host gives the cause and the remedy."

      # A majority must agree, because a host that is cut off also lacks backends.
      - alert: MeshnetServiceUnavailable
        expr: >-
          count without (instance, id) (meshnet_troubles{id="service-no-backend"} > 0)
          > count without (instance) (meshnet_ready) / 2
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "A service has no ready backend."
          description: "`meshnet service ls` names it, and `meshnet service show` says why each backend is left out."

      # The other hosts report many troubles too, such as a lost peer, so each id gives one alert.
      # The second list has the troubles of the level `note`, which a healthy host may have for ever.
      - alert: MeshnetTrouble
        expr: >-
          count without (instance)
          (meshnet_troubles{id!~"cut-off|policy-not-enforced|policy-containers-blocked|service-no-backend",
          id!~"conntrack-unread|dns-nickname-not-served|docker-option-ignored|kernel-feature-missing|nickname-bound|relayed|tcp-fallback"} > 0)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} hosts report the trouble {{ $labels.id }}."
          description: "`meshnet status` on such a host, or `meshnet view` on any, gives the cause and the remedy."

      # The window is shorter than `for`, so that a single attempt fires no alert.
      - alert: MeshnetConnectionsRefused
        expr: rate(meshnet_policy_refused_connections_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The network policy keeps refusing {{ $labels.direction }} connections on {{ $labels.instance }}."
          description: "`meshnet policy refused` lists them, and `meshnet policy suggest` proposes rules."

      - alert: MeshnetAddressesLow
        expr: >-
          sum without (instance, state) (meshnet_ipam_addresses{state="free"})
          / sum without (instance, state) (meshnet_ipam_addresses) < 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Less than a tenth of the addresses of the scraped hosts is free."
          description: "`meshnet rmpeer`, or in a locked mesh `meshnet evict`, reclaims the addresses of hosts that are gone for good."

      - alert: MeshnetWrongPassword
        expr: rate(meshnet_links_refused_total{code="wrong_password"}[10m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Links of {{ $labels.instance }} keep failing because the passwords differ."
          description: "The node's log names the other end, in the lines `link refused`."

      - alert: MeshnetForgedTraffic
        expr: >-
          sum without (reason) (rate(meshnet_drops_total{reason=~"bad_tag|replayed"}[5m])) > 10
          or rate(meshnet_policy_forged_frames_total[5m]) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} drops forged or replayed traffic."
          description: "`meshnet policy refused` names a container that forges frames. Other such traffic comes from the underlay."
