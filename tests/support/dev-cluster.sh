# Sourced by scripts that test `$RATOON` on a temporary cluster. They may use `$directory`, which is
# deleted when they exit.

directory=$(mktemp -d)
trap finish EXIT

# start_cluster NODES: afterwards, all commands use the cluster. It stops when the script exits.
start_cluster() {
  coproc DEV { exec "$RATOON" dev --json --until-eof --nodes "$1" --data "$directory/cluster" --config-dir "$directory/unused"; }
  read -r _ <&"${DEV[0]}"
  export RATOON_CONFIG_DIR=$directory/cluster/config
}

finish() {
  local status=$? pid=${DEV_PID:-}
  if [ -n "$pid" ]; then
    kill "$pid"
    wait "$pid" || true
  fi
  if [ "$status" -ne 0 ]; then
    tail -n 40 "$directory"/cluster/*.log >&2 || true
  fi
  rm -rf "$directory"
  exit "$status"
}
