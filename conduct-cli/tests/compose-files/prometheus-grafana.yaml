# valid: grafana, prometheus
services:
  prometheus:
    image: prom/prometheus:v2.52.0
    command:
      - '--config.file=/etc/prometheus/server.conf'
    volumes:
      - ./conf/:/etc/prometheus/:ro
      - metrics:/prometheus
  grafana:
    image: grafana/grafana
    user: 472
    restart: unless-stopped
    environment:
      - GF_SECURITY_ADMIN_PASSWORD=${GRAFANA_PASSWORD} # warning: GRAFANA_PASSWORD is not set
volumes:
  metrics: {}
