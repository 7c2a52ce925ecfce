# Each process is scraped directly, never through the proxy. The DNS names match compose.yaml and, within its
# namespace, kubernetes/gaia.yaml. For other deployments, list the addresses with `static_configs`.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: gaia-web
    dns_sd_configs: [{names: [web], type: A, port: 7500}]
  - job_name: gaia-node
    dns_sd_configs: [{names: [node], type: A, port: 7500}]
  - job_name: gaia-worker
    dns_sd_configs: [{names: [worker], type: A, port: 7500}]
