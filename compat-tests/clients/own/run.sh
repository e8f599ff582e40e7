#!/bin/sh
# Runs the client libraries' own integration tests, unmodified, against Leveret, or against RabbitMQ for comparison.
#
#   sh compat-tests/clients/own/run.sh PATH-OF-LEVERET-OR-RABBITMQ-SERVER [SUITE…]
#
# Suites: amqp091-go py-amqp kombu amqpstorm lapin amqprs go-amqp rabbitmq-amqp-go-client rabbitmq-stream-go-client. They expect a broker
# on the standard ports of localhost, and some name hosts that do not exist, so each runs in its own network namespace, which requires
# root. Dependencies are fetched and compiled first, outside the namespace. All other files go into a temporary directory, which is kept.
# The script prints a summary of each suite; the full output is in the suite's `output.txt`. It fails if a suite does not run to its end,
# or has a failure that compat-tests/README.md does not explain.
set -eu

broker=$(realpath -s "$1")
shift
here=$(realpath "$(dirname "$0")")
[ $# -gt 0 ] || set -- amqp091-go py-amqp kombu amqpstorm lapin amqprs go-amqp rabbitmq-amqp-go-client rabbitmq-stream-go-client
[ "$(id -u)" = 0 ] || { echo "FAILED: network namespaces need root" >&2; exit 1; }
work=$(mktemp -d)
echo "in $work"

# sdist NAME VERSION: unpacks a source distribution from PyPI, and creates a virtual environment with the package and pytest.
sdist() {
    python3 -m venv venv
    venv/bin/pip install -q --disable-pip-version-check "$1==$2" pytest setuptools
    venv/bin/pip download -q --disable-pip-version-check --no-deps --no-binary :all: "$1==$2"
    tar xzf ./*.tar.gz --strip-components 1 --one-top-level=source
}

# crate NAME VERSION: unpacks a crate and compiles its tests.
crate() {
    cargo new --quiet --vcs none fetch
    (cd fetch && cargo add --quiet "$1@=$2" && cargo fetch --quiet)
    cp -r "$(find "${CARGO_HOME:-$HOME/.cargo}/registry/src" -maxdepth 2 -name "$1-$2")" source
    chmod -R u+w source
    (cd source && cargo test --quiet --tests --no-run)
}

# module PATH VERSION PACKAGES: unpacks a Go module and compiles the tests of some of its packages.
module() {
    cp -r "$(go mod download -json "$1@$2" | sed -n 's/^\t"Dir": "\(.*\)",$/\1/p')" source
    chmod -R u+w source
    (cd source && go test -mod=mod -run '^$' "$3" >/dev/null)
}

# Prints the lines of a module's own broker configuration that its tests need, with the paths of its files.
module_settings() {
    sed -e '/^log\./d' -e '/^deprecated_features/d' -e "s|/etc/rabbitmq/certs|$PWD/source/.ci/certs|" \
        -e "s|/etc/rabbitmq|$PWD/source/.ci/$1|" "source/.ci/$1/rabbitmq.conf"
}

prepare() {
    case $1 in
    amqp091-go)
        version=$(sed -n 's/^require .*amqp091-go v/v/p' "$here/../amqp091-go/go.mod")
        cp -r "$(cd "$here/../amqp091-go" && go mod download -json "github.com/rabbitmq/amqp091-go@$version" |
            sed -n 's/^\t"Dir": "\(.*\)",$/\1/p')" source
        chmod -R u+w source
        (cd source && go test -tags integration -run '^$' . >/dev/null)
        ;;
    py-amqp) sdist amqp 5.4.2 ; venv/bin/pip install -q pytest-rerunfailures ;;
    kombu) sdist kombu 5.7.0 ; venv/bin/pip install -q pytest-freezer ;;
    amqpstorm) sdist amqpstorm 3.1.4 ; venv/bin/pip install -q requests ;;
    lapin) crate lapin 4.13.1 ;;
    amqprs) crate amqprs 2.1.5 ;;
    go-amqp) module github.com/Azure/go-amqp v1.7.0 . ;;
    rabbitmq-amqp-go-client)
        module github.com/rabbitmq/rabbitmq-amqp-go-client v0.4.0 ./pkg/...
        module_settings ubuntu >rabbitmq.conf
        cp source/.ci/ubuntu/advanced.config .
        ;;
    rabbitmq-stream-go-client)
        module github.com/rabbitmq/rabbitmq-stream-go-client v1.8.3 ./pkg/...
        (module_settings conf && printf '\nstream.listeners.tcp.default = 5552\nstream.advertised_host = localhost\n') >rabbitmq.conf
        ;;
    esac
}

# Prints the suite's test command. It runs in the namespace, in the suite's `source` directory, after the broker has started.
suite() {
    case $1 in
    amqp091-go) echo 'AMQP_URL=amqp://guest:guest@127.0.0.1:5672/ go test -v -tags integration -timeout 20m .' ;;
    py-amqp) echo '../venv/bin/python -m pytest -q -rfEs -p no:cacheprovider t/integration' ;;
    kombu) echo '../venv/bin/python -m pytest -q -rfEs -p no:cacheprovider t/integration/test_py_amqp.py' ;;
    amqpstorm) echo 'AMQP_HOST=127.0.0.1 AMQP_URI=amqp://guest:guest@127.0.0.1:5672/%2F AMQP_HTTP_URL=http://127.0.0.1:15672 AMQP_USERNAME=guest AMQP_PASSWORD=guest ../venv/bin/python -m pytest -q -rfEs -p no:cacheprovider amqpstorm/tests/functional' ;;
    lapin) echo 'AMQP_ADDR=amqp://guest:guest@127.0.0.1:5672/%2f cargo test --offline --tests --no-fail-fast -- --test-threads 1' ;;
    amqprs) echo 'cargo test --offline --tests --no-fail-fast -- --test-threads 1' ;;
    go-amqp) echo 'AMQP_BROKER_ADDR=amqp://guest:guest@127.0.0.1:5672 go test -v -count 1 -timeout 20m -skip TestConcurrentSessionsOpenClose .' ;;
    rabbitmq-*-go-client) echo 'go test -v -count 1 -p 1 -timeout 20m ./pkg/... -ginkgo.no-color -ginkgo.timeout 10m' ;;
    esac
}

# Prints a pattern for the lines that report a suite's expected failures.
expected_failures() {
    case $1 in
    py-amqp) echo 'tls' ;;
    amqpstorm) echo 'test_api_cluster_name' ;;
    amqprs) echo 'test_open_amqp_connection' ;;
    go-amqp) echo 'TestSenderExactlyOnce|TestSenderNullValue' ;;
    rabbitmq-amqp-go-client) echo 'not existing exchange|to a deleted queue|Declare With Parameters and Get|alive after token refresh|TestPkg' ;;
    rabbitmq-stream-go-client) echo 'internal queue is full|Check the Chunk info|multiple chunks|Manual Credit Strategy|Stream Status|FAIL: TestStream ' ;;
    *) echo '^$' ;;
    esac
}

status=0
for name in "$@"; do
    mkdir "$work/$name"
    cd "$work/$name"
    echo '[].' >advanced.config
    prepare "$name"
    # The user that amqprs logs in as.
    user=guest password=guest
    [ "$name" != amqprs ] || user=user password=bitnami
    printf '\ndefault_user = %s\ndefault_pass = %s\n' "$user" "$password" >>rabbitmq.conf
    echo '[rabbitmq_management,rabbitmq_stream_management,rabbitmq_auth_mechanism_ssl,rabbitmq_auth_backend_oauth2].' >plugins
    case $broker in
    */rabbitmq-server)
        start="HOME=$PWD PATH=$(dirname "$broker"):\$PATH RABBITMQ_NODENAME=rabbit@localhost RABBITMQ_MNESIA_BASE=$PWD/data RABBITMQ_LOGS=-"
        start="$start RABBITMQ_LOG_BASE=$PWD RABBITMQ_CONFIG_FILE=$PWD/rabbitmq.conf RABBITMQ_ENABLED_PLUGINS_FILE=$PWD/plugins '$broker'"
        ;;
    *) start="'$broker' --data-dir data --config rabbitmq.conf" ;;
    esac
    cat >inside.sh <<END
