# shellcheck shell=bash
# An application for lost-host.sh that keeps each entry in PostgreSQL, Redis, Git and a file, which a web server serves.
# shellcheck source=integration/lost-host/postgres.sh
. /root/files/postgres.sh
export REDISCLI_AUTH='two "words"' GIT_DIR=/srv/notes/git/notes.git

case $1 in
    install)
        install_postgres
        dpkg-deb --raw-extract files/redis-server.package redis
        sed -i '/^Depends:/d' redis/DEBIAN/control
        dpkg-deb --build redis redis.deb >/dev/null
        dpkg -i redis.deb >/dev/null
        # The account has another ID on each machine.
        useradd --uid "200$(tr -dc 0-9 </etc/hostname)" notes
        groupadd editors
        mkdir -p /srv/notes/pages
        touch /srv/notes/fresh /srv/notes/pages/sample
        printf '[Service]\nUser=notes\nWorkingDirectory=/srv/notes/pages\nExecStart=/usr/bin/python3 -m http.server\n' \
            >/usr/lib/systemd/system/notes.service
        systemctl start redis-server notes
        ;;
    protect)
        configure_postgres
        sql 'CREATE TABLE notes (entry text)'
        printf "requirepass '%s'\nappendonly yes\nmaxmemory 77mb\n" "$REDISCLI_AUTH" >>/etc/redis/redis.conf
        systemctl restart redis-server
        rm /srv/notes/fresh /srv/notes/pages/sample
        chown -R notes:editors /srv/notes
        chmod 2750 /srv/notes /srv/notes/pages
        mkdir -p "$GIT_DIR"
        git init -q --bare
        mkdir /srv/notes/drafts
        touch /srv/notes/drafts/{kept,deleted}
        echo 'title = Notes' >/etc/notes.conf
        holdfast-agent protect postgres --yes
        holdfast-agent protect redis --yes
        holdfast-agent protect git /srv/notes/git --yes
        holdfast-agent protect files /etc /srv/notes --exclude redis.conf --on-change --yes
        holdfast-agent protect files /srv/notes/drafts --name inner --yes
        ;;
    write)
        echo "$2" >"/srv/notes/pages/$2"
        git tag -f "$2" "$(echo "$2" | git hash-object -w --stdin)"
        redis-cli set "$2" "$2" >/dev/null
        sql "INSERT INTO notes VALUES ('$2')"
        ;;
    read)
        curl -fsS -o /dev/null http://127.0.0.1:8000/
        for entry in $(sql "SELECT entry FROM notes WHERE entry <> 'later'"); do
            [ "$(redis-cli get "$entry")" = "$entry" ]
            [ "$(git cat-file -p "$entry")" = "$entry" ]
            curl -fsS "http://127.0.0.1:8000/$entry"
        done
        ;;
    settings)
        postgres_settings
        for name in maxmemory appendonly save requirepass; do redis-cli config get "$name"; done
        cat /etc/notes.conf
        stat -c '%U %G %a' /srv/notes /srv/notes/pages
        find /srv/notes -name sample
        ;;
    delete) rm -f /srv/notes/drafts/deleted ;;
    obstruct)
        groupdel editors
        mkdir /run/systemd/system/redis-server.service.d
        printf '[Service]\nExecStartPre=/bin/false\nRestart=no\n' >/run/systemd/system/redis-server.service.d/fail.conf
        ;;
    unobstruct) rm -r /run/systemd/system/redis-server.service.d ;;
esac
