#!/bin/sh
# Runs the production site: stock frameworks on four hosts behind HAProxy, with an operator's calendar.
# It needs root, `haproxy` and `prometheus`.
#
#   sh compat-tests/site/run.sh PATH-OF-LEVERET [--calendar maintenance] [--minutes N] [--keep]
#
# COMPAT_RELEASED must have the latest release, with which the site starts.
set -eu

here=$(realpath "$(dirname "$0")")
venv=$here/../.installed/site/venv
[ "$(id -u)" = 0 ] || { echo "FAILED: network namespaces need root" >&2; exit 1; }
if ! cmp -s "$here/requirements.txt" "$venv/requirements.txt"; then
    python3 -m venv --clear "$venv"
    "$venv/bin/pip" install --quiet --disable-pip-version-check -r "$here/requirements.txt"
    cp "$here/requirements.txt" "$venv"
fi
export PYTHONPATH="$here/../auth:$here/../protocols/across:$here/../../.ci" PYTHONDONTWRITEBYTECODE=1
"$venv/bin/python" "$here/applications.py"
# All hosts and programs end with these namespaces.
exec unshare --net --mount --pid --fork --mount-proc --kill-child "$venv/bin/python" -u "$here/main.py" "$@"
