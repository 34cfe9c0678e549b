# For prometheus.yml. The job may have any name. The file lists each node's `node.http` address; the Ansible role writes it
# (drystone_prometheus_targets). By hand: [{"targets": ["10.0.0.1:7780", "10.0.0.2:7780"], "labels": {"service": "drystone"}}]
rule_files:
  - alerts.yml
scrape_configs:
  - job_name: drystone
    scrape_interval: 5s
    # What `drystone cluster metrics-token` prints; the role writes it. Without it, a closed cluster's pages have no names.
    authorization:
      credentials_file: drystone.token
    file_sd_configs:
      - files: [drystone-targets.json]
  # The `--metrics` addresses of `drystone serve` (drystone_prometheus_serve_targets). In the job above they would count as nodes.
  - job_name: drystone-serve
    scrape_interval: 5s
    authorization:
      credentials_file: drystone.token
    file_sd_configs:
      - files: [drystone-serve-targets.json]
