#!/usr/bin/env bash
# Sourced by opens.sh while the nodes run: closes the cluster while fio, which begins without a key, writes and verifies.
# shellcheck disable=SC2154 # program, dir and fail are those of opens.sh
pool=$("$program" --json pool ls | awk -F'"' '$2 == "name" && !seen++ { print $4 }') || fail "no pools are listed"
"$program" image create load --pool "$pool" --size 8M >/dev/null
# fio takes /etc/drystone/client.key once that is there. This namespace gets an /etc of its own.
mkdir "$dir/etc" "$dir/etc/drystone"
cp -a /etc/ld.so.cache /etc/alternatives "$dir/etc"
mount --bind "$dir/etc" /etc
(cd "$dir" && exec fio --name=load "--ioengine=external:$(dirname "$program")/libdrystone_fio.so" --cluster="$DRYSTONE_CLUSTER" \
    --image=load --rw=randwrite --bs=4k --iodepth=4 --rate_iops=500 --verify=crc32c --verify_backlog=64 --verify_fatal=1 \
    --time_based --runtime=600 --max_latency=5s --thread) >"$dir/log-fio" 2>&1 &
fio=$!
until "$program" --json image info load | grep '"fio"' >/dev/null; do
    kill -0 $fio || fail "fio has ended"
    sleep 0.2
done
root() { DRYSTONE_KEY_FILE="$dir/node1/secret" "$program" "$@"; }
"$program" cluster secure >"$dir/log-secure" 2>&1 || fail "it gets no secret"
grep fio "$dir/log-secure" >/dev/null || fail "fio is not listed as a client without a key"
! root cluster secure --finish >"$dir/log-secure" 2>&1 || fail "it is closed although fio has no key"
root key create load --image load --output /etc/drystone/client.key >"$dir/log-secure" 2>&1 || fail "no key is made"
until root cluster secure --finish >"$dir/log-secure" 2>&1; do
    [ $SECONDS -lt "$deadline" ] || fail "it is not closed"
    sleep 0.2
done
! "$program" --key-file none status >/dev/null 2>&1 || fail "a client without a key is let in"
kill -INT $fio || fail "fio has ended"
wait $fio || true
grep 'err= 0' "$dir/log-fio" >/dev/null || fail "fio has seen errors"
export DRYSTONE_KEY_FILE="$dir/node1/secret"
