# Three nodes of hathi with HAProxy, and their state in a ZooKeeper of three servers.
#
#   docker compose -f docker/compose.zookeeper.yml up --build
#   psql -h localhost -p 5000 -U postgres        # writes; 5001 reads; password: change-me-super
#   docker compose -f docker/compose.zookeeper.yml exec node1 hathi ctl list
#   http://localhost:8008/ui                     # the same in a browser
#   docker/smoke zookeeper                       # kills the primary and checks that no row is missing
#
# For trying hathi, not for production: the passwords are in this file. See docker/README.md.

x-node: &node
  image: ${HATHI_IMAGE:-hathi:zookeeper}
  build:
    context: ..
    dockerfile: docker/Dockerfile
    args:
      FEATURES: zookeeper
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
  PATRONI_ZOOKEEPER_HOSTS: "'zookeeper1:2181','zookeeper2:2181','zookeeper3:2181'"

x-zookeeper: &zookeeper
  image: zookeeper:3.8
  restart: on-failure

x-zookeeper-settings: &zookeeper-settings
  ZOO_SERVERS: server.1=zookeeper1:2888:3888;2181 server.2=zookeeper2:2888:3888;2181 server.3=zookeeper3:2888:3888;2181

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
    depends_on: [zookeeper1, zookeeper2, zookeeper3]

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
    depends_on: [zookeeper1, zookeeper2, zookeeper3]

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
    depends_on: [zookeeper1, zookeeper2, zookeeper3]

  zookeeper1:
    <<: *zookeeper
    hostname: zookeeper1
    environment:
      <<: *zookeeper-settings
      ZOO_MY_ID: 1
    volumes:
    - zookeeper1:/data
    - zookeeper1log:/datalog

  zookeeper2:
    <<: *zookeeper
    hostname: zookeeper2
    environment:
      <<: *zookeeper-settings
      ZOO_MY_ID: 2
    volumes:
    - zookeeper2:/data
    - zookeeper2log:/datalog

  zookeeper3:
    <<: *zookeeper
    hostname: zookeeper3
    environment:
      <<: *zookeeper-settings
      ZOO_MY_ID: 3
    volumes:
    - zookeeper3:/data
    - zookeeper3log:/datalog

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
  zookeeper1:
  zookeeper1log:
  zookeeper2:
  zookeeper2log:
  zookeeper3:
  zookeeper3log:
