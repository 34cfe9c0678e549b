# shellcheck shell=bash
# Sourced by opens.sh while the nodes of a closed cluster run: starts a service, and compares every file and object.
# shellcheck disable=SC2154 # program, from, state, dir and fail are those of opens.sh
! "$program" --key-file none image ls >/dev/null 2>&1 || fail "the cluster is open without a key"

# shellcheck source=/dev/null
. "$dir/s3.env"
DRYSTONE_SERVE_S3_MASTER_KEY=$dir/master.key \
    "$program" serve --nfs none --portmap none --s3 127.0.0.1 --key-file "$dir/node1/secret" >"$dir/log-serve" 2>&1 &
nodes+=($!)

mkdir "$dir/mount"
deadline=$((SECONDS + 120))
until "$program" fs mount home "$dir/mount" >"$dir/log-mount" 2>&1; do
    [ $SECONDS -lt $deadline ] || fail "the file system does not mount"
    sleep 0.2
done

contents_fs() { cat "$dir/mount/$1"; }
contents_s3() {
    curl -fsS --noproxy '*' --max-time 60 --retry 6 --retry-connrefused --aws-sigv4 aws:amz:us-east-1:s3 \
        --user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" -H x-amz-content-sha256:UNSIGNED-PAYLOAD "http://127.0.0.1:9000/$1"
}
for kind in fs s3; do
    listed=$(grep "^$state $kind:" "$from/sha256") || fail "nothing of $kind is listed"
    while read -r _ name sum; do
        found=$("contents_$kind" "${name#*:}" | sha256sum) || fail "$name cannot be read"
        [ "$found" = "$sum  -" ] || fail "$name differs"
    done <<<"$listed"
done

"$program" fs check home >"$dir/log-check" 2>&1 || fail "the file system has problems"
"$program" s3 check main >"$dir/log-check" 2>&1 || fail "the store has problems"
