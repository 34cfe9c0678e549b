#!/bin/bash
# steps.sh FUNCTION [ARGUMENT...]: what the test of outages does on the client's host and in its guest. LOGS is a directory of both.
# Both have a /run of their own. Programs that stay must close their standard output, because the test reads that to its end.
set -euo pipefail
readonly TOP=/run/outages
postgres_programs=$(printf '%s\n' /usr/lib/postgresql/*/bin | tail -n 1)
cd /

# PostgreSQL refuses to run as root.
as_nobody() { setpriv --reuid 65534 --regid 65534 --clear-groups "$postgres_programs/$1" "${@:2}"; }

# while_alive PID COMMAND...: repeats the command until it succeeds, and fails if the process ends first.
while_alive() {
    until "${@:2}"; do
        kill -0 "$1"
        sleep 0.5
    done
}

# mount_fuse NAME [FLAG...]
mount_fuse() {
    drystone fs mount "$1" "$TOP/$1" --foreground -v "${@:2}" &>>"$LOGS/mount-$1.log" &
    while_alive $! mountpoint -q "$TOP/$1"
}

# mount_nfs NAME VERSION: runs the line that Drystone prints.
mount_nfs() {
    local words
    read -ra words <<<"$(drystone fs exports "$1" | grep -o "mount -t nfs -o vers=$2.* /mnt")"
    "${words[@]/#\/mnt/$TOP/$1}"
}

mount_way() {
    mkdir -p "$TOP/$1"
    case $1 in
        qemu-nbd) mount /dev/vda "$TOP/$1" ;;
        map-*) mount "/dev/drystone/ssd/$1" "$TOP/$1" ;;
        fuse) mount_fuse "$1" ;;
        writeback) mount_fuse "$1" -o writeback ;;
        nfs?) mount_nfs "$1" "${1#nfs}" ;;
    esac
}

# Copies one database into all images and file systems. The guest would take minutes for each.
store_databases() {
    local name data=$TOP/template/data
    install -d -o 65534 "$TOP/template"
    as_nobody initdb --username postgres --auth trust --no-locale --data-checksums --wal-segsize 1 --no-sync "$data"
    echo "host all all 192.0.2.0/24 trust" >>"$data/pg_hba.conf"
    as_nobody postgres --single -D "$data" postgres <<<"create table acknowledged (n bigint primary key, payload text)"

    mkfs.ext4 -q -d "$TOP/template" "$TOP/disk" 256M
    for name in qemu-nbd map-nbd map-ublk; do
        drystone image import "$TOP/disk" "$name"
    done

    for name in fuse writeback nfs3 nfs4; do
        drystone fs create "$name"
        mkdir "$TOP/$name"
        mount_fuse "$name" -o writeback
        cp -a "$data" "$TOP/$name/"
        sync "$TOP/$name"
        umount "$TOP/$name"
        wait $!
    done
    drystone fs export nfs3 --to 192.0.2.0/24
    drystone fs export nfs4 --to 192.0.2.0/24
}

# start_attach LOG
start_attach() {
    mkdir -p /run/drystone
    drystone attach -v &>>"$LOGS/$1" &
    while_alive $! grep -qs "serving images" "$LOGS/$1"
}

# Prints QEMU's flags for the guest's disk.
start_attach_for_qemu() {
    start_attach attach-host.log
    drystone attach show qemu-nbd --for qemu 2>>"$LOGS/attach-host.log"
}

# listen ADDRESS PORT: the guest's only program, a shell for each connection.
listen() {
    local cards
    modprobe -a virtio_net virtio_blk ext4 nfsv3 nfsv4
    cards=(/sys/class/net/e*)
    ip address add "$1/24" dev "${cards[0]##*/}"
    ip link set "${cards[0]##*/}" up
    exec busybox nc -ll -p "$2" -e /bin/sh
}

map_images() {
    start_attach attach-guest.log
    drystone map watch -v &>>"$LOGS/map-watch.log" &
    drystone map map-nbd --driver nbd
    while_alive $! drystone map map-ublk --driver ublk
}

# start_postgres WAY PORT
start_postgres() {
    local log=$LOGS/postgres-$1.log
    mount_way "$1"
    [ ! -e "$log" ] || mv "$log" "$log.before-crash"

    # Without syncfs, recovery would sync a thousand files one by one.
    as_nobody postgres -D "$TOP/$1/data" -p "$2" -h 0.0.0.0 -k "" -c shared_buffers=16MB -c recovery_init_sync_method=syncfs &>"$log" &
    while_alive $! grep -qs "ready to accept connections" "$log"
}

# Ends the server without a checkpoint, and drops all that this host has cached of its files.
crash_postgres() {
    PGCTLTIMEOUT=300 as_nobody pg_ctl stop --mode immediate -D "$TOP/$1/data"
    # The server removes its PID file a moment before it ends.
    until umount "$TOP/$1"; do sleep 1; done
}

"$@"
