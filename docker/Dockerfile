# Run in the repository's root directory: docker build -f docker/Dockerfile -t leveret .
ARG BUILD_IMAGE=rust:1.100-bookworm
ARG RUN_IMAGE=debian:bookworm-slim

FROM ${BUILD_IMAGE} AS build
WORKDIR /src
COPY . .
# Keep function names for backtraces, but strip line tables.
ENV CARGO_PROFILE_DIST_DEBUG=0 CARGO_PROFILE_DIST_STRIP=debuginfo
RUN cargo build --profile dist --locked --package leveret --bin leveret \
    && mv target/dist/leveret /usr/local/bin/leveret \
    && rm -rf target

FROM ${RUN_IMAGE}
# HTTPS pushes, TLS mail and other outgoing TLS connections verify their servers with these certificates.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates \
    && rm -rf /var/lib/apt/lists/*
# The user, group and directories match RabbitMQ's image, so its volumes and mounts work. Any user can create the data directory and a
# log file, which supports `--user` and platforms that assign a user.
RUN groupadd --system --gid 999 rabbitmq \
    && useradd --system --uid 999 --gid rabbitmq --home-dir /var/lib/rabbitmq --shell /usr/sbin/nologin rabbitmq \
    && install -d -o rabbitmq -g rabbitmq -m 1777 /var/lib/rabbitmq /var/lib/rabbitmq/mnesia /var/log/rabbitmq \
    && install -d -o rabbitmq -g rabbitmq -m 1777 /etc/rabbitmq /etc/rabbitmq/conf.d
COPY --from=build /usr/local/bin/leveret /usr/local/bin/leveret
# Link RabbitMQ's command names for scripts and probes, then install shell completions and man pages.
RUN for name in rabbitmq-server rabbitmqctl rabbitmq-diagnostics rabbitmq-queues rabbitmq-streams rabbitmq-plugins rabbitmq-upgrade; do \
        ln -s leveret /usr/local/bin/$name; \
    done \
    && install -d /usr/local/share/bash-completion/completions \
    && for name in leveret rabbitmqctl rabbitmq-diagnostics; do \
        leveret completions bash --tool $name > /usr/local/share/bash-completion/completions/$name; \
    done \
    && leveret man /usr/local/share/man/man1
COPY docker/docker-entrypoint.sh /usr/local/bin/
COPY --chown=rabbitmq:rabbitmq docker/10-defaults.conf /etc/rabbitmq/conf.d/
COPY --chown=rabbitmq:rabbitmq docker/enabled_plugins /etc/rabbitmq/
# The data directory is /var/lib/rabbitmq/mnesia/leveret, independent of the host name. RabbitMQ's cluster operator mounts its persistent
# volume at mnesia. If a volume already has /var/lib/rabbitmq/leveret, the broker uses that directory.
ENV RABBITMQ_MNESIA_BASE=/var/lib/rabbitmq/mnesia HOME=/var/lib/rabbitmq
# A broker that is started as root in any other way passes through the entry point too.
ENV LEVERET_ENTRY_POINT=/usr/local/bin/docker-entrypoint.sh
WORKDIR /var/lib/rabbitmq
VOLUME /var/lib/rabbitmq
# MQTT, streams, AMQP, SQS/SNS/CMQ, the HTTP API, Web STOMP, Web MQTT, Web AMQP, metrics, inter-node traffic and STOMP.
EXPOSE 1883 8883 5551 5552 5671 5672 9324 9325 15671 15672 15673 15674 15675 15676 15677 15678 15691 15692 25672 61613 61614
HEALTHCHECK --interval=5s --timeout=10s --start-period=300s --retries=6 CMD ["leveret", "check", "--ready"]
ENTRYPOINT ["docker-entrypoint.sh"]
CMD ["rabbitmq-server"]
