#!/bin/bash
# Works like the entry point of RabbitMQ's image: it runs the given command, or the broker if the first argument is an option.
# When started as root, it gives the data to the rabbitmq user and switches to that user. The broker runs as process 1.
set -euo pipefail

if [ "${1:-}" = "" ] || [ "${1#-}" != "${1:-}" ]; then
    set -- leveret "$@"
fi

# A broker that calls this script has set the variable, whatever its program's name.
if [[ ${1##*/} != @(rabbitmq-server|leveret) && ! ${LEVERET_IS_BROKER:-} ]]; then
    exec "$@"
fi

# Other users must not be able to read messages or password hashes.
umask 027
if [ "$(id -u)" != 0 ]; then
    exec "$@"
fi

as_rabbitmq=(setpriv --reuid=rabbitmq --regid=rabbitmq --init-groups --)
if ! "${as_rabbitmq[@]}" true 2>/dev/null; then
    echo 'The broker does not run as root, and this container cannot change its user. Start it with the user "rabbitmq".' >&2
    exit 1
fi
for directory in /var/lib/rabbitmq /var/log/rabbitmq "${RABBITMQ_MNESIA_DIR:-$RABBITMQ_MNESIA_BASE}" "${RABBITMQ_LOG_BASE:-}"; do
    # A read-only mount keeps its owner. If the broker needs to write there, it names the file.
    [ ! -d "$directory" ] || find "$directory" \! -user rabbitmq -exec chown --no-dereference --quiet rabbitmq '{}' + || true
done
exec "${as_rabbitmq[@]}" "$@"
