# shellcheck shell=bash
# The comment server Isso, which uses SQLite, for lost-host.sh. Each entry is a comment.
# HOLDFAST_VENV is a Python environment on the root file system, with isso.

api() { curl -fsS -H 'Content-Type: application/json' "http://127.0.0.1:8080/$1" "${@:2}"; }

case $1 in
    install)
        useradd --uid "200$(tr -dc 0-9 </etc/hostname)" isso
        install -d -o isso /var/lib/isso
        printf '[general]\ndbpath = /var/lib/isso/comments.db\nhost = http://127.0.0.1:8080/\n' >/etc/isso.conf
        # A program outside the packages' directories would need a backup.
        ln -s "$(readlink files/venv)/bin/isso" /usr/bin/
        printf '[Service]\nUser=isso\nExecStart=/usr/bin/isso -c /etc/isso.conf run\n' >/usr/lib/systemd/system/isso.service
        systemctl start isso
        ;;
    protect)
        api config --retry 30 --retry-delay 1 --retry-connrefused
        printf '[guard]\nenabled = false\nrequire-author = true\n' >>/etc/isso.conf
        systemctl restart isso
        api 'new?uri=/post' --retry 30 --retry-delay 1 --retry-connrefused -d '{"text": "first", "title": "Post"}'
        holdfast-agent protect files /etc/isso.conf /var/lib/isso --yes
        ;;
    write) api 'new?uri=/post' -d "{\"text\": \"$2\"}" >/dev/null ;;
    read) api '?uri=/post&plain=1' | jq -r '.replies[].text' ;;
    settings) api config | jq . ;;
esac
