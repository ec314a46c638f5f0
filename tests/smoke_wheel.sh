#!/usr/bin/env bash
# Runs the smoke tests and the unit tests of datasets on the built wheel, in a temporary environment.
# Needs uv, which the extra test-all installs.
#
#     tests/smoke_wheel.sh PYTHON [OPTION OF uv pip install...]
#     tests/smoke_wheel.sh python3.14 --resolution lowest-direct
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
python=$("${1:?usage: $0 PYTHON [OPTION OF uv pip install...]}" -c 'import sys; print(sys.executable)')
shift
uv=$(PATH=$root/.venv-test/bin:$PATH command -v uv) || { echo "uv is missing: pip install uv" >&2; exit 1; }
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# From a copy, so that no earlier build adds files to the wheel.
mkdir "$work/tree"
cd "$root"
cp -R LICENSE ./*.md conf docs examples jobrunner pyproject.toml tests "$work/tree"
cd "$work/tree"
"$uv" venv --quiet --python "$python" "$work/venv"
export VIRTUAL_ENV=$work/venv
"$uv" build --quiet --wheel --python "$python" --out-dir "$work/dist"
# For uv, the dependencies of a wheel are not direct ones, but those in pyproject.toml are.
"$uv" pip install --quiet "$@" -r pyproject.toml --extra test
"$uv" pip install --quiet --no-deps "$work"/dist/*.whl
rm -rf jobrunner jobrunner.egg-info build # The tests must import the wheel.

"$python" --version
"$uv" pip freeze --quiet | xargs
"$work/venv/bin/pytest" -n 2 --basetemp "$work/temp" tests/smoke
# Datasets use most of Arrow and NumPy, whose versions differ in details. Old pydantic would make jobs ship pytest.
"$work/venv/bin/pytest" -n 2 --basetemp "$work/temp" tests/unit/dataset tests/unit/data/columns -k 'not HitModel'
