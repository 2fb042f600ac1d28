# shellcheck shell=bash
# Matrix Synapse with PostgreSQL and media, for lost-host.sh. Each entry is a message that refers to an upload.
# HOLDFAST_VENV is a Python environment on the root file system, with matrix-synapse and psycopg2.
# shellcheck source=integration/lost-host/postgres.sh
. /root/files/postgres.sh
venv=$(readlink /root/files/venv) config=/etc/matrix-synapse/homeserver.yaml

api() { curl -fsS -H "Authorization: Bearer $(cat /etc/matrix-synapse/token)" "http://127.0.0.1:8008/_matrix/$1" "${@:2}"; }
room() { api client/v3/joined_rooms | jq -er '.joined_rooms[0]'; }

case $1 in
    # Like the Debian package, this starts a server with new keys and an empty SQLite database.
    install)
        install_postgres
        useradd --uid "200$(tr -dc 0-9 </etc/hostname)" matrix-synapse
        install -d -o matrix-synapse /etc/matrix-synapse /var/lib/matrix-synapse /var/log/matrix-synapse
        env -C /var/log/matrix-synapse runuser -u matrix-synapse -- "$venv/bin/synapse_homeserver" --generate-config \
            --server-name example.test --report-stats no --data-directory /var/lib/matrix-synapse -c $config >/dev/null
        printf '\ntrusted_key_servers: []\n' >>$config
        sed -i '/- ::1/d' $config
        # A program outside the packages' directories would need a backup.
        ln -s "$venv/bin/synapse_homeserver" /usr/bin/
        printf '[Service]\nType=notify\nUser=matrix-synapse\nWorkingDirectory=/var/lib/matrix-synapse\nExecStart=%s\n' \
            "/usr/bin/synapse_homeserver --config-path=$config" >/usr/lib/systemd/system/matrix-synapse.service
        systemctl start matrix-synapse
        ;;
    protect)
        systemctl stop matrix-synapse
        rm /var/lib/matrix-synapse/homeserver.db*
        configure_postgres
        sql 'CREATE USER "matrix-synapse"'
        sql "CREATE DATABASE synapse OWNER \"matrix-synapse\" LOCALE 'C' ENCODING 'UTF8' TEMPLATE template0"
        echo 'database: {name: psycopg2, args: {dbname: synapse, host: /run/postgresql}}' >>$config
        echo 'rc_message: {per_second: 100, burst_count: 100}' >>$config
        systemctl start matrix-synapse
        "$venv/bin/register_new_matrix_user" -c $config -u tester -p secret --no-admin http://127.0.0.1:8008
        curl -fsS http://127.0.0.1:8008/_matrix/client/v3/login -d '{"type": "m.login.password", "user": "tester", "password": "secret"}' |
            jq -r .access_token >/etc/matrix-synapse/token
        api client/v3/createRoom -d '{}'
        holdfast-agent protect postgres --yes
        holdfast-agent protect files /etc/matrix-synapse /var/lib/matrix-synapse --on-change --yes
        ;;
    write)
        message=$(echo "$2" | api media/v3/upload -H 'Content-Type: text/plain' --data-binary @- |
            jq --arg body "$2" '{msgtype: "m.file", $body, url: .content_uri}')
        api "client/v3/rooms/$(room)/send/m.room.message" -d "$message" >/dev/null
        ;;
    read)
        api "client/v3/rooms/$(room)/messages?dir=b&limit=1000" | jq -r '.chunk[].content | select(.url and .body != "later").url[6:]' |
            while read -r upload; do api "client/v1/media/download/$upload"; done
        ;;
    settings)
        postgres_settings
        api key/v2/server | jq .verify_keys
        ;;
esac
