# Three nodes of hathi with HAProxy, and their state in a Redis with two replicas and three Sentinels.
# Read "Redis" in docs/stores.md first.
#
#   docker compose -f docker/compose.redis.yml up --build
#   psql -h localhost -p 5000 -U postgres        # writes; 5001 reads; password: change-me-super
#   docker compose -f docker/compose.redis.yml exec node1 hathi ctl list
#   http://localhost:8008/ui                     # the same in a browser
#   docker/smoke redis                           # kills the primary and checks that no row is missing
#
# For trying hathi, not for production: the passwords are in this file. See docker/README.md.

x-node: &node
  image: ${HATHI_IMAGE:-hathi:redis}
  build:
    context: ..
    dockerfile: docker/Dockerfile
    args:
      FEATURES: redis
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
  PATRONI_REDIS_SENTINELS: sentinel1:26379,sentinel2:26379,sentinel3:26379
  PATRONI_REDIS_SENTINEL_MASTER: main
  PATRONI_REDIS_PASSWORD: ${REDIS_PASSWORD:-change-me-redis}

x-redis: &redis
  image: redis:7.0
  restart: on-failure

x-sentinel: &sentinel
  image: redis:7.0
  restart: on-failure
  depends_on: [redis1, redis2, redis3]
  # Sentinel writes its state into its configuration file.
  command:
  - sh
  - -c
  - |
    [ -s /data/sentinel.conf ] || cat >/data/sentinel.conf <<END
    dir /data
    sentinel resolve-hostnames yes
    sentinel announce-hostnames yes
    sentinel announce-ip $$(hostname)
    sentinel monitor main redis1 6379 2
    sentinel auth-pass main ${REDIS_PASSWORD:-change-me-redis}
    sentinel down-after-milliseconds main 3000
    sentinel failover-timeout main 10000
    END
    exec redis-server /data/sentinel.conf --sentinel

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
    depends_on: [redis1, redis2, redis3, sentinel1, sentinel2, sentinel3]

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
    depends_on: [redis1, redis2, redis3, sentinel1, sentinel2, sentinel3]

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
    depends_on: [redis1, redis2, redis3, sentinel1, sentinel2, sentinel3]

  redis1:
    <<: *redis
    hostname: redis1
    command: redis-server --appendonly yes --appendfsync always --maxmemory-policy noeviction --replica-announce-ip redis1 --requirepass ${REDIS_PASSWORD:-change-me-redis} --masterauth ${REDIS_PASSWORD:-change-me-redis}
    volumes:
    - redis1:/data

  redis2:
    <<: *redis
    hostname: redis2
    command: redis-server --appendonly yes --appendfsync always --maxmemory-policy noeviction --replica-announce-ip redis2 --requirepass ${REDIS_PASSWORD:-change-me-redis} --masterauth ${REDIS_PASSWORD:-change-me-redis} --replicaof redis1 6379
    volumes:
    - redis2:/data

  redis3:
    <<: *redis
    hostname: redis3
    command: redis-server --appendonly yes --appendfsync always --maxmemory-policy noeviction --replica-announce-ip redis3 --requirepass ${REDIS_PASSWORD:-change-me-redis} --masterauth ${REDIS_PASSWORD:-change-me-redis} --replicaof redis1 6379
    volumes:
    - redis3:/data

  sentinel1:
    <<: *sentinel
    hostname: sentinel1
    volumes:
    - sentinel1:/data

  sentinel2:
    <<: *sentinel
    hostname: sentinel2
    volumes:
    - sentinel2:/data

  sentinel3:
    <<: *sentinel
    hostname: sentinel3
    volumes:
    - sentinel3:/data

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
  redis1:
  redis2:
  redis3:
  sentinel1:
  sentinel2:
  sentinel3:
