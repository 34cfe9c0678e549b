# shellcheck shell=bash
# Sourced by opens.sh: all of tenants.sh, and the backup job `offsite`, whose source is gone. It has a standby and a dormant key.
# shellcheck disable=SC2154 # program, from, state, dir and fail are those of opens.sh
# shellcheck source=tenants.sh
. "$from/../tenants.sh"

! "$program" image export offsite-vm - >/dev/null 2>&1 || fail "the standby can be opened"
! "$program" --key-file "$dir/visitor.key" image ls >/dev/null 2>&1 || fail "the dormant key is let in"

"$program" backup promote offsite --force --yes >"$dir/log-promote" 2>&1 || fail "the standby cannot be promoted"
promoted=$("$program" --key-file "$dir/visitor.key" image export offsite-vm - | sha256sum | cut -d' ' -f1) || fail "the copied key is refused"
grep -qx "$state offsite-vm@.* $promoted" "$from/sha256" || fail "the promoted image differs"
