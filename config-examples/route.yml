# The file of the router, /etc/hathi/route.yml, on the machine of HAProxy or PgBouncer. Only the first three
# settings are required; the others show the defaults or examples. See docs/clients.md#your-own-balancer.

scope: main                           # the name of the cluster
members: [10.0.0.1:8008, 10.0.0.2:8008, 10.0.0.3:8008]   # REST APIs; one is enough. With TLS: https://10.0.0.1:8008

haproxy: {}                           # what runs on this machine: haproxy, pgbouncer, or both
#haproxy:
#  socket: /run/haproxy/admin.sock    # `stats socket` with `level admin`: a path or host:port, or a list
#  writes: writes                     # the section of haproxy.cfg for clients that write
#  reads: reads                       # the section for clients that only read; other sections are left alone

#pgbouncer:
#  admin:                             # PgBouncer's console
#    host: /var/run/postgresql        # a host, or the directory of the Unix socket
#    port: 6432
#    user: pgbouncer                  # one of `admin_users`
#    #password: change-me-1           # or password_file: /etc/hathi/pgbouncer-password
#  databases_file: /var/lib/hathi-route/databases.ini     # `%include` it under [databases] in pgbouncer.ini
#  databases:                         # the default is `*`, which sends every database name to the primary
#    app: {}
#    app_ro: {dbname: app, reads: true, pool_size: 20}    # any other keys are passed on to PgBouncer
#  pause_timeout: 10                  # the longest time that clients wait during a switchover, in seconds

# On a node of the cluster, the router can give the machine an address while it has the primary. The first entry of
# members must then be this machine's agent. `hathi init --floating-address` writes such a file; see docs/clients.md#a-floating-address.
#floating_address: 10.0.0.9

# With Citus, the group that the balancer leads to. Members of other groups are refused.
#citus: {group: 0}

#replicas:
#  maximum_lag: 64MB                  # a replica that lags by more than this gets no new clients
#  return_after: 10                   # it gets clients again after this many seconds with less than half of that lag

# Set these if the REST API has a password or uses TLS. Without the password, switchovers do not wait for PgBouncer.
#ctl:
#  authentication: {username: admin, password: change-me-2}
#  cacert: /etc/hathi/main.ca.crt

#log: {level: INFO}

# If you write the balancer's file yourself, instead of with `hathi route --config`:
# - For connections that wait for a new primary, give HAProxy `retries 100`, `option redispatch 1`, `timeout connect 100ms`,
# and a last server that always refuses: `server none 127.0.0.1:1 backup`. Do not set `timeout check` with these: the TLS
# handshake of a check would get only the 100 ms, and HAProxy would close the sessions of a healthy primary.
# - A new member gets one of the spare servers (`server-template ... disabled`); the generated file has three.
# - The router leaves alone the servers that are in maintenance or drain mode, or have no health check.
# - PgBouncer needs `pool_mode = transaction`. Do not set its `tcp_user_timeout`, which also disconnects healthy clients
# that read slowly. The router must run as PgBouncer's user, and start first, because it writes the included file.
# - Databases with `reads: true` lead to the standbys that have the most common port.
# - A database that you have paused yourself stays paused. PgBouncer cannot pause one whose name is longer than 61 bytes,
# or one that it has forgotten after an hour without use.
# - One router can serve both programs, and two routers can serve one.
