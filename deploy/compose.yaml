# A three-node trial cluster on one machine. It runs WITHOUT TLS: anyone who can reach the container
# network can read and write all data, so no ports are published.
#
#   docker build --file deploy/Dockerfile --tag flotilla .
#   docker compose --file deploy/compose.yaml up --detach
#   docker compose --file deploy/compose.yaml run --rm flotilla health --wait 60s
#   docker compose --file deploy/compose.yaml run --rm flotilla kv put hello world
#
# To connect an application, attach it to the network and use node1:7001,node2:7001,node3:7001,
# port 7241 for the public API, or port 2379 for the etcd API. To back up to the volume "backup",
# and to restore from it:
#
#   docker compose --file deploy/compose.yaml run --rm flotilla backup init --no-encryption
#   docker compose --file deploy/compose.yaml run --rm flotilla backup run --once
#   docker compose --file deploy/compose.yaml run --rm flotilla restore --prefix hello --as old/hello
#   docker compose --file deploy/compose.yaml up --detach backup    # keeps the backup current
#
# A node that you decommission keeps restarting and exiting until you remove its service.
# "--profile backup down" keeps the data. With --volumes, it deletes the data AND the backup. For a
# permanent cluster with TLS, see docs/operate/operations.md.
name: flotilla

x-node: &node
  image: flotilla
  pull_policy: never
  restart: unless-stopped # on-failure would not start it after a reboot
  stop_grace_period: 90s # longer than --drain-timeout
  mem_limit: 1g # without a limit, each node sizes its caches for the whole machine
  ulimits:
    nofile: 65536

# node1 creates the cluster, but only after both other nodes have answered that their volumes are
# empty. After losing its own volume, it waits for them and joins as a new node.
services:
  node1:
    <<: *node
    volumes: ["data1:/data"]
    environment:
      FLOTILLA_ADVERTISE: node1:7001
      FLOTILLA_JOIN: node1:7001,node2:7001,node3:7001
      FLOTILLA_AUTO_INIT: "true"
      FLOTILLA_API: ":7241"
      FLOTILLA_ETCD: ":2379"
      FLOTILLA_ETCD_ADVERTISE: node1:2379
      FLOTILLA_INSECURE: "true"

  node2:
    <<: *node
    volumes: ["data2:/data"]
    environment:
      FLOTILLA_ADVERTISE: node2:7001
      FLOTILLA_JOIN: node1:7001,node2:7001,node3:7001
      FLOTILLA_AUTO_INIT: "true"
      FLOTILLA_API: ":7241"
      FLOTILLA_ETCD: ":2379"
      FLOTILLA_ETCD_ADVERTISE: node2:2379
      FLOTILLA_INSECURE: "true"

  node3:
    <<: *node
    volumes: ["data3:/data"]
    environment:
      FLOTILLA_ADVERTISE: node3:7001
      FLOTILLA_JOIN: node1:7001,node2:7001,node3:7001
      FLOTILLA_AUTO_INIT: "true"
      FLOTILLA_API: ":7241"
      FLOTILLA_ETCD: ":2379"
      FLOTILLA_ETCD_ADVERTISE: node3:2379
      FLOTILLA_INSECURE: "true"

  # The command-line client. It starts only with "docker compose run".
  flotilla: &client
    image: flotilla
    pull_policy: never
    profiles: [tools]
    entrypoint: ["/usr/bin/flotilla"]
    volumes: ["backup:/backup"]
    environment:
      FLOTILLA_ENDPOINTS: node1:7001,node2:7001,node3:7001
      FLOTILLA_BACKUP: /backup/cluster

  # The backup agent. It starts only if it is named, also after a reboot.
  backup:
    <<: *client
    profiles: [backup]
    command: [backup, run]
    restart: on-failure # any other policy would undo "flotilla backup stop"
    stop_grace_period: 45s # to flush its log

volumes:
  data1:
  data2:
  data3:
  backup:
