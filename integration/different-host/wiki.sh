# shellcheck shell=bash
# The application of different-host.sh: two web servers, of which only the wiki has a backup.

# write_unit NAME PORT DIRECTORY_SETTING...
write_unit() {
    printf '%s\n' '[Service]' User=wiki "ExecStart=/usr/bin/python3 -m http.server $2" "${@:3}" \
        '[Install]' WantedBy=multi-user.target >"/etc/systemd/system/$1.service"
}

create_wiki_service() {
    useradd --system wiki
    write_unit wiki 8000 WorkingDirectory=/srv/wiki
}

provide_archive() {
    install -d -o wiki -g wiki /var/lib/archive
    echo archived >/var/lib/archive/page
}

case $1 in
    image)
        apt-get install -y openssh-server
        install -D -m 600 files/admin-key.pub .ssh/authorized_keys
        ;;
    install)
        apt-get install -y memcached
        create_wiki_service
        install -d -o wiki -g wiki /srv/wiki
        echo current >/srv/wiki/page
        # Without its data, this unit would start with an empty directory.
        write_unit archive 8001 StateDirectory=archive WorkingDirectory=/var/lib/archive
        provide_archive
        systemctl enable --now wiki archive

        echo 'PasswordAuthentication no' >/etc/ssh/sshd_config.d/site.conf
        systemctl reload ssh
        # `iif` needs an existing interface, also in a trial of the rules.
        cat >/etc/nftables.conf <<'END'
flush ruleset
table inet wiki {
    set administrators { type ipv4_addr; elements = { 192.0.2.99 }; }
    chain input {
        type filter hook input priority filter; policy drop;
        iif lo accept
        ct state established,related accept
        iif eth0 tcp dport { 8000, 8001 } accept
        ip saddr @administrators tcp dport 22 accept
    }
}
END
        systemctl enable --now nftables
        # Only this unsaved element admits the administrator.
        nft add element inet wiki administrators '{ 192.0.2.1 }'
        ;;
    protect) holdfast-agent protect files /etc/memcached.conf /srv/wiki --yes ;;
    create-wiki-service) create_wiki_service ;;
    provide-archive) provide_archive ;;
esac
