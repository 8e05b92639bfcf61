#!/usr/bin/env bash
# Regenerates the kvtop screenshots in docs/images from a real cluster.
#
# Starts twelve nodes in three zones on free loopback ports, puts them under load, and records
# them with kvtop for two minutes, killing one node halfway through. BIN_DIR must contain kvd,
# kvctl and kvtop. Requires Cargo, `script` from util-linux and about 3 GiB of temporary space.
# Run it on an otherwise idle machine, because the screenshots show the measured latencies.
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

echo "starting the cluster"
members=()
for name in n{1..12}; do
    touch "$work/$name.log"
    "${isolated[@]}" "$bin/kvd" --listen 127.0.0.1:0 --data-dir "$work/$name" \
        >"$work/$name.log" 2>&1 &
    if [[ $name == n7 ]]; then victim=$!; fi
    members+=("$name=$(listen_address "$name")")
done
endpoint=$(listen_address n1)
kvctl=("${isolated[@]}" "$bin/kvctl" --endpoint "$endpoint" --quiet)
"${kvctl[@]}" cluster init --name demo --zone a,b,c,a,b,c,a,b,c,a,b,c --yes \
    "${members[@]}" >/dev/null
"${kvctl[@]}" check --wait --timeout 2m >/dev/null

echo "loading data"
"${kvctl[@]}" bench put --keys 10000 --for 10s --warm-up none --keep >/dev/null
# Run anti-entropy once, so that the "checked" column has values.
"${kvctl[@]}" repair start >/dev/null
"${kvctl[@]}" check --require 'healthy,checked<10m' --wait --timeout 5m >/dev/null
# The clients avoid n7, as they would behind a load balancer once it has failed.
"${kvctl[@]}" bench a --keys 10000 --rate 400 --for 10m --keep \
    --via n1,n2,n3,n4,n5,n6,n8,n9,n10,n11,n12 >"$work/load.log" 2>&1 &
load=$!
sleep 20

echo "recording"
# kvtop records only when it runs in a terminal. The FIFO is that terminal's keyboard.
mkfifo "$work/keys"
exec 3<>"$work/keys"
printf -v command '%q ' exec "$bin/kvtop" --endpoint "$endpoint" --record "$work/recording"
"${isolated[@]}" "SHELL=$BASH" script -qec "$command" /dev/null <&3 >/dev/null &
recorder=$!
sleep 65
kill -KILL "$victim"
wait "$victim" 2>/dev/null || true
sleep 60
printf q >&3
wait "$recorder"
if ! kill "$load"; then
    echo "the load generator exited early:" >&2
    cat "$work/load.log" >&2
    exit 1
fi

cargo run "${example[@]}" -- "$work/recording" "$output"
echo "wrote kvtop-overview.svg and kvtop-ring.svg to $output"
