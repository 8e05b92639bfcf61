# Runs three nodes on one machine: docker compose -f kvd/packaging/containers/compose.yaml up
# TLS is disabled, so any client on the Compose network has full access. Only n1 is published, on the
# host's loopback address.
name: kvd

x-node: &node
  image: &image kvd:0.12.0
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 1m

services:
  n1:
    <<: *node
    # Only this service builds the image, which all services share.
    build: { context: ../../.., dockerfile: kvd/packaging/containers/Dockerfile }
    environment: { KVD_ADVERTISE: "n1:7400", KVD_REDIS_LISTEN: "[::]:6379", KVD_INSECURE: "true" }
    volumes: ["n1:/data"]
    ports: ["127.0.0.1:7400:7400", "127.0.0.1:6379:6379"]
  n2:
    <<: *node
    environment: { KVD_ADVERTISE: "n2:7400", KVD_REDIS_LISTEN: "[::]:6379", KVD_INSECURE: "true" }
    volumes: ["n2:/data"]
  n3:
    <<: *node
    environment: { KVD_ADVERTISE: "n3:7400", KVD_REDIS_LISTEN: "[::]:6379", KVD_INSECURE: "true" }
    volumes: ["n3:/data"]

  # Creates the cluster on the first run, and exits without changes if it already exists.
  init:
    image: *image
    pull_policy: never
    depends_on: [n1, n2, n3]
    restart: on-failure
    environment: { KVCTL_ENDPOINTS: "n1:7400" }
    entrypoint: ["sh", "-c"]
    command: ["kvctl status || kvctl cluster init --name try n1=n1:7400 n2=n2:7400 n3=n3:7400 --yes"]

volumes: { n1: {}, n2: {}, n3: {} }
