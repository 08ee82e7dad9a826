global: {scrape_interval: 10s}
scrape_configs:
  - job_name: api
    dns_sd_configs: [{names: [_8000._tcp.tasks.api.mesh.internal], refresh_interval: 10s}]
  - job_name: etcd
    dns_sd_configs: [{names: [etcd.mesh.internal], type: A, port: 2379, refresh_interval: 10s}]
  - job_name: alertmanager
    dns_sd_configs: [{names: [alertmanager.mesh.internal], type: A, port: 9093, refresh_interval: 10s}]
