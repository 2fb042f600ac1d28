# shellcheck shell=bash
# Debian's PostgreSQL, for the applications of lost-host.sh.

sql() { env -C / runuser -u postgres -- psql -XAtq -v ON_ERROR_STOP=1 -c "$1"; }

install_postgres() {
    rm -rf /etc/postgresql/* /var/lib/postgresql/*
    systemd-tmpfiles --create postgresql-common.conf
    pg_createcluster 15 main --start -- --no-sync >/dev/null
}

configure_postgres() {
    printf "timezone = 'Asia/Tokyo'\nmax_connections = 120\n" >/etc/postgresql/15/main/conf.d/site.conf
    echo 'host all all 198.51.100.0/24 scram-sha-256' >>/etc/postgresql/15/main/pg_hba.conf
    sql "ALTER SYSTEM SET work_mem = '7MB'"
    systemctl restart postgresql@15-main
}

postgres_settings() {
    sql 'SELECT name, setting FROM pg_settings ORDER BY 1'
    grep -iv holdfast /etc/postgresql/15/main/pg_hba.conf
    grep -o 'postgresql@15-main.service' "/proc/$(head -n 1 /var/lib/postgresql/15/main/postmaster.pid)/cgroup"
}
