#!/bin/sh
# Runs the Go stream client's own tests, unmodified, against Leveret or RabbitMQ.
#
#   sh compat-tests/protocols/stream/clients/go_suite.sh PATH-OF-LEVERET-OR-RABBITMQ-SERVER [GINKGO-FLAG…]
#
# The tests expect the standard ports of localhost and name invented hosts, so they run in a network namespace, which requires root.
# They are compiled first, outside the namespace. All files go into a temporary directory, which is kept.
set -eu

broker=$(realpath -s "$1")
shift

if [ -z "${SUITE_DIRECTORY:-}" ]; then
    [ "$(id -u)" = 0 ] || { echo "skipped: network namespaces need root" >&2; exit 0; }
    script=$(realpath "$0")
    SUITE_DIRECTORY=$(mktemp -d)
    export SUITE_DIRECTORY
    echo "in $SUITE_DIRECTORY"
    cd "$(dirname "$script")/go"
    cp -r "$(go mod download -json github.com/rabbitmq/rabbitmq-stream-go-client | sed -n 's/^\t"Dir": "\(.*\)",$/\1/p')" "$SUITE_DIRECTORY/source"
    chmod -R u+w "$SUITE_DIRECTORY/source"
    cd "$SUITE_DIRECTORY/source"
    go test -tags debug -c -o .. ./pkg/stream ./pkg/ha ./pkg/integration_test
    exec unshare -n sh "$script" "$broker" "$@"
fi

cd "$SUITE_DIRECTORY"
ip link set lo up
sed "s|/etc/rabbitmq|$PWD/source/.ci|" source/.ci/conf/rabbitmq.conf >rabbitmq.conf
printf '\nstream.advertised_host = localhost\n' >>rabbitmq.conf
export RABBITMQ_ENABLED_PLUGINS_FILE="$PWD/source/.ci/conf/enabled_plugins"
case $broker in
*rabbitmq-server)
    PATH=$(dirname "$broker"):$PATH
    epmd &
    helper=$!
    HOME=$PWD RABBITMQ_NODENAME=rabbit@localhost RABBITMQ_CONFIG_FILE=$PWD/rabbitmq.conf RABBITMQ_MNESIA_BASE=$PWD/data \
        RABBITMQ_LOG_BASE=$PWD/log RABBITMQ_LOGS=- "$broker" >broker.txt 2>&1 &
    ;;
*) "$broker" --data-dir data --config rabbitmq.conf >broker.txt 2>&1 & ;;
esac
server=$!
trap 'kill $server ${helper:-}; wait' EXIT
until grep -q "Server startup complete" broker.txt; do
    kill -0 $server
    sleep 0.1
done
for package in stream ha integration_test; do
    echo "== $package"
    "./$package.test" -test.v -ginkgo.no-color -ginkgo.v -ginkgo.seed 1 -ginkgo.timeout 15m "$@" >"$package.txt" 2>&1 || true
    grep -E '^ *\[(FAIL|PANICKED!|TIMEDOUT)\]|^(FAIL|SUCCESS)! --|^panic' "$package.txt" || true
done
