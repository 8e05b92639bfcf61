# Runs three nodes on one machine: docker compose -f kvd/packaging/containers/compose.yaml up
# TLS is disabled, so any client on the Compose network has full access. Only n1 is published, on the
# host's loopback address.
name: kvd

x-node: &node
  image: kvd
  build: { context: ../../.., dockerfile: kvd/packaging/containers/Dockerfile }
  restart: on-failure
  stop_grace_period: 1m

services:
  n1:
    <<: *node
    environment: { KVD_ADVERTISE: "n1:7400", KVD_INSECURE: "true" }
    volumes: ["n1:/data"]
    ports: ["127.0.0.1:7400:7400"]
  n2:
    <<: *node
    environment: { KVD_ADVERTISE: "n2:7400", KVD_INSECURE: "true" }
    volumes: ["n2:/data"]
  n3:
    <<: *node
    environment: { KVD_ADVERTISE: "n3:7400", KVD_INSECURE: "true" }
    volumes: ["n3:/data"]

  # Creates the cluster on the first run, and exits without changes if it already exists.
  init:
    image: kvd
    depends_on: [n1, n2, n3]
    restart: on-failure
    environment: { KVCTL_ENDPOINTS: "n1:7400" }
    entrypoint: ["sh", "-c"]
    command: ["kvctl status || kvctl cluster init --name try n1=n1:7400 n2=n2:7400 n3=n3:7400 --yes"]

volumes: { n1: {}, n2: {}, n3: {} }
