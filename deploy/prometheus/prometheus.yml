# Scrapes a Palisade cluster. Replace the three addresses, and put palisade-ca.pem, palisade.token and palisade-alerts.yml
# beside this file. The token needs only the actions compute:metrics:read and compute:telemetry:read:
#
#   palisade role create metrics --action compute:metrics:read --action compute:telemetry:read
#   palisade principal create prometheus
#   palisade binding create prometheus metrics
#   palisade api-token create prometheus --principal prometheus --out palisade.token
#   palisade cluster trust -o json | jq -r .caPem > palisade-ca.pem
#
# The rules and the dashboard find replicas by a job name that starts with `palisade-replicas`, and agents by one that
# starts with `palisade-agents`. For a second cluster, copy both jobs, add a suffix and change the label `cluster`.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - palisade-alerts.yml

scrape_configs:
  # List every replica, not a load balancer: each exports its own health, and the leader exports the cluster's state.
  - job_name: palisade-replicas
    scheme: https
    tls_config: &tls
      ca_file: palisade-ca.pem
    authorization: &token
      type: Bearer    # Service discovery in Prometheus 2.42 has no default.
      credentials_file: palisade.token
    static_configs:
      - targets: ["10.0.0.1:7401", "10.0.0.2:7401", "10.0.0.3:7401"]
        labels: {cluster: palisade}

  # Finds the agents that `palisade telemetry set RULE --metrics-address PORT` applies to. Prometheus scrapes a target
  # once, however many replicas list it.
  - job_name: palisade-agents
    http_sd_configs:
      - {url: "https://10.0.0.1:7401/api/compute/telemetry/targets", tls_config: *tls, authorization: *token}
      - {url: "https://10.0.0.2:7401/api/compute/telemetry/targets", tls_config: *tls, authorization: *token}
      - {url: "https://10.0.0.3:7401/api/compute/telemetry/targets", tls_config: *tls, authorization: *token}
    relabel_configs:
      - {target_label: cluster, replacement: palisade}
