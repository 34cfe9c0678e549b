# shellcheck shell=bash
# Sourced by opens.sh: all of backups.sh, and the store `past`, which was rolled back and still waits for today's access keys.
# shellcheck disable=SC2154 # program, from, dir and fail are those of opens.sh
# shellcheck source=backups.sh
. "$from/../backups.sh"

"$program" s3 start past >"$dir/log-start" 2>&1 || fail "the store does not start"
for store in past past-clone; do
    keys=$("$program" s3 key ls --store $store) || fail "$store does not answer"
    [[ $keys = *kept* && $keys != *revoked* ]] || fail "$store has the keys: $keys"
done
