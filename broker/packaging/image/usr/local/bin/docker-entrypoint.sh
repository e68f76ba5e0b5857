#!/bin/sh
# The image's entry point. It gives the data directories to the user rabbitmq and drops root.
# For the default command, `start-node`, it also chooses between RabbitMQ's paths and Leveret's.
# SYS_PREFIX precedes all paths, as in RabbitMQ's scripts.
set -eu
# Linux discards a signal for which process 1 has no handler.
trap 'exit 143' TERM
trap 'exit 130' INT
rabbitmq_data=${SYS_PREFIX:-}/var/lib/rabbitmq
leveret_data=${SYS_PREFIX:-}/var/lib/leveret
leveret_etc=${SYS_PREFIX:-}/etc/leveret
shipped_conf=${SYS_PREFIX:-}/usr/share/leveret/leveret.conf

case ${1:-} in
start-node | rabbitmq* | leveret) ;;
*) exec "$@" ;;
esac

# RabbitMQ's image refuses these too. Ignoring them would leave another user than the one meant, or a listener without TLS.
retired=$(env | sed -n -E 's/^(RABBITMQ_(DEFAULT_(USER|PASS)_FILE|(MANAGEMENT_)?SSL_[A-Z_]+|VM_MEMORY_HIGH_WATERMARK))=.+/\1/p')
for name in $retired; do
    echo "error: $name is not supported. Put the setting into /etc/rabbitmq/rabbitmq.conf" >&2
done
[ -z "$retired" ] || exit 1

if [ "$(id -u)" -eq 0 ]; then
    case $1 in
    start-node | rabbitmq-server | leveret)
        # A read-only mount, such as a cookie, keeps its owner; the node reports it if that matters.
        find "$rabbitmq_data" "$leveret_data" ! -user rabbitmq -exec chown -h rabbitmq {} + || true
        ;;
    esac
    exec setpriv --reuid rabbitmq --regid rabbitmq --init-groups "$0" "$@"
fi
[ "$1" = start-node ] || exec "$@"

# Whether the definitions of Bitnami's `loadDefinition` have users. They then decide the passwords.
defines_users() {
    [ "${RABBITMQ_LOAD_DEFINITIONS:-}" = yes ] && grep -qs '"users"' "${RABBITMQ_DEFINITIONS_FILE:-}"
}

# Runs a command of rabbitmqctl with the chart's user and password.
with_login() {
    printf '%s\n' "$RABBITMQ_PASSWORD" | rabbitmqctl -q "$1" -- "$RABBITMQ_USERNAME"
}

# Does what Bitnami's image does with its user, once the node serves. $1 says whether to create the user.
set_up_user() {
    until rabbitmqctl -q await_startup --timeout 10 >/dev/null 2>&1; do
        kill -0 $$ 2>/dev/null || return 0
        sleep 1
    done
    # A node that loads definitions creates no default user. Another pod may have created it.
    if $1 && with_login add_user >/dev/null 2>&1; then
        rabbitmqctl -q set_user_tags -- "$RABBITMQ_USERNAME" administrator
    fi
    [ "${RABBITMQ_UPDATE_PASSWORD:-}" = yes ] || return 0
    if ! with_login authenticate_user >/dev/null 2>&1 && ! with_login change_password; then
        echo "error: RABBITMQ_UPDATE_PASSWORD (auth.updatePassword): cannot change the password of $RABBITMQ_USERNAME." \
            "The node stops, because the old password would stay valid" >&2
        kill $$
    fi
}

