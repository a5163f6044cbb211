project: rides
provider: local
registry: registry.db
online_store:
  type: stela.feast.StelaOnlineStore
  nameservers: 127.0.0.1:6527
