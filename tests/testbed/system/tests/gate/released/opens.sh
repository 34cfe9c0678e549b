#!/usr/bin/env bash
# opens.sh DRYSTONE FOLDER STATE [SCRIPT]: opens what a released build stored, runs the script, and compares every image. Prints `whole` at last.
# To be run in a network and process namespace of its own.
set -euo pipefail
# The emulated arm64 machine unpacks a cluster into its memory.
readonly UNPACKED_MAX_MIB=512
program=$1 from=$2 state=$3
ip link set lo up
dir=$(mktemp -d)
nodes=()
# The nodes write into the directory until they have ended.
trap 'umount -l "$dir/mount" 2>/dev/null || true
    kill -KILL "${nodes[@]}" 2>/dev/null || true; wait "${nodes[@]}" 2>/dev/null || true; rm -rf "$dir"' EXIT
fail() {
    echo "$*"
    tail -n 20 "$dir"/log* 2>/dev/null
    exit 1
}
unpacked_bytes=$(xz --robot --list "$from/$state.tar.xz" | grep ^totals | cut -f5)
[ $((unpacked_bytes >> 20)) -le $UNPACKED_MAX_MIB ] || fail "the archive holds more than $UNPACKED_MAX_MIB MiB: pack it with holes"
tar -xJSf "$from/$state.tar.xz" -C "$dir"
[ ! -e "$dir/client.key" ] || export DRYSTONE_KEY_FILE=$dir/client.key
export DRYSTONE_CLUSTER=127.0.0.1:7700,127.0.0.2:7700,127.0.0.3:7700
for n in 1 2 3; do
    "$program" node --cluster-id 5ca1ab1e5ca1ab1e5ca1ab1e5ca1ab1e --id $n --host host$n --data-dir "$dir/node$n" \
        --disk "$dir/disk$n" --cores 1 --cpus none --buffer-bytes 16MiB --data 127.0.0.$n:7710 --http 127.0.0.$n:7780 \
        --voter 1@127.0.0.1:7700 --voter 2@127.0.0.2:7700 --voter 3@127.0.0.3:7700 >"$dir/out$n" 2>"$dir/log$n" &
    nodes+=($!)
done
deadline=$((SECONDS + 120))
until "$program" status >/dev/null 2>&1; do
    [ $SECONDS -lt $deadline ] || fail "gave up waiting for a node's answer"
    sleep 0.2
done
"$program" status --wait-clean 120 >"$dir/status" 2>&1 || fail "not clean: $(cat "$dir/status")"
# shellcheck source=/dev/null
[ $# -lt 4 ] || . "$4"
compared=0
while read -r stored image sum; do
    # Files and objects are left to serves.sh.
    [[ $stored = "$state" && $image != *:* ]] || continue
    found=$("$program" image export "$image" - | sha256sum | cut -d' ' -f1)
    [ "$found" = "$sum" ] || fail "image $image differs"
    compared=$((compared + 1))
done <"$from/sha256"
[ $compared -gt 0 ] || fail "no image was compared"
"$program" --json image ls | grep "\"empty\"" >/dev/null || fail "the image without contents is gone"
case $from in
    */c745cbc) "$program" meta get /settings | tr -d ' ' | grep "\"nearfull_percent\":80" >/dev/null || fail "the setting nearfull is gone" ;;
    *) "$program" trash ls | grep "^trash/" >/dev/null || fail "the image in the trash is gone" ;;
esac
echo whole
