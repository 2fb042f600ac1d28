# shellcheck shell=bash
# Background processes and ports of the example in $base. Sourced by shop.sh and services.sh.

# identity PID: prints the boot ID and start time of a live process. They distinguish it from a later one with that PID.
identity() {
    local stat fields
    stat=$(cat "/proc/$1/stat" 2>/dev/null) || return 1
    read -r -a fields <<<"${stat##*) }"
    [ "${fields[0]}" != Z ] && echo "$(cat /proc/sys/kernel/random/boot_id)/${fields[19]}"
}

# pid_of NAME: fails unless the process that was started under this name is running.
pid_of() {
    local pid recorded
    [ -e "${base:?}/run/$1.pid" ] && read -r pid recorded <"$base/run/$1.pid" &&
        [ -n "$recorded" ] && [ "$(identity "$pid")" = "$recorded" ] && echo "$pid"
}

# start NAME COMMAND…
start() {
    local name=$1
    shift
    if pid_of "$name" >/dev/null; then return; fi
    setsid "$@" </dev/null >>"$base/log/$name.log" 2>&1 &
    echo "$! $(identity $!)" >"$base/run/$name.pid"
    disown
}

# stop NAME SIGNAL: returns when the process has exited. It is killed if it ignores the signal for 30 seconds.
stop() {
    local pid signal=$2 deadline=$((SECONDS + 30))
    pid=$(pid_of "$1") || return 0
    kill "-$signal" "$pid" 2>/dev/null || true
    while pid_of "$1" >/dev/null; do
        if [ "$SECONDS" -ge "$deadline" ]; then kill -KILL "$pid" 2>/dev/null || true; fi
        sleep 0.05
    done
    rm -f "$base/run/$1.pid"
}

is_listening() { (exec 3<>"/dev/tcp/127.0.0.1/$1") 2>/dev/null; }

# port NAME: the loopback port reserved for a service. They are assigned in sequence from HOLDFAST_SHOP_PORT.
port() {
    local file=$base/run/$1.port number=${HOLDFAST_SHOP_PORT:-7600}
    if [ ! -e "$file" ]; then
        while grep -qsx "$number" "$base"/run/*.port || is_listening "$number"; do number=$((number + 1)); done
        echo "$number" >"$file"
    fi
    cat "$file"
}
