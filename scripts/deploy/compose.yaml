# Three nodes on one machine (docs/how-to/deploy-in-zones.md):
#   docker compose up --detach --wait
#   docker compose exec kvnode-0 kvnode status
# The containers mount this directory, because a mount of cluster.toml alone misses an edit that replaces the file.
# They can read all of it, and SELinux relabels all of it, so give a copy of this file a directory of its own. That must
# be readable by user 10001, and have a subdirectory certs. The health check needs port = 9401 in [metrics].
#
# No port is published, because a client must reach every node by its name. Attach your application's container to the
# network kvnode_default, and connect to kvnode-0.kvnode,kvnode-1.kvnode,kvnode-2.kvnode with a user's token and ca.pem:
#   docker compose cp kvnode-0:/etc/kvnode/certs/ca.pem .
# After you edit cluster.toml, reload each of the three nodes:
#   docker compose exec kvnode-0 sh -c 'kill -HUP 1'
# To renew the certificates that are close to expiry:
#   docker compose run --rm certs
# `docker compose down --volumes` also deletes the data and the certificates.
name: kvnode

x-container: &container
  build: { context: ../.., dockerfile: scripts/deploy/Dockerfile }
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *container
  depends_on: { certs: { condition: service_completed_successfully } }
  restart: unless-stopped
  environment: { KVNODE_STAY_AFTER_LEAVE: "1" }  # or a node that has left would be restarted forever
  stop_grace_period: 30s

services:
  # Creates missing or expiring certificates as the nodes' user, and shares all files except the CA's private key.
  # ca.pem is public, and `docker compose cp` keeps its mode.
  certs:
    <<: *container
    entrypoint:
      - sh
      - -c
      - >-
        kvnode certs && find certs -type f ! -name ca.key -exec cp -pu -t /var/lib/kvnode {} +
        && chmod 644 /var/lib/kvnode/ca.pem
    healthcheck: { disable: true }
    network_mode: none
    volumes: ["./:/etc/kvnode:ro,z", "authority:/etc/kvnode/certs", "certs:/var/lib/kvnode"]
  kvnode-0:
    <<: *node
    command: [node, kvnode-0]
    networks: { default: { aliases: [kvnode-0.kvnode] } }
    volumes: ["./:/etc/kvnode:ro,z", "certs:/etc/kvnode/certs:ro", "data-0:/var/lib/kvnode"]
  kvnode-1:
    <<: *node
    command: [node, kvnode-1]
    networks: { default: { aliases: [kvnode-1.kvnode] } }
    volumes: ["./:/etc/kvnode:ro,z", "certs:/etc/kvnode/certs:ro", "data-1:/var/lib/kvnode"]
  kvnode-2:
    <<: *node
    command: [node, kvnode-2]
    networks: { default: { aliases: [kvnode-2.kvnode] } }
    volumes: ["./:/etc/kvnode:ro,z", "certs:/etc/kvnode/certs:ro", "data-2:/var/lib/kvnode"]

volumes: { authority: {}, certs: {}, data-0: {}, data-1: {}, data-2: {} }
