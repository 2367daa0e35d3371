# Three nodes of hathi with HAProxy, and their state in an etcd of three members.
#
#   docker compose -f docker/compose.etcd.yml up --build
#   psql -h localhost -p 5000 -U postgres        # writes; 5001 reads; password: change-me-super
#   docker compose -f docker/compose.etcd.yml exec node1 hathi ctl list
#   http://localhost:8008/ui                     # the same in a browser
#   docker/smoke etcd                            # kills the primary and checks that no row is missing
#
# For trying hathi, not for production: the passwords are in this file. See docker/README.md.

x-node: &node
  image: ${HATHI_IMAGE:-hathi:etcd}
  build:
    context: ..
    dockerfile: docker/Dockerfile
    args:
      FEATURES: etcd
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
  PATRONI_ETCD3_HOSTS: etcd1:2379,etcd2:2379,etcd3:2379

x-etcd: &etcd
  image: quay.io/coreos/etcd:v3.5.16
  restart: on-failure

x-etcd-settings: &etcd-settings
  ETCD_DATA_DIR: /etcd-data
  ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
  ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
  ETCD_INITIAL_CLUSTER: etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380
  ETCD_INITIAL_CLUSTER_STATE: new
  ETCD_INITIAL_CLUSTER_TOKEN: main
  ETCD_AUTO_COMPACTION_RETENTION: 1h

services:
  node1:
    <<: *node
    hostname: node1
    environment:
      <<: *settings
      PATRONI_NAME: node1
      PATRONI_RESTAPI_CONNECT_ADDRESS: node1:8008
      PATRONI_POSTGRESQL_CONNECT_ADDRESS: node1:5432
    volumes:
    - node1:/var/lib/postgresql
    depends_on: [etcd1, etcd2, etcd3]

  node2:
    <<: *node
    hostname: node2
    environment:
      <<: *settings
      PATRONI_NAME: node2
      PATRONI_RESTAPI_CONNECT_ADDRESS: node2:8008
      PATRONI_POSTGRESQL_CONNECT_ADDRESS: node2:5432
    volumes:
    - node2:/var/lib/postgresql
    depends_on: [etcd1, etcd2, etcd3]

  node3:
    <<: *node
    hostname: node3
    environment:
      <<: *settings
      PATRONI_NAME: node3
      PATRONI_RESTAPI_CONNECT_ADDRESS: node3:8008
      PATRONI_POSTGRESQL_CONNECT_ADDRESS: node3:5432
    volumes:
    - node3:/var/lib/postgresql
    depends_on: [etcd1, etcd2, etcd3]

  etcd1:
    <<: *etcd
    hostname: etcd1
    command: /usr/local/bin/etcd
    environment:
      <<: *etcd-settings
      ETCD_NAME: etcd1
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd1:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd1:2380
    volumes:
    - etcd1:/etcd-data

  etcd2:
    <<: *etcd
    hostname: etcd2
    command: /usr/local/bin/etcd
    environment:
      <<: *etcd-settings
      ETCD_NAME: etcd2
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd2:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd2:2380
    volumes:
    - etcd2:/etcd-data

  etcd3:
    <<: *etcd
    hostname: etcd3
    command: /usr/local/bin/etcd
    environment:
      <<: *etcd-settings
      ETCD_NAME: etcd3
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd3:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd3:2380
    volumes:
    - etcd3:/etcd-data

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
  etcd1:
  etcd2:
  etcd3:
