#!/bin/bash
# Works like the entry point of RabbitMQ's image: it runs the given command, or the broker if the first argument is an option.
# When started as root, it gives the data to the rabbitmq user and switches to that user. The broker runs as process 1.
set -euo pipefail

if [ "${1:-}" = "" ] || [ "${1#-}" != "${1:-}" ]; then
    set -- leveret "$@"
fi

case "$1" in
    rabbitmq-server | leveret)
        # Other users must not be able to read messages or password hashes.
        umask 027
        ;;
esac

case "$1" in
    rabbitmq-server | leveret | rabbitmqctl | rabbitmq-diagnostics | rabbitmq-queues | rabbitmq-streams | rabbitmq-plugins | rabbitmq-upgrade)
        if [ "$(id -u)" = 0 ]; then
            if [ "$1" = rabbitmq-server ] || [ "$1" = leveret ]; then
                find /var/lib/rabbitmq \! -user rabbitmq -exec chown rabbitmq '{}' +
            fi
            exec setpriv --reuid=rabbitmq --regid=rabbitmq --init-groups -- "$@"
        fi
        ;;
esac

exec "$@"
