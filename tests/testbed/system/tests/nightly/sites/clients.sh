#!/bin/bash
# clients.sh FUNCTION [ARGUMENT...]: what two tenants and their provider do in the drill of a lost site. ADDRESS is that of a host of the
# site that they use, and ADMIN_CONFIG its configuration. The credentials are in the current directory, and never change.
# Programs that stay must close their standard output, because the test reads that to its end.
set -euo pipefail
readonly TOP=/run/drill DISKS=(data wal)
declare -rA S3_PORTS=([anna]=9001 [bob]=9002)
postgres_programs=$(printf '%s\n' /usr/lib/postgresql/*/bin | tail -n 1)
export PGHOST=127.0.0.1 PGUSER=postgres PGDATABASE=postgres

admin() { DRYSTONE_CONFIG=$ADMIN_CONFIG drystone "$@"; }

# as KEY ARGUMENT...
as() { drystone --cluster "$ADDRESS" --key-file "$1.key" "${@:2}"; }

# PostgreSQL refuses to run as root.
as_nobody() { env --chdir=/ setpriv --reuid 65534 --regid 65534 --clear-groups "$postgres_programs/$1" "${@:2}"; }

query() { psql --no-psqlrc --tuples-only --no-align --command "$1"; }

until_it_works() { until "$@"; do sleep 0.2; done; }

# has_ended PID: the first process of the test's namespace reaps no orphans, so a zombie counts.
has_ended() { ! grep --quiet --no-messages '^State:.[^Z]' "/proc/$1/status"; }

# s3 CREDENTIALS TENANT PATH [FLAG...]: a request to a tenant's store. Prints its status and how the object is encrypted.
s3() (
    # shellcheck disable=SC1090 # `s3 create` has printed it.
    . "./$1.env"
    local signed=(--aws-sigv4 aws:amz:us-east-1:s3 --user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY")
    [ -n "$AWS_ACCESS_KEY_ID" ] || signed=()
    curl --silent --noproxy '*' --retry 30 --retry-delay 1 --retry-connrefused --output body "${signed[@]}" \
        --write-out '%{http_code} %header{x-amz-server-side-encryption}' --header 'x-amz-content-sha256: UNSIGNED-PAYLOAD' \
        "${@:4}" "http://$ADDRESS:${S3_PORTS[$2]}/$3"
)

create_tenants() {
    local tenant
    for tenant in anna bob; do
        admin key create $tenant --tenant --pool ssd --quota 1GiB --max-volumes 2 --output $tenant.key
        as $tenant fs create $tenant.home
        admin s3 create $tenant.shop --port "${S3_PORTS[$tenant]}" --user app --bucket orders >$tenant.env
        as $tenant s3 bucket set orders --encryption on --master-key s3-master.key
    done
    admin fs export anna.home --to 10.0.0.0/16 --no-root-squash
    admin fs export bob.home --to 10.0.0.0/16 --no-root-squash --read-only

    admin key create revoked --pool ssd --output revoked.key
    admin key rm revoked --keep-access --yes
    echo "AWS_ACCESS_KEY_ID= AWS_SECRET_ACCESS_KEY=" >anonymous.env
    { cat anna.env && echo "AWS_SECRET_ACCESS_KEY=wrong"; } >forged.env
}

# store NAME: gives each tenant a file and an object of this name.
store() {
    local tenant
    for tenant in anna bob; do
        head -c 3000000 /dev/urandom >"$tenant-$1"
        [ "$(s3 $tenant $tenant "orders/$1" --upload-file "$tenant-$1")" = "200 AES256" ]

        mkdir -p $TOP/share
        as $tenant fs mount $tenant.home $TOP/share --foreground &>>mount.log &
        until_it_works mountpoint -q $TOP/share
        cp "$tenant-$1" "$TOP/share/$1"
        umount $TOP/share
        wait $!
    done
}

# refused COMMAND...: prints the kind of the command's error.
refused() {
    if "$@" --json &>answer; then return 1; fi
    tail -n 1 answer | jq --raw-output --exit-status .error.kind
}

# ask NAME: prints what each credential gets, and fails if stored data differs or a refusal is missing.
ask() {
    local tenant credentials answer
    for tenant in anna bob; do
        answer=$(s3 $tenant $tenant "orders/$1")
        cmp body "$tenant-$1"
        echo "$tenant's object: $answer"
        nfs-cat "nfs://$ADDRESS/$tenant.home/$1" | cmp - "$tenant-$1"
        echo "$tenant's file: the same"
        as $tenant image ls --volumes --json | jq --compact-output 'map(.name) | sort'
        as $tenant usage --json | jq --compact-output '.keys[] | [.name, .quota]'
    done

    for credentials in bob anonymous forged; do
        answer=$(s3 $credentials anna "orders/$1")
        [ "$answer" = "403 " ]
        echo "anna's object for $credentials: $answer$(grep --only-matching '<Code>[A-Za-z]*' body)"
    done

    if nfs-cp "bob-$1" "nfs://$ADDRESS/bob.home/new" &>answer; then return 1; fi
    echo "a write to a read-only export: $(grep --only-matching 'NFS3ERR_[A-Z]*' answer)"
    refused as bob image export anna.data /dev/null --overwrite
    refused as bob fs create bob.third
    refused as revoked image ls
}

# Mounts anna's disks, by her key.
mount_disks() {
    local disk
    mkdir -p $TOP
    drystone --cluster "$ADDRESS" --key-file anna.key attach --socket $TOP/nbd.sock &>>attach.log &
    echo $! >$TOP/attach.pid
    until_it_works nbdinfo --size "nbd+unix:///anna.data?socket=$TOP/nbd.sock" &>/dev/null

    for disk in "${DISKS[@]}"; do
        mkdir -p "$TOP/$disk" "$TOP/fuse-$disk"
        nbdfuse "$TOP/fuse-$disk" "nbd+unix:///anna.$disk?socket=$TOP/nbd.sock" &>>nbdfuse.log &
        until_it_works test -e "$TOP/fuse-$disk/nbd"
        [ "${1:-}" != --format ] || mkfs.ext4 -q -E root_owner=65534:65534 "$TOP/fuse-$disk/nbd"
        mount -o loop "$TOP/fuse-$disk/nbd" "$TOP/$disk"
    done
}

unmount_disks() {
    local disk
    for disk in "${DISKS[@]}"; do
        until_it_works umount "$TOP/$disk" 2>/dev/null
        until_it_works umount "$TOP/fuse-$disk" 2>/dev/null
    done
}

# Frequent checkpoints keep both disks changing.
run_postgres() {
    as_nobody postgres -D $TOP/data/pg -k "" -c shared_buffers=2MB -c max_wal_size=4MB -c min_wal_size=2MB &>>postgres.log &
    until_it_works pg_isready --quiet
}

create_database() {
    local disk
    for disk in "${DISKS[@]}"; do
        as anna image create "anna.$disk" --size 256MiB --label backup.group=postgres
    done
    mount_disks --format

    as_nobody initdb --username postgres --auth trust --no-locale --data-checksums --wal-segsize 1 --no-sync --waldir $TOP/wal/pg $TOP/data/pg
    sync --file-system $TOP/data $TOP/wal
    run_postgres
    pgbench --initialize --quiet
}

start_database() {
    mount_disks
    run_postgres
}

start_load() { pgbench --no-vacuum --client 2 --rate 100 --time 3600 &>>pgbench.log & }

commits() { query "select count(*) from pgbench_history"; }

# await_commits COUNT: prints the number of commits once there are this many more.
await_commits() {
    local enough=$(($(commits) + $1))
    until [ "$(commits)" -ge $enough ]; do sleep 0.2; done
    commits
}

# Prints the number of commits. Each has moved the same amount in four tables.
check_database() {
    "$postgres_programs/pg_amcheck" --install-missing --heapallindexed --parent-check --all >&2
    [ "$(query "select count(distinct total) from (
        select sum(abalance) from pgbench_accounts union all select sum(tbalance) from pgbench_tellers union all
        select sum(bbalance) from pgbench_branches union all select sum(delta) from pgbench_history) as sums (total)")" = 1 ]
    commits
}

# The site is gone, so the disks fail whatever is still written to them.
crash_database() {
    kill -KILL "$(cat $TOP/attach.pid)"
    as_nobody pg_ctl stop --mode immediate -D $TOP/data/pg || true
    unmount_disks
}

# Prints the number of commits.
stop_database() {
    query "select pg_terminate_backend(pid, 60000) from pg_stat_activity where application_name = 'pgbench'" >/dev/null
    commits
    as_nobody pg_ctl stop --silent -D $TOP/data/pg
    unmount_disks

    kill "$(cat $TOP/attach.pid)"
    until_it_works has_ended "$(cat $TOP/attach.pid)"
}

"$@"
