#!/bin/sh
# Installs nsync beside the Rucio of an image, and never changes the release of that Rucio.
# Usage: install.sh [EXTRAS], where EXTRAS is as in "[testbed]".
set -eu
here=$(dirname "$0")
release=$(python3 -c 'from importlib.metadata import version; print(version("rucio"))')

# Rucio's client has the same files as its server. The chart installs policy packages with this file too.
printf 'rucio==%s\nrucio-clients==%s\n' "$release" "$release" > "$here/constraints.txt"

# Rucio is named, so that pip keeps all packages within the versions that Rucio allows.
python3 -m pip install --no-cache-dir --constraint "$here/constraints.txt" rucio "$here${1:-}"
