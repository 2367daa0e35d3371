# Three nodes of hathi with HAProxy, and their state in the embedded raft store.
#
#   docker compose -f docker/compose.raft.yml up --build
#   psql -h localhost -p 5000 -U postgres        # writes; 5001 reads; password: change-me-super
#   docker compose -f docker/compose.raft.yml exec node1 hathi ctl list
#   http://localhost:8008/ui                     # the same in a browser
#   docker/smoke raft                            # kills the primary and checks that no row is missing
#
# For trying hathi, not for production: the passwords are in this file. See docker/README.md.

x-node: &node
  image: ${HATHI_IMAGE:-hathi:raft}
  build:
    context: ..
    dockerfile: docker/Dockerfile
    args:
      FEATURES: raft
      PROFILE: ${HATHI_PROFILE:-release}
  restart: on-failure
  stop_grace_period: 1m

x-settings: &settings
  PATRONI_SUPERUSER_USERNAME: postgres
  PATRONI_SUPERUSER_PASSWORD: ${POSTGRES_PASSWORD:-change-me-super}
  PATRONI_REPLICATION_USERNAME: replicator
  PATRONI_REPLICATION_PASSWORD: ${REPLICATION_PASSWORD:-change-me-repl}
  PATRONI_REWIND_USERNAME: rewind_user
  PATRONI_REWIND_PASSWORD: ${REWIND_PASSWORD:-change-me-rewind}
  PATRONI_RAFT_DATA_DIR: /var/lib/postgresql/raft
  PATRONI_RAFT_BIND_ADDR: 0.0.0.0:2222
  PATRONI_RAFT_PASSWORD: ${RAFT_PASSWORD:-change-me-raft}

services:
  node1:
    <<: *node
    hostname: node1
    environment:
      <<: *settings
      PATRONI_NAME: node1
      PATRONI_RESTAPI_CONNECT_ADDRESS: node1:8008
      PATRONI_POSTGRESQL_CONNECT_ADDRESS: node1:5432
      PATRONI_RAFT_SELF_ADDR: node1:2222
      PATRONI_RAFT_PARTNER_ADDRS: node2:2222,node3:2222
    volumes:
    - node1:/var/lib/postgresql

  node2:
    <<: *node
    hostname: node2
    environment:
      <<: *settings
      PATRONI_NAME: node2
      PATRONI_RESTAPI_CONNECT_ADDRESS: node2:8008
      PATRONI_POSTGRESQL_CONNECT_ADDRESS: node2:5432
      PATRONI_RAFT_SELF_ADDR: node2:2222
      PATRONI_RAFT_PARTNER_ADDRS: node1:2222,node3:2222
    volumes:
    - node2:/var/lib/postgresql

  node3:
    <<: *node
    hostname: node3
    environment:
      <<: *settings
      PATRONI_NAME: node3
      PATRONI_RESTAPI_CONNECT_ADDRESS: node3:8008
      PATRONI_POSTGRESQL_CONNECT_ADDRESS: node3:5432
      PATRONI_RAFT_SELF_ADDR: node3:2222
      PATRONI_RAFT_PARTNER_ADDRS: node1:2222,node2:2222
    volumes:
    - node3:/var/lib/postgresql

  haproxy:
    image: haproxy:2.6
    restart: on-failure
    ports:
    - "127.0.0.1:${WRITE_PORT:-5000}:5000"
    - "127.0.0.1:${READ_PORT:-5001}:5001"
    - "127.0.0.1:${REST_PORT:-8008}:8008"
    - "127.0.0.1:${STATISTICS_PORT:-7000}:7000"
    volumes:
    - ./haproxy.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro

  # Tells HAProxy of each change at once. Without it HAProxy's own checks do that, about a second later.
  route:
    <<: *node
    command: [route, /etc/hathi/route.yml]
    network_mode: service:haproxy
    healthcheck: {disable: true}
    volumes:
    - ./route.yml:/etc/hathi/route.yml:ro

volumes:
  node1:
  node2:
  node3:
