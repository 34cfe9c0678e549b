#!/bin/sh
# black_hole.sh idle|writing DRYSTONE [DRYSTONE_OF_NODE_3], in an empty directory and in namespaces of its own (black_hole.rs).
# Nodes 1 and 2 and the client are on one switch, node 3 on another. All have an MTU of 9000, but for the trunk between them.
set -eu
when=$1 drystone=$2 third=${3:-$2}
[ $$ -eq 1 ] || { echo "this needs namespaces of its own" >&2; exit 2; }
export DRYSTONE_CLUSTER=192.0.2.1:7700
cluster=0123456789abcdef0123456789abcdef

trunk() { for end in near far; do ip link set "trunk-$end" mtu "$1"; done; }
links() { "$drystone" status --links >links; }
named() { links && grep "^[12] .* node 3 .*large packets are lost: path MTU below 9000" links; }
cleared() { links && ! grep -q "large packets\|no answer:" links; }
ready() { [ -s ready1 ] && [ -s ready2 ] && [ -s ready3 ]; }
await() {
    deadline=$(($(date +%s) + 120))
    until "$1"; do
        [ "$(date +%s)" -lt "$deadline" ] || { echo "not $1"; tail -n 40 links log?; exit 1; } >&2
        sleep 0.5
    done
}

mount -t tmpfs tmpfs /run
ip link set lo up
ip link add trunk-near type veth peer name trunk-far
for switch in near far; do
    ip link add $switch up type bridge
    ip link set trunk-$switch master $switch up
done
ip address add 192.0.2.254/24 dev near
ip link set near mtu 9000
# The metadata fits through 8000 bytes, so only the pings can tell.
if [ "$when" = idle ]; then trunk 8000; else trunk 9000; fi
for n in 1 2 3; do
    if [ $n = 3 ]; then switch=far program=$third; else switch=near program=$drystone; fi
    ip netns add host$n
    ip link add port$n mtu 9000 type veth peer name eth0 mtu 9000 netns host$n
    ip link set port$n master $switch up
    # A bridge lets packets of any size pass that are yet to be segmented.
    ip -n host$n link set eth0 gso_max_segs 1 up
    ip -n host$n link set lo up
    ip -n host$n address add 192.0.2.$n/24 dev eth0
    "$program" disk prepare disk$n --create 1GiB --slices 2 --cluster-id $cluster >/dev/null
    nsenter --net=/run/netns/host$n "$program" node --cluster-id $cluster --id $n --host host$n \
        --open --voter 1@192.0.2.1:7700 --voter 2@192.0.2.2:7700 --voter 3@192.0.2.3:7700 \
        --control 192.0.2.$n:7700 --http 192.0.2.$n:0 --data-dir "$PWD/node$n" --disk "$PWD/disk$n" \
        --cores 1 --cpus none --meta-bytes 16MiB --transport tcp >ready$n 2>log$n &
done
await ready
"$drystone" pool create p --copies 3 --pgs 8
head -c 4M /dev/urandom >data
if [ "$when" = writing ]; then
    "$drystone" status --wait-clean 60 >/dev/null
    cleared
    trunk 1500
    "$drystone" image import data i --pool p &
    importing=$!
fi
await named
in_status() { "$drystone" status | grep -q "drops packets of 9000 bytes"; }
await in_status
if grep "^[12] .* node [12] .*large packets" links >&2; then exit 1; fi
trunk 9000
if [ "$when" = writing ]; then wait "$importing"; else "$drystone" image import data i --pool p; fi
"$drystone" status --wait-clean 120 >/dev/null
await cleared
"$drystone" image export i - | cmp - data
