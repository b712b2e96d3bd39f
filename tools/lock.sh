#!/usr/bin/env bash
# `make lock`: renews every lock file, for Python, conda-forge, Rust, npm and Go. They have hashes, and
# name no host and no path. Versions stay where they can; with --upgrade they move as far as their
# ranges allow. Go has no ranges: change go.mod.
set -euo pipefail
cd "$(dirname "$0")/.."

upgrade=${1:-}
case $upgrade in
"") cargo_update=(update --workspace) npm_update=install ;;
--upgrade) cargo_update=(update) npm_update=update ;;
*) echo "usage: make lock [ARGS=--upgrade]" >&2 && exit 2 ;;
esac

export UV_PYTHON=3.14 # A file's own --python-version comes first.

resolve() { # output file, then the arguments of uv
  local output=$1
  shift
  echo "$output"
  uv pip compile --quiet --universal --generate-hashes --no-annotate \
    --custom-compile-command "make lock" --no-emit-index-url --no-emit-find-links \
    --output-file "$output" ${upgrade:+"$upgrade"} "$@"
}

resolve requirements/node.lock pyproject.toml
resolve requirements/operator.lock --constraints requirements/node.lock --extra operator --extra tracing \
  pyproject.toml
resolve requirements/dev.lock --constraints requirements/operator.lock --extra dev --extra onnx \
  --group build pyproject.toml
resolve requirements/build.lock --constraints requirements/dev.lock --group build
resolve requirements/rattler.lock --group rattler
resolve requirements/rustup.lock --group rustup

for source in $(git ls-files '*/requirements.in'); do
  # A line "# uv: OPTIONS" in the file adds options.
  # shellcheck disable=SC2046
  resolve "${source%.in}.lock" $(sed -n 's/^# uv: //p' "$source") "$source"
done

echo requirements/programs.lock
python tools/programs.py --lock "$@"

for lock in $(git ls-files '*/Cargo.lock' '*/package-lock.json' '*/go.sum'); do
  echo "$lock"
  (
    cd "$(dirname "$lock")"
    case $lock in
    *Cargo.lock) cargo --quiet "${cargo_update[@]}" ;;
    *go.sum) go mod tidy ;;
    *) npm "$npm_update" --package-lock-only --omit-lockfile-registry-resolved --ignore-scripts \
      --no-audit --no-fund --loglevel=error >/dev/null ;;
    esac
  )
done
