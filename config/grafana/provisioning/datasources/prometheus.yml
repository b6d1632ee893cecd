# Mount as /etc/grafana/provisioning/datasources/prometheus.yml.
apiVersion: 1

datasources:
  - name: Prometheus
    uid: metastore-proxy-prometheus
    type: prometheus
    access: proxy
    url: http://prometheus:9090
    isDefault: true
    editable: false
    jsonData:
      httpMethod: POST
      # Must match Prometheus's `scrape_interval`. Grafana computes rates over four intervals.
      timeInterval: 5s
