# shellcheck shell=bash
# Sourced by opens.sh: all of serves.sh, and the tenants `anna` and `bob`, of whom the second is suspended.
# shellcheck disable=SC2154 # program, from, dir and fail are those of opens.sh
# shellcheck source=serves.sh
. "$from/../serves.sh"

seen=$("$program" --key-file "$dir/anna.key" image ls) || fail "the tenant's key is refused"
[[ $seen = *anna.vm* && $seen != *plain* ]] || fail "the tenant sees: $seen"
! "$program" --key-file "$dir/bob.key" image ls >/dev/null 2>&1 || fail "the suspended tenant is let in"
