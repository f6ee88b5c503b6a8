# shellcheck shell=bash
# Provide the tests' Python environment, and share what tools have computed between clones. Sourced by .ci/run.

LOCK=.ci/requirements.txt
# The oldest supported Python.
OLDEST=$(cat .python-version)

is_usable_python() {
  "$1" -c "import ensurepip, sqlite3, sys, venv; sys.exit(sys.version_info < (${OLDEST/./, }))" 2>/dev/null
}

# The name may be a slow wrapper script, or a link in a home directory, which the tests' other accounts cannot enter.
real_python() {
  "$1" -c 'import os, sys; print(os.path.realpath(sys.executable))'
}

find_python() {
  local name
  for name in "python$OLDEST" python3 "$CACHE/python/bin/python3"; do
    if has "$name" && is_usable_python "$name"; then
      real_python "$name"
      return
    fi
  done
  return 1
}

# Set BASE_PYTHON.
choose_python() {
  if [ -n "${GPULAYER_TEST_BASE_PYTHON:-}" ]; then
    is_usable_python "$GPULAYER_TEST_BASE_PYTHON" ||
      fail "GPULAYER_TEST_BASE_PYTHON is '$GPULAYER_TEST_BASE_PYTHON', which is not Python $OLDEST or newer with venv"
    BASE_PYTHON=$(real_python "$GPULAYER_TEST_BASE_PYTHON")
    return
  fi
  BASE_PYTHON=$(find_python) || { conda_install "$CACHE/python" "python=$OLDEST" && BASE_PYTHON=$(find_python); } ||
    fail "Python $OLDEST or newer with venv is required: install it, for example with uv python install $OLDEST"
}

# Run the locked release of uv, which links packages from its cache instead of unpacking them again.
locked_uv() {
  local pin prefix index
  pin=$(grep -o '^uv==[^ ]*' "$LOCK")
  prefix=$CACHE/${pin/==/-}
  [ -x "$prefix/bin/uv" ] || PYTHON=$BASE_PYTHON pip_install "$prefix" "$pin"
  # uv does not read pip's settings, which may name the only index that this machine reaches.
  index=${UV_DEFAULT_INDEX:-${PIP_INDEX_URL:-$("$prefix/bin/pip" config get global.index-url 2>/dev/null || true)}}
  (
    [ -z "$index" ] || export UV_DEFAULT_INDEX=$index
    "$prefix/bin/uv" --quiet --cache-dir "$CACHE/uv" "$@"
  )
}

write_lock() {
  locked_uv pip compile pyproject.toml --extra dev --universal --python "$BASE_PYTHON" --python-version "$OLDEST" \
    --no-annotate --custom-compile-command ".ci/run lock" --output-file "$LOCK" "$@"
  # The executable has the versions that the gate tests.
  locked_uv pip compile pyproject.toml --constraint "$LOCK" --python "$BASE_PYTHON" \
    --python-version "$OLDEST" --python-platform linux \
    --no-annotate --custom-compile-command ".ci/run lock" --output-file executable/requirements.txt "$@"
}

# Set VENV and PYTHON to the environment in DIRECTORY, and create it if it is missing or out of date.
use_environment() {
  VENV=$1
  PYTHON=$VENV/bin/python
  local wanted
  wanted="$PWD $BASE_PYTHON $("$BASE_PYTHON" -V) $(cat "$LOCK" pyproject.toml | cksum)"
  if [ "$(cat "$VENV/.installed" 2>/dev/null)" != "$wanted" ]; then
    announce "gpulayer and the packages of $LOCK" "$VENV"
    locked_uv venv --clear --python "$BASE_PYTHON" "$VENV"
    locked_uv pip install --python "$PYTHON" --requirements "$LOCK" --build-constraints "$LOCK" --editable .
    echo "$wanted" >"$VENV/.installed"
  fi
  "$PYTHON" -m compileall -q -j 0 gpulayer
}

computed_archive() {
  echo "$CACHE/computed-$("$PYTHON" -V | cat - "$LOCK" | cksum | tr ' ' -).tar"
}

# Each tool checks its own entries against the sources, so an archive from another commit only saves less time.
list_computed() {
  find tests -name '*-pytest-*.pyc'
  find "$VENV/lib" -name '*.pyc'
  ls -d .mypy_cache .hypothesis/constants .hypothesis/unicode_data 2>/dev/null || true
}

save_computed() {
  local archive
  archive=$(computed_archive)
  if list_computed | tar -cf "$archive.$$" -T -; then
    mv "$archive.$$" "$archive"
  fi
  rm -f "$archive.$$"
  find "$CACHE" -maxdepth 1 -name 'computed-*' -mtime +30 -delete
}

restore_computed() {
  local archive
  archive=$(computed_archive)
  if [ ! -d .mypy_cache ] && tar -tf "$archive" >/dev/null 2>&1; then
    tar -xf "$archive"
  fi
}
