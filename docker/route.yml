# `hathi route` in the compose files. It shares HAProxy's network, so no other container reaches the runtime socket.
scope: main
members: [node1:8008, node2:8008, node3:8008]
haproxy:
  socket: 127.0.0.1:9999
