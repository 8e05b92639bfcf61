# A CI job that takes five blank nodes through a cluster's life cycle and compares dumps. It runs
# under `bash -e` without a terminal, so the first unexpected exit code fails the job.
# $n1 to $n5 are the nodes' addresses.
set -euo pipefail

step() { echo "--- $*" >&2; }
fails() { # CODE COMMAND…: asserts that COMMAND exits with CODE
    local expected=$1 code=0
    shift
    "$@" > /dev/null 2>&1 || code=$?
    test "$code" = "$expected" || { echo "exit code $code, expected $expected: $*" >&2; return 1; }
}
add_n4() { kvctl nodes add "n4=$n4" --zone a --yes --op-id add-4 -o json | grep '^    "op":'; }
export KVCTL_ENDPOINTS=$n1

step bring up
fails 8 kvctl status
fails 9 kvctl cluster init --name ci "n1=$n1" "n2=$n2" "n3=$n3"
kvctl cluster init --name ci "n1=$n1" "n2=$n2" "n3=$n3" --zone a,b,c --yes > /dev/null
kvctl check --wait --timeout 60s > /dev/null

step load
for i in $(seq 300); do echo "{\"id\":\"user:$i\",\"value\":\"$i$i$i\"}"; done > users.jsonl
kvctl load users.jsonl --key id --value value
test "$(kvctl get user:7)" = 777
fails 3 kvctl get user:301
kvctl dump --hash | sort > before
test "$(wc -l < before)" = 300

step read, change, write
kvctl get user:7 --context-out context > value
tr 7 8 < value | kvctl put user:7 --context @context
kvctl put user:7 777 --context @context
fails 4 kvctl get user:7
test "$(kvctl siblings list -o name)" = user:7
kvctl resolve user:7 --exec 'sort | head -n 1 | tr -d "\n"'
test "$(kvctl get user:7)" = 777

step add
op=$(add_n4)
test "$(add_n4)" = "$op"
kvctl nodes wait n4 --for in-sync --timeout 2m
test "$(kvctl nodes list -o name | tr '\n' ' ')" = "n1 n2 n3 n4 "

step check
kvctl check --require ring-agreed,no-ops,safe-to-stop:n2 --wait --timeout 2m
fails 11 kvctl check --require 'margin>=9'

step retune
kvctl quorum set --r 1 --w 3 --yes > /dev/null
test "$(kvctl quorum show -o tsv | tail -n 1 | cut -f 2-5)" = $'3\t1\t3\tsloppy'
kvctl quorum set --r 2 --w 2 --yes > /dev/null

step replace and remove
kvctl nodes replace n3 --with "n5=$n5" --yes > /dev/null
kvctl nodes remove n4 --yes > /dev/null
kvctl nodes wait n4 --for left --timeout 2m

step compare with the declared topology
cat > topology.toml <<END
[[nodes]]
name = "n1"
address = "$n1"
[[nodes]]
name = "n2"
address = "$n2"
[[nodes]]
name = "n5"
address = "$n5"
zone = "c"
END
kvctl plan diff -f topology.toml --exit-code
sed -i 's/zone = "c"/zone = "d"/' topology.toml
fails 11 kvctl plan diff -f topology.toml --exit-code

step dump and compare
kvctl --endpoint "$n5" dump --hash | sort > after
cmp before after
kvctl bench f --keys 100 --clients 4 --for 500ms --warm-up none --verify > report
grep 'all acknowledged puts are present' report >&2
kvctl --endpoint "$n2" dump --hash | sort | cmp before -
echo done
