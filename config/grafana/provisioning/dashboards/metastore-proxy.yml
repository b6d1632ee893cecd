# Mount this file in /etc/grafana/provisioning/dashboards, and the Helm chart's dashboards at `path`
# below. For the runbook links, mount config/prometheus/RUNBOOK.md in
# /usr/share/grafana/public/metastore-proxy.
apiVersion: 1

providers:
  - name: metastore-proxy
    folder: Metastore proxy
    type: file
    disableDeletion: true
    allowUiUpdates: false
    options:
      path: /etc/grafana/dashboards/metastore-proxy
