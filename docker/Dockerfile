# hathi and PostgreSQL, for one node of a cluster. docker/scripts/image builds it for each major version; or, from the
# root of the checkout:
#
#   docker build -t hathi:local -f docker/Dockerfile .
#
# The head of that script explains the arguments.

ARG DEBIAN=bookworm

# The first stage, so that `--target postgresql` compiles nothing with any builder.
FROM debian:$DEBIAN-slim AS postgresql
ARG PG_MAJOR=15
ARG JIT=no
COPY docker/install-postgresql /usr/local/sbin/
RUN install-postgresql "$PG_MAJOR" "$JIT"

# The manifests, with empty sources. A change of hathi's code leaves them as they are.
FROM rust:1-slim-bookworm AS manifests
WORKDIR /hathi
COPY . .
RUN find . ! -type d ! -name 'Cargo.*' ! -name rust-toolchain.toml ! -name lib.rs ! -name main.rs -delete \
 && find . -type d -empty -delete \
 && find . -name '*.rs' -exec truncate -s 0 {} +

FROM rust:1-slim-bookworm AS build
RUN apt-get update \
 && apt-get install -y --no-install-recommends protobuf-compiler libprotobuf-dev libssl-dev pkg-config \
 && rm -rf /var/lib/apt/lists/*
ARG PROFILE=release
# The stores, with commas in between.
ARG FEATURES=full
# The image needs no debug information; without it the dev profile is smaller and builds faster.
ENV CARGO_PROFILE_DEV_DEBUG=none CARGO_INCREMENTAL=0 CARGO_TARGET_DIR=/target
WORKDIR /hathi
# The dependencies have a layer of their own.
COPY --from=manifests /hathi .
RUN echo 'fn main() {}' > src/main.rs \
 && cargo build --locked --no-default-features --features "$FEATURES" --bin hathi --profile "$PROFILE"
COPY . .
# Cargo compares times, and the real sources may be older than the build of the empty ones.
RUN find . -name '*.rs' -exec touch {} + \
 && cargo build --locked --no-default-features --features "$FEATURES" --bin hathi --profile "$PROFILE" \
 && cp /target/*/hathi /usr/local/bin/hathi

FROM postgresql AS documents
COPY . /hathi
RUN /hathi/docker/install-documents /documents

FROM postgresql
ARG PG_MAJOR=15
COPY --from=documents /documents /usr/share/doc/hathi
COPY --from=build /usr/local/bin/hathi /usr/local/bin/hathi
COPY docker/entrypoint /usr/local/lib/hathi-entrypoint
COPY docker/pod /usr/local/lib/hathi
COPY docker/hathi.yml /etc/hathi/main.yml
ENV PATH=/usr/lib/postgresql/$PG_MAJOR/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8
# `hathi ctl` finds the cluster without options.
ENV PATRONICTL_CONFIG_FILE=/etc/hathi/main.yml
USER postgres
WORKDIR /var/lib/postgresql
VOLUME /var/lib/postgresql
EXPOSE 5432 8008 2222
STOPSIGNAL SIGTERM
SHELL ["/bin/bash", "-c"]
# The check is independent of the role; the load balancer finds the primary.
HEALTHCHECK --interval=5s --timeout=3s --start-period=20s CMD \
    exec 3<>/dev/tcp/127.0.0.1/8008 && printf 'GET /liveness HTTP/1.0\r\n\r\n' >&3 && grep -q ' 200 ' <&3
# The parents of PostgreSQL and of the guard may end first. tini then collects their exit statuses.
ENTRYPOINT ["/usr/bin/tini", "--", "/bin/sh", "/usr/local/lib/hathi-entrypoint"]
CMD ["/etc/hathi/main.yml"]
