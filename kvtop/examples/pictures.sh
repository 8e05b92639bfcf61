#!/usr/bin/env bash
# Regenerates the README's animation and the manual's kvtop screenshots from a real cluster.
#
# Starts five nodes on free loopback ports and records them under load for about four minutes. A node
# is killed and restarted, and then a sixth node joins. BIN_DIR must contain kvd, kvctl and kvtop.
# Requires Cargo, `script` from util-linux and about 2 GiB of temporary space. Run it on an otherwise
# idle machine, because the pictures show the measured latencies. To keep the recording, set RECORDING
# to its path.
set -euo pipefail

if (($# < 1 || $# > 2)); then
    echo "usage: $0 BIN_DIR [OUTPUT_DIR]" >&2
    exit 2
fi
root=$(realpath "$(dirname "$0")/../..")
bin=$(realpath "$1")
output=$(realpath "${2:-$root/docs/images}")
for program in kvd kvctl kvtop; do
    [[ -x $bin/$program ]] || { echo "$bin/$program is missing or not executable" >&2; exit 2; }
done
[[ ! -e ${RECORDING:-} ]] || { echo "$RECORDING already exists" >&2; exit 2; }

# Build first, so that compiling does not distort the recorded latencies.
example=(--manifest-path "$root/Cargo.toml" -p kvtop --features pictures --example pictures)
cargo build "${example[@]}"

work=$(mktemp -d)
cleanup() {
    # Only this shell's own background jobs are signaled.
    for pid in $(jobs -pr); do kill "$pid" 2>/dev/null || true; done
    wait
    rm -rf "$work"
}
trap cleanup EXIT
trap 'exit 1' INT TERM

# Ignore the user's profiles and KVD_* and KVCTL_* variables, which could name another cluster.
isolated=(env -i "PATH=$PATH" KVCTL_CONFIG=/dev/null)

# Prints the address that a node has bound, as soon as it appears in the node's log.
listen_address() {
    for _ in {1..300}; do
        grep -m1 -oP 'address="\K127\.0\.0\.1:\d+' "$work/$1.log" && return
        sleep 0.2
    done
    echo "$1 did not start within 60 s:" >&2
    cat "$work/$1.log" >&2
    return 1
}

# Starts a node in the background: start_node NAME ADDRESS
declare -A pids
start_node() {
    touch "$work/$1.log"
    # The low transfer rate makes the join last long enough to watch.
    "${isolated[@]}" "$bin/kvd" --listen "$2" --data-dir "$work/$1" --transfer-mib-per-second 1 \
        >>"$work/$1.log" 2>&1 &
    pids[$1]=$!
}

echo "starting the cluster"
for name in n{1..6}; do start_node "$name" 127.0.0.1:0; done
members=()
for name in n{1..5}; do members+=("$name=$(listen_address "$name")"); done
endpoint=$(listen_address n1)
kvctl=("${isolated[@]}" "$bin/kvctl" --endpoint "$endpoint" --quiet)
"${kvctl[@]}" cluster init --name demo --weight 4,4,4,6,3 --yes "${members[@]}" >/dev/null
"${kvctl[@]}" check --wait --timeout 2m >/dev/null
"${kvctl[@]}" keyspaces create sessions --conflicts newest --yes >/dev/null
"${kvctl[@]}" keyspaces create locks --mode linearizable --yes >/dev/null

echo "loading data"
# The clients avoid n3, as they would behind a load balancer once it has failed.
bench=("${kvctl[@]}" bench --keyspace sessions --warm-up none --keep --via n1,n2,n4,n5)
"${bench[@]}" put --for 1s --keys 30000 >/dev/null
"${bench[@]}" b --rate 900 --keys 3000 --for 10m >"$work/load.log" 2>&1 &
load=$!
# A second application writes in bursts.
while "${bench[@]}" put --rate 250 --keys 500 --for 9s >/dev/null 2>&1; do sleep 6; done &
# Run anti-entropy once, so that the "checked" column has values.
"${kvctl[@]}" repair start >/dev/null
"${kvctl[@]}" check --require 'healthy,checked<10m' --wait --timeout 5m >/dev/null

echo "recording"
# kvtop records only when it runs in a terminal. The FIFO is that terminal's keyboard.
recording=${RECORDING:-$work/recording}
mkfifo "$work/keys"
exec 3<>"$work/keys"
printf -v command '%q ' exec "$bin/kvtop" --endpoint "$endpoint" --record "$recording"
"${isolated[@]}" "SHELL=$BASH" script -qec "$command" /dev/null <&3 >/dev/null &
recorder=$!

# Fill the charts, whose window is two minutes.
sleep 115
kill -KILL "${pids[n3]}"
wait "${pids[n3]}" 2>/dev/null || true
sleep 24
start_node n3 "$(listen_address n3)"
"${kvctl[@]}" check --require 'healthy,lag<1s' --wait --timeout 5m >/dev/null
sleep 6
"${kvctl[@]}" nodes add "n6=$(listen_address n6)" --weight 4 --yes >/dev/null
sleep 8

printf q >&3
wait "$recorder"
if ! kill "$load"; then
    echo "the load generator exited early:" >&2
    cat "$work/load.log" >&2
    exit 1
fi

cargo run "${example[@]}" -- "$recording" "$output"
echo "wrote kvtop-*.svg to $output"
