# shellcheck shell=bash
# The application of same-host.sh: nginx, a Python service, PostgreSQL, Redis, a cron job and a timer, behind a firewall.
# shellcheck source=integration/lost-host/postgres.sh
. /root/files/postgres.sh

readonly DATA=/var/lib/postgresql/15/main WAL=/var/lib/shop-wal/main

create_account() {
    adduser --system --group --home /srv/shop shop
    groupadd --gid 2500 shop-keys
    usermod --append --groups shop-keys shop
    mkdir /etc/shop
    head -c 32 /dev/urandom | install -m 640 -g shop-keys /dev/stdin /etc/shop/key
}

configure_databases() {
    systemctl stop postgresql@15-main
    mkdir "${WAL%/*}"
    mv $DATA/pg_wal $WAL
    ln -s $WAL $DATA/pg_wal
    pg_conftool 15 main set listen_addresses '*'
    systemctl start postgresql@15-main
    sql 'CREATE USER shop'
    sql 'CREATE DATABASE shop OWNER shop'
    env -C / runuser -u shop -- psql -Xq -c 'CREATE TABLE orders (name text PRIMARY KEY)'
    sed -i 's/^bind .*/bind 0.0.0.0/; s/^protected-mode .*/protected-mode no/' /etc/redis/redis.conf
    systemctl restart redis-server
}

configure_web_service() {
    install -D -m 644 files/shop.py /opt/shop/shop.py
    cat >/etc/systemd/system/shop.service <<'END'
[Unit]
After=postgresql.service redis-server.service
[Service]
User=shop
WorkingDirectory=/srv/shop
ExecStart=/usr/bin/python3 /opt/shop/shop.py
[Install]
WantedBy=multi-user.target
END
    echo 'server { listen 80; location / { proxy_pass http://shop.internal:8000; } access_log /var/log/shop/access.log; }' >/etc/nginx/conf.d/shop.conf
    systemctl enable --now shop
    systemctl restart nginx
}

# What the application expects of its host, and of each boot.
configure_environment() {
    ln -sf /usr/share/zoneinfo/Asia/Tokyo /etc/localtime
    echo '127.0.0.1 shop.internal' >>/etc/hosts
    install -d -o shop -m 750 /var/log/shop
    echo 'd /run/shop 0750 shop shop' >/etc/tmpfiles.d/shop.conf
    systemd-tmpfiles --create shop.conf
    cat >/etc/systemd/system/shop-prepare.service <<'END'
[Service]
Type=oneshot
User=shop
ExecStart=/usr/bin/touch /run/shop/prepared
[Install]
WantedBy=multi-user.target
END
    systemctl enable --now shop-prepare
}

# Each job logs the orders that it sees, or its error.
schedule_jobs() {
    printf '#!/bin/sh\nexec curl -fsS http://127.0.0.1/\n' | install /dev/stdin /opt/shop/report
    crontab -u shop - <<'END'
@reboot /opt/shop/report >>/var/tmp/shop-cron-start.log 2>&1
* * * * * /opt/shop/report >>/var/tmp/shop-cron-minute.log 2>&1
END
    cat >/etc/systemd/system/shop-report.service <<'END'
[Service]
Type=oneshot
User=shop
ExecStart=/bin/sh -c '/opt/shop/report >>/var/tmp/shop-timer.log 2>&1'
END
    cat >/etc/systemd/system/shop-report.timer <<'END'
[Timer]
OnActiveSec=1ms
OnUnitActiveSec=1min
AccuracySec=1ms
[Install]
WantedBy=timers.target
END
    systemctl enable --now shop-report.timer
}

describe_units() {
    # The omitted units start on demand.
    systemctl list-units --type=service,socket,timer,path --state=active --plain --full --no-legend |
        awk '$1 !~ /^(dbus|holdfast-restore@|systemd-|user)/ { print "active", $1 }'
    systemctl list-unit-files --state=enabled,enabled-runtime,masked --full --no-legend | awk '{ print $2, $1 }'
    tail -n +1 /etc/systemd/system/shop*
}

# The IDs of system accounts depend on the order of their creation.
describe_accounts() {
    local user
    cut -d: -f1,6,7 /etc/passwd | sort
    cut -d: -f1 /etc/group | sort
    cut -d: -f1 /etc/passwd | sort | while read -r user; do
        echo "$user: $(id -gn "$user"), $(id -Gn "$user" | tr ' ' '\n' | sort | xargs)"
    done
    getent group shop-keys
}

describe_wal() {
    readlink $DATA/pg_wal
    stat -c '%U %G %a' $WAL
    test -f "$WAL/$(sql 'SELECT pg_walfile_name(pg_current_wal_flush_lsn())')"
}

case $1 in
    # The state of a new Debian system with PostgreSQL.
    image)
        install_postgres
        systemctl enable --now cron logrotate.timer postgresql
        # This file keeps the next start of cron from running the @reboot jobs.
        timeout 180 sh -c 'until test -e /run/crond.reboot; do sleep 0.1; done'
        ;;
    install)
        # On a bare system, a package's account takes this account's ID.
        create_account
        apt-get install -y memcached nginx redis-server
        systemctl disable --now memcached logrotate.timer
        rm /etc/nginx/sites-enabled/default /etc/logrotate.d/nginx
        configure_environment
        configure_databases
        configure_web_service
        schedule_jobs
        ;;
    firewall)
        cat >/etc/nftables.conf <<'END'
flush ruleset
table inet shop {
    chain input {
        type filter hook input priority filter; policy drop;
        iif lo accept
        ct state established,related accept
        tcp dport 80 accept
        ip saddr 192.0.2.0/24 tcp dport 6379 accept
    }
}
END
        systemctl enable --now nftables
        # Only this unsaved rule closes Redis to the backup host.
        nft insert rule inet shop input ip saddr 192.0.2.1 tcp dport 6379 drop
        ;;
    protect)
        cat >>/etc/holdfast/agent.toml <<'END'

[hooks.invoices]
pre = "echo $HOLDFAST_SOURCE >/var/lib/holdfast-agent/hook-output"
END
        holdfast-agent protect postgres --allow-undo --yes
        holdfast-agent protect redis --allow-undo --yes
        holdfast-agent protect files /etc /opt/shop --yes
        holdfast-agent protect files /srv/shop --name invoices --allow-in-place --yes
        ;;
    # Prints everything that a recovered host must have in common with the lost one.
    describe)
        describe_units
        ss --no-header --listening --tcp --numeric --processes | awk '{ split($6, names, "\""); print $4, names[2] }' | sort
        nft --stateless list ruleset
        cat /etc/nftables.conf
        describe_accounts
        crontab -u shop -l
        find /etc/{cron.d,logrotate.d,nginx,shop} /opt/shop /srv/shop /var/spool/cron -printf '%p %u %g %m %l\n' | sort
        describe_wal
        date +%Z
        stat -c '%n %U %a' /var/log/shop /run/shop /run/shop/prepared
        python3 files/agent-settings.py
        find /var/lib/holdfast-agent/ -path '*/undo@*/permission.json' | sed 's/.*@/undo /' | sort
        ;;
    sql) env -C / runuser -u shop -- psql -XAtq -v ON_ERROR_STOP=1 -c "$2" ;;
esac
