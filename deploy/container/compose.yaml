# Three nameservers and three tablets on one machine: see docs/operate/containers.md.
#
#     STELA_BOOTSTRAP=true podman-compose up -d    # only the first time: creates the cluster
#     podman-compose up -d
x-server: &server
  image: ${STELA_IMAGE:-localhost/stela}
  restart: unless-stopped
  stop_grace_period: 60s
  read_only: true
  cap_drop: [ALL]
  security_opt: [no-new-privileges]

x-settings: &settings
  STELA_NAMESERVERS: ns1:6527,ns2:6527,ns3:6527
  # Each container has its own address, but all of them fail with this machine. An orchestrator should pass the name of
  # the node here, and the node's zone in STELA_ZONE.
  STELA_HOST_NAME: ${HOSTNAME:-localhost}

services:
  ns1:
    <<: *server
    command: [nameserver]
    environment:
      <<: *settings
      STELA_ENDPOINT: ns1:6527
      STELA_BOOTSTRAP: ${STELA_BOOTSTRAP:-false}
    ports: ["127.0.0.1:6527:6527"]
    volumes: ["ns1:/var/lib/stela"]
  ns2:
    <<: *server
    command: [nameserver]
    environment:
      <<: *settings
      STELA_ENDPOINT: ns2:6527
      STELA_BOOTSTRAP: ${STELA_BOOTSTRAP:-false}
    ports: ["127.0.0.1:6528:6527"]
    volumes: ["ns2:/var/lib/stela"]
  ns3:
    <<: *server
    command: [nameserver]
    environment:
      <<: *settings
      STELA_ENDPOINT: ns3:6527
      STELA_BOOTSTRAP: ${STELA_BOOTSTRAP:-false}
    ports: ["127.0.0.1:6529:6527"]
    volumes: ["ns3:/var/lib/stela"]
  tablet1:
    <<: *server
    command: [tablet]
    environment:
      <<: *settings
      STELA_ENDPOINT: tablet1:9527
    volumes: ["tablet1:/var/lib/stela"]
  tablet2:
    <<: *server
    command: [tablet]
    environment:
      <<: *settings
      STELA_ENDPOINT: tablet2:9527
    volumes: ["tablet2:/var/lib/stela"]
  tablet3:
    <<: *server
    command: [tablet]
    environment:
      <<: *settings
      STELA_ENDPOINT: tablet3:9527
    volumes: ["tablet3:/var/lib/stela"]

volumes:
  ns1:
  ns2:
  ns3:
  tablet1:
  tablet2:
  tablet3:
