# shellcheck shell=sh
# The init container of Bitnami's chart reads this file, and calls this function.
info() {
    echo "$*" >&2
}
