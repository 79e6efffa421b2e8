# Three machines on a network without a default route, for the scripts that source this file. Their
# arguments are PATH/TO/ratoon DIRECTORY 4|6, where the last selects IPv4 or IPv6.
#
# The machines are network namespaces, which requires root or user namespaces. All processes are
# killed when the script exits.
set -euo pipefail

if [ "${LAN_IS_ISOLATED:-}" != yes ]; then
  export LAN_IS_ISOLATED=yes
  exec unshare --map-root-user --net --pid --fork --kill-child --mount-proc -- "$BASH" "$0" "$@"
fi

readonly RATOON=$1 FAMILY=$3
readonly SECONDS_MAX=60
cd "$2"
export RATOON_CONFIG_DIR=$PWD/config

case $FAMILY in
  4) address() { echo "10.0.0.$1/24"; }; host() { echo "10.0.0.$1"; }; options=() everywhere=0.0.0.0 loopback=127.0.0.1 ;;
  # Without nodad, an IPv6 address cannot be used during the first second.
  6) address() { echo "fd00::$1/64"; }; host() { echo "[fd00::$1]"; }; options=(nodad) everywhere=[::] loopback=[::1] ;;
esac

# on N COMMAND...: runs a command on machine N. This script itself runs on machine 1.
declare -A machine
on() {
  local number=$1
  shift
  nsenter --target "${machine[$number]}" --net -- "$@"
}

# connect [NUMBER...]: creates these machines beside the first, by default 2 and 3.
connect() {
  local number
  [ $# -gt 0 ] || set -- 2 3
  machine[1]=$$
  ip link set lo up
  ip link add lan type bridge
  ip address add "$(address 1)" dev lan "${options[@]}"
  ip link set lan up
  for number; do
    unshare --net sleep infinity &
    machine[$number]=$!
    until [ "$(readlink "/proc/${machine[$number]}/ns/net")" != "$(readlink /proc/self/ns/net)" ]; do sleep 0.1; done
    ip link add "port$number" type veth peer name lan netns "${machine[$number]}"
    ip link set "port$number" master lan up
    on "$number" ip link set lo up
    on "$number" ip address add "$(address "$number")" dev lan "${options[@]}"
    on "$number" ip link set lan up
  done
}

fail() {
  echo "error: $*"
  tail -n 20 node-*.log
  exit 1
}

# wait_for WHAT COMMAND...: retries a command until it succeeds.
wait_for() {
  local what=$1 end=$((SECONDS + SECONDS_MAX))
  shift
  until "$@" >output 2>&1; do
    [ $SECONDS -lt $end ] || fail "timed out waiting for $what: $(cat output)"
    sleep 0.3
  done
}

flags=(--listen-raft "$everywhere:7400" --listen-bulk "$everywhere:7401" --listen-api "$everywhere:7402")

declare -A process
start() {
  local number=$1
  shift
  # Not with `on`: the process id would be that of a subshell.
  nsenter --target "${machine[$number]}" --net -- \
    "$RATOON" start --data "data-$number" "${flags[@]}" "$@" >>"node-$number.log" 2>&1 &
  process[$number]=$!
}

token() { "$RATOON" node add | awk '$1 == "token" { print $2 }'; }
is_voter() { "$RATOON" status | awk -v id="$1" '$1 == id && / (follower|leader) / { found = 1 } END { exit !found }'; }

# The cluster lists exactly the addresses of the three machines.
lists_addresses() {
  local number
  "$RATOON" node list --json >nodes
  for number in "$@"; do
    for port in 7400 7401 7402; do grep -qF "\"$(host "$number"):$port\"" nodes || return 1; done
  done
  ! grep -qF "$loopback" nodes
}