# Bitnami's chart has paths and variables of its own. A secret is in the variable, or in a file that it names.
bitnami_etc=${SYS_PREFIX:-}/bitnami/rabbitmq/conf
if [ -f "$bitnami_etc/rabbitmq.conf" ]; then
    # These scripts expect the paths and the shell library of Bitnami's image, and may restrict access.
    scripts=$(find -L "${SYS_PREFIX:-}/docker-entrypoint-initdb.d" -name '..*' -prune -o -type f -name '*.sh' -print 2>/dev/null || true)
    if [ -n "$scripts" ]; then
        printf '%s\n' "error: initScripts, initScriptsCM and initScriptsSecret are not supported, so these would not run:" "$scripts" \
            "Remove them, and use loadDefinition, extraConfiguration or a Job" >&2
        exit 1
    fi
    export HOME="${SYS_PREFIX:-}/opt/bitnami/rabbitmq/.rabbitmq" RABBITMQ_CONFIG_FILE="$bitnami_etc/rabbitmq.conf"
    export RABBITMQ_MNESIA_BASE="$HOME/mnesia" RABBITMQ_NODENAME="${RABBITMQ_NODE_NAME:-rabbit}"
    export RABBITMQ_ENABLED_PLUGINS="${RABBITMQ_PLUGINS:-rabbitmq_management}"
    [ ! -f "$bitnami_etc/advanced.config" ] || export RABBITMQ_ADVANCED_CONFIG_FILE="$bitnami_etc/advanced.config"
    [ -z "${RABBITMQ_PASSWORD_FILE:-}" ] || RABBITMQ_PASSWORD=$(cat "$RABBITMQ_PASSWORD_FILE")
    [ -z "${RABBITMQ_ERL_COOKIE_FILE:-}" ] || RABBITMQ_ERL_COOKIE=$(cat "$RABBITMQ_ERL_COOKIE_FILE")
    [ -z "${RABBITMQ_USERNAME:-}" ] || export RABBITMQ_DEFAULT_USER="$RABBITMQ_USERNAME"
    [ -z "${RABBITMQ_PASSWORD:-}" ] || export RABBITMQ_DEFAULT_PASS="$RABBITMQ_PASSWORD"
    if [ -n "${RABBITMQ_ERL_COOKIE:-}" ]; then
        rm -f "$HOME/.erlang.cookie"
        (umask 077 && printf %s "$RABBITMQ_ERL_COOKIE" >"$HOME/.erlang.cookie")
    fi
    needs_user=false
    if [ "${RABBITMQ_LOAD_DEFINITIONS:-}" = yes ] && [ ! -d "${RABBITMQ_MNESIA_DIR:-$RABBITMQ_MNESIA_BASE/$RABBITMQ_NODENAME}/journal" ]; then
        needs_user=true
    fi
    if [ -n "${RABBITMQ_USERNAME:-}" ] && [ -n "${RABBITMQ_PASSWORD:-}" ] && ! defines_users; then
        if $needs_user || [ "${RABBITMQ_UPDATE_PASSWORD:-}" = yes ]; then
            set_up_user $needs_user &
        fi
    fi
    exec rabbitmq-server
fi

# Whether the user mounted this directory. The container runtime also mounts each VOLUME of the
# image that the user did not, from a directory with a random name of 64 hexadecimal digits.
is_mounted_by_user() {
    awk -v path="$1" '$5 == path { print $4 }' /proc/self/mountinfo | tail -n 1 | grep -Evq '/[0-9a-f]{64}(/_data)?$'
}

uses_leveret_data() {
    [ -d "$leveret_data/journal" ] && return 0
    for journal in "$rabbitmq_data"/mnesia/*/journal; do
        [ -d "$journal" ] && return 1
    done
    is_mounted_by_user "$leveret_data" && ! is_mounted_by_user "$rabbitmq_data"
}

# Only the files that `leveret server` reads count. Others, such as certificates, suit either configuration.
is_customised() {
    for file in "$leveret_etc"/conf.d/*.conf "$leveret_etc/advanced.config"; do
        [ -f "$file" ] && return 0
    done
    ! cmp -s "$leveret_etc/leveret.conf" "$shipped_conf"
}

if is_customised; then
    if [ ! -d "$leveret_data/journal" ] && is_mounted_by_user "$rabbitmq_data" && ! is_mounted_by_user "$leveret_data"; then
        echo "error: $leveret_etc is customised, so the data would be in $leveret_data, outside the volume at $rabbitmq_data." \
            "Put the configuration into /etc/rabbitmq, or mount a volume at $leveret_data" >&2
        exit 1
    fi
    echo "$leveret_etc is customised: starting with its configuration and the data in $leveret_data; /etc/rabbitmq is not read" >&2
    exec leveret server --config "$leveret_etc/leveret.conf" --data-dir "$leveret_data"
fi
if uses_leveret_data; then
    export LEVERET_DATA_DIR="${LEVERET_DATA_DIR:-$leveret_data}" RABBITMQ_NODENAME="${RABBITMQ_NODENAME:-leveret}"
fi
exec rabbitmq-server