ip link set lo up
export GODEBUG=netdns=go
RABBITMQ_ADVANCED_CONFIG_FILE=$PWD/advanced.config $start >broker.txt 2>&1 &
until grep -qs "Server startup complete" broker.txt; do kill -0 \$! && sleep 0.1 || exit 1; done
cd source
$(suite "$name" | sed 's/^/timeout 1500 env /') >../output.txt 2>&1
echo "ended with \$?"
END
    echo "== $name"
    # The broker ends with its process namespace.
    ending=$(unshare --net --pid --fork --mount-proc sh inside.sh) || ending="the broker did not start"
    touch output.txt
    grep -E '^(--- SKIP|SKIPPED|test .* ignored$|test result|ok  |(SUCCESS|FAIL)! )|^[0-9=].* (passed|failed)' output.txt || true
    case $name in amqp091-go | go-amqp) echo "$(grep -c '^--- PASS' output.txt || true) passed" ;; esac
    grep -E '^(--- FAIL|panic:|FAILED|ERROR |test .* FAILED$|  \[(FAIL|PANICKED!|TIMEDOUT)\] )' output.txt >failures.txt || true
    grep -iE "$(expected_failures "$name")" failures.txt | sed 's/^/expected: /'
    grep -ivE "$(expected_failures "$name")" failures.txt >unexpected.txt || true
    # The test runners end with 1 or 101 if a test has failed.
    case $ending in
    "ended with 0") ;;
    "ended with 1" | "ended with 101") [ -s failures.txt ] || echo "$ending" >>unexpected.txt ;;
    *) echo "$ending" >>unexpected.txt ;;
    esac
    sed "s/^/FAILED $name: /" unexpected.txt
    [ ! -s unexpected.txt ] || status=1
done
exit $status
