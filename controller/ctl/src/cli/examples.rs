//! The examples in each command's help. A test checks that they parse and fit into 80 columns.

/// Formats lines as an `Examples:` section.
macro_rules! examples {
    ($($name:ident: [$($line:literal),+ $(,)?])+) => {
        $(pub(super) const $name: &str = concat!("Examples:", $("\n  ", $line),+);)+
    };
}

examples! {
    OVERVIEW: [
        "holdfastctl status",
        "holdfastctl backup run web1/uploads --wait",
        "holdfastctl restore web1/uploads --to /tmp/restored",
        "holdfastctl help restore",
    ]
    INIT: [
        "holdfastctl init --name prod --address ctl1.example.com \\",
        "    --recovery-kit kit.txt --controller-dir /etc/holdfast",
    ]
    SETUP: [
        "holdfastctl setup --recovery-kit /root/kit.txt --allow /etc --allow /srv",
        "# Open the controller to other hosts, at first or later",
        "holdfastctl setup --recovery-kit /root/kit.txt --address backup1.example",
    ]
    AGENT_ADD_MEMBER: [
        "holdfastctl agent add-member db1/postgres db2 db3",
    ]
    AGENT_ALLOW_PROTECT: [
        "holdfastctl agent allow-protect db1",
    ]
    BACKUP_CREATE: [
        "holdfastctl backup create web1/uploads /srv/uploads --exclude '*.tmp'",
        "holdfastctl backup create web1/uploads --add /srv/avatars",
    ]
    TOKEN_CREATE: [
        "holdfastctl token create web1 --out web1.token",
        "# Let the host register its own sources",
        "holdfastctl token create db1 --allow-protect --out db1.token",
        "# Share a vault, so that two hosts can restore each other's data",
        "holdfastctl token create web2 --vault web1 --out web2.token",
        "# Rejoin a host that was rebuilt",
        "holdfastctl token create web1 --replace --out web1.token",
        "# Let up to 20 hosts join as node-NAME",
        "holdfastctl token create node --uses 20 --ttl 90d --out node.token",
    ]
    TOKEN_LIST: [
        "holdfastctl token list -o wide",
    ]
    TOKEN_REVOKE: [
        "holdfastctl token revoke node",
    ]
    APPLY: [
        "holdfastctl apply -f uploads.yaml",
        "holdfastctl apply -f policies/ -f sources/",
    ]
    DIFF: [
        "holdfastctl diff web1/uploads@2027-03-01T00:00:00Z web1/uploads@latest",
        "holdfastctl diff web1/uploads@2027-03-01T00:00:00Z web1/uploads@latest --sizes",
        "holdfastctl diff -f uploads.yaml",
    ]
    DELETE: [
        "holdfastctl delete source web1/uploads",
        "holdfastctl delete agent web1 --keep-until forever",
    ]
    GET: [
        "holdfastctl get snapshots web1/uploads",
        "holdfastctl get jobs --watch",
        "holdfastctl get sources -o json",
    ]
    DESCRIBE: [
        "holdfastctl describe source web1/uploads",
        "holdfastctl describe journal db1/main",
    ]
    BACKUP_RUN: [
        "holdfastctl backup run web1/uploads --wait",
        "holdfastctl backup run web1/uploads --label before-deploy --wait",
        "# Back up a PostgreSQL source from its standby",
        "holdfastctl backup run db1/main --agent db2 --wait",
        "# Back up all members of a group as one recovery point",
        "holdfastctl backup run --group shop --wait",
    ]
    BACKUP_PAUSE: [
        "holdfastctl backup pause web1/uploads",
    ]
    BACKUP_RESUME: [
        "holdfastctl backup resume web1/uploads",
    ]
    RESTORE: [
        "# The latest snapshot, into an empty directory",
        "holdfastctl restore web1/uploads --to /tmp/restored",
        "# One file, back at its original location on web1",
        "holdfastctl restore web1/uploads --path /srv/uploads/a.pdf --in-place",
        "# Selected files",
        "holdfastctl restore web1/uploads --to /tmp/conf --path '/srv/**/*.conf'",
        "# All members of a group",
        "holdfastctl restore --group shop --to /srv/restored",
    ]
    LS: [
        "holdfastctl ls web1/uploads /srv/uploads",
        "holdfastctl ls -r web1/uploads@2027-03-01T00:00:00Z",
    ]
    FIND: [
        "holdfastctl find invoice",
        "holdfastctl find web1/uploads '*.ods'",
        "holdfastctl find /srv/uploads/report.txt",
    ]
    CAT: ["holdfastctl cat web1/uploads /srv/uploads/report.txt"]
    VERIFY: [
        "holdfastctl verify --read-data",
        "holdfastctl verify db1/main --test-restore --wait",
    ]
    CHECK: ["holdfastctl check db1/main"]
    SNAPSHOT_DELETE: ["holdfastctl snapshot delete SNAPSHOT"]
    SNAPSHOT_HOLD: [
        "holdfastctl snapshot hold SNAPSHOT --reason 'before the upgrade'",
        "holdfastctl snapshot hold SNAPSHOT --reason audit --until 2027-12-31T00:00:00Z",
    ]
    SNAPSHOT_PROTECT: ["holdfastctl snapshot protect SNAPSHOT --until 2027-12-31T00:00:00Z --yes"]
    RETENTION_PLAN: ["holdfastctl retention plan web1/uploads"]
    LOSS_ACCEPT: ["holdfastctl loss accept web1/uploads", "holdfastctl loss accept --vault web1 --yes"]
    JOURNAL_RESET: ["holdfastctl journal reset db1/main"]
    JOURNAL_GIVE_UP: ["holdfastctl journal give-up db1/main --agent db1"]
    JOB_CANCEL: ["holdfastctl job cancel JOB"]
    JOB_WATCH: ["holdfastctl job watch JOB"]
    DISCOVER: ["holdfastctl discover", "holdfastctl discover --agent db1 --all"]
    DISCOVER_IGNORE: ["holdfastctl discover ignore web1:redis:6379"]
    DISCOVER_UNIGNORE: ["holdfastctl discover unignore web1:redis:6379"]
    STATUS: [
        "holdfastctl status -o wide",
        "holdfastctl status --check",
    ]
    CONSOLE: [
        "holdfastctl console",
        "holdfastctl console --listen 127.0.0.1:7480",
        "holdfastctl console --shared --socket /run/holdfast-console/console.sock \\",
        "    --url https://backups.example.com --operator-group backup-operators",
    ]
    STORE_ADD: [
        "holdfastctl store add nas /mnt/nas/holdfast --yes",
        "holdfastctl store add offsite s3://example-backups/prod --offsite \\",
        "    --endpoint https://s3.example.com --access-key-id ID",
        "holdfastctl store add vault sftp://backup@nas.example.com/srv/holdfast \\",
        "    --host-key nas_host_key.pub --ssh-key holdfast_key",
    ]
    POLICY_SET: [
        "holdfastctl policy set standard --keep-daily 30 --dry-run",
        "holdfastctl policy set often --schedule '@every 6h' --keep-within 2d \\",
        "    --source web1/uploads",
    ]
    NOTIFY_ADD: [
        "holdfastctl notify add ops --webhook slack --url-file slack.url",
        "holdfastctl notify add mail --email ops@example.com --user backup \\",
        "    --from backup@example.com --server smtp.example.com:587",
    ]
    NOTIFY_TEST: [
        "holdfastctl notify test",
        "holdfastctl notify test slack",
    ]
    DOCTOR: [
        "holdfastctl doctor",
        "holdfastctl doctor --kit kit.txt",
    ]
    GC: [
        "holdfastctl gc --dry-run",
        "holdfastctl gc",
    ]
    AUDIT: ["holdfastctl audit -o json"]
    AUDIT_EXPORT: ["holdfastctl audit export --out audit-june.jsonl"]
    AUDIT_REPORT: [
        "holdfastctl audit report --since '30 days ago'",
        "holdfastctl audit report --since 2027-06-01T00:00Z --out summer.html",
    ]
    AUDIT_VERIFY: [
        "holdfastctl audit verify audit-june.jsonl",
        "# Check that the cluster still has the exported records",
        "holdfastctl audit verify --against audit-june.jsonl",
        "# Check the signed copy in a store",
        "holdfastctl audit verify --from /mnt/copy --kit kit.txt",
    ]
    KEY_ROTATE: ["holdfastctl key rotate web1", "holdfastctl key status web1"]
    ADDRESS_ADD: ["holdfastctl address add backup.example.com:7443"]
    CLUSTER_ADD: [
        "holdfastctl cluster add ctl2 ctl3 --kit kit.txt --wait",
        "# A standby site, and a witness at a third one",
        "holdfastctl cluster add ctl2 --site standby --kit kit.txt --wait",
        "holdfastctl cluster add ctl3 --site third --witness --wait",
    ]
    CLUSTER_SET_ADDRESS: [
        "holdfastctl cluster set-address ctl2=ctl2.example.com",
        "# After all addresses have changed",
        "holdfastctl cluster set-address --kit kit.txt \\",
        "    ctl1=10.0.1.1 ctl2=10.0.1.2 ctl3=10.0.1.3",
    ]
    SITE_FAILBACK: [
        "holdfastctl site failback",
        "# After a forced failover",
        "holdfastctl site failback --kit kit.txt \\",
        "    --import ctl1=/var/lib/holdfast-controller/store",
        "holdfastctl site failback --lost ctl1,ctl2",
    ]
    SITE_FAILOVER: [
        "holdfastctl site failover standby",
        "# The other site is lost",
        "holdfastctl site failover standby --force --kit kit.txt",
    ]
    USER_CREATE: [
        "holdfastctl user create ci --role operator --expires 90d --out ci",
        "# A tenant who can read the content of one vault",
        "holdfastctl user create ann --role operator --vault web1 --keys --out ann",
    ]
    APPROVE: [
        "holdfastctl approve --enable",
        "# List the open requests, show one, and approve it",
        "holdfastctl approve",
        "holdfastctl approve 4711",
        "holdfastctl approve 4711 --yes",
    ]
    ADMIN_RENEW: [
        "holdfastctl admin renew --kit kit.txt",
        "# Recreate a lost context",
        "holdfastctl admin renew --kit kit.txt --address ctl1.example.com --admin admin",
    ]
    LOGS: [
        "holdfastctl logs web1/logs --since 2h --file access.log",
        "holdfastctl logs web1/logs --since 2027-03-01T12:00Z --until 2027-03-01T13:00Z",
        "holdfastctl logs web1/logs --since 7d --to /tmp/logs",
        "# Without a controller",
        "holdfastctl logs web1/logs --from /mnt/store --kit kit.txt",
    ]
    EXPORT: [
        "holdfastctl export web1/uploads db1/main --to /mnt/usb/2027-03",
        "holdfastctl export db1/main@2027-03-01T00:00Z --wal-until latest --to march",
    ]
    RECOVER: [
        "holdfastctl recover --from /mnt/store --kit kit.txt --list",
        "holdfastctl recover --from /mnt/store --kit kit.txt SNAPSHOT --to /restored",
        "holdfastctl recover --from s3://backups/prod --credentials cloud.toml \\",
        "    --kit kit.txt --list",
    ]
    PLAN_CHECK: ["holdfastctl plan check shop"]
    PLAN_RUN: [
        "holdfastctl plan run shop --dry-run",
        "holdfastctl plan run shop",
        "holdfastctl plan run shop --at 2027-03-01T12:00:00Z --skip announce",
    ]
    PLAN_RESUME: [
        "holdfastctl plan resume shop",
        "# Repeat an interrupted restore in the directory that it left behind",
        "holdfastctl plan resume shop --retry uploads --in-place",
    ]
    REPLACE_CONTROLLER: [
        "holdfastctl replace-controller --from /mnt/nas/holdfast --kit kit.txt",
        "# An exercise, which changes nothing",
        "holdfastctl replace-controller --from s3://backups/prod \\",
        "    --credentials bucket.toml --kit kit.txt --dry-run",
    ]
    TAKEOVER: [
        "holdfastctl takeover --from /var/lib/holdfast-controller/store \\",
        "    --kit old-kit.txt",
    ]
    COMPLETION: ["source <(holdfastctl completion bash)"]
    MAN: [
        "holdfastctl man restore | man -l -",
        "holdfastctl man --dir /usr/local/share/man/man1",
    ]
}
