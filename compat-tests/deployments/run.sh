#!/bin/sh
# Tests the image, the package or the Helm chart under the real Docker, systemd or Kubernetes. It needs root, and the tools that
# .ci/tools.py installs. See "Deployments" in docs/testing.md.
#
#   sh compat-tests/deployments/run.sh PATH-OF-LEVERET image|package|kubernetes [OPTION-OF-PYTEST...]
set -eu

here=$(realpath "$(dirname "$0")")
venv=$here/../.installed/deployments/venv
[ "$(id -u)" = 0 ] || { echo "FAILED: namespaces need root" >&2; exit 1; }
if ! cmp -s "$here/requirements.txt" "$venv/requirements.txt"; then
    python3 -m venv --clear "$venv"
    "$venv/bin/pip" install --quiet --disable-pip-version-check -r "$here/requirements.txt"
    cp "$here/requirements.txt" "$venv"
fi
export PYTHONPATH="$here/../../.ci" PYTHONDONTWRITEBYTECODE=1
ARTIFACTS=$(mktemp -d)
export ARTIFACTS
trap 'rm -rf "$ARTIFACTS"' EXIT
# Only this step uses the network, for the image's CA certificates.
"$venv/bin/python" "$here/artifacts.py" "$1" "$2"
tests=$here/test_$2.py
shift 2
# All machines and programs end with these namespaces.
unshare --net --mount --pid --fork --mount-proc --kill-child \
    "$venv/bin/python" -m pytest -p no:cacheprovider -W ignore::DeprecationWarning --durations 5 --basetemp "$ARTIFACTS/work" "$tests" "$@"
