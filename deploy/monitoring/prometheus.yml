# An example for Prometheus: collects the metrics of all servers and evaluates the rules of alerts.yml. Replace the
# addresses by those of your servers.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: stela-nameserver
    static_configs:
      - targets: ["10.0.0.1:6527", "10.0.0.2:6527", "10.0.0.3:6527"]
        labels:
          cluster: openmldb
    # If authentication is enabled, name a file that contains any user's token.
    # authorization:
    #   credentials_file: /etc/prometheus/stela-token
    # If TLS is required, name the certificate of the CA that signed the servers' certificates.
    # scheme: https
    # tls_config:
    #   ca_file: /etc/prometheus/stela-ca.pem

  - job_name: stela-tablet
    static_configs:
      - targets: ["10.0.0.1:9527", "10.0.0.2:9527", "10.0.0.3:9527"]
        labels:
          cluster: openmldb
    # authorization:
    #   credentials_file: /etc/prometheus/stela-token
    # scheme: https
    # tls_config:
    #   ca_file: /etc/prometheus/stela-ca.pem
