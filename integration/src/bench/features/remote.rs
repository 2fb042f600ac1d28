//! The cases for a store on an SSH server, beside rsync, and for a bucket as a source, beside rclone.

use super::{
    case::{Case, Distant, Fixture},
    files,
    world::World,
};
use crate::harness::SshServer;

const SFTP: Fixture = Fixture {
    name: "sftp",
    sizes: [5, 50],
    unit: "snapshots",
    distant: Distant::Server,
    needs: &["ssh", "sshd"],
    peer: "rsync",
    peer_needs: &["rsync"],
    start: start_sftp,
    functions: &[
        files::FUNCTIONS,
        r#"
        apply_policy() { printf 'kind: Policy\nname: copied\n%s\n' "$1" | holdfastctl apply -f -; }
        add_store() {
            holdfastctl store add nas "$LOCATION" --site standby --no-copy \
                --host-key "$SSH_DIR/host.pub" --ssh-key "$SSH_DIR/client"
        }
        objects() { find "$1/packs" "$1/roots" -type f -printf '%P\n' 2>/dev/null | sort; }
        is_copied() { [ "$(objects "$SSH_DIR/copy")" = "$1" ]; }
        same_objects() { diff -rq store/packs "$1/packs"; diff -rq store/roots "$1/roots"; }
        rsync() {
            command rsync -a -e "ssh -F /dev/null -p $SSH_PORT -i $SSH_DIR/client -o IdentitiesOnly=yes \
                -o BatchMode=yes -o UserKnownHostsFile=$PWD/known_hosts -o StrictHostKeyChecking=accept-new" "$@"
        }
    "#,
    ],
    setup: "",
    is_reusable: false,
    cases: &[Case {
        name: "add",
        holdfast: "add_store",
        check: r#"holdfastctl get stores nas; test -d "$SSH_DIR/copy""#,
        ..Case::BASE
    }],
};

const BUCKET: Fixture = Fixture {
    name: "bucket",
    sizes: [500, 5_000],
    unit: "objects",
    distant: Distant::Server,
    needs: &["minio"],
    peer: "rclone, 64 transfers",
    peer_needs: &["rclone"],
    start: start_bucket,
    functions: &[r#"
        # A pattern for all keys, which curl expands.
        printf -v KEYS '[0000000-%07d]' $((SIZE - 1))
        s3() {
            curl -fsS --parallel --parallel-max 8 --no-progress-meter --fail-early --aws-sigv4 aws:amz:us-east-1:s3 \
                --user "tester:$SECRET" -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "$@"
        }
        fill() {
            head -c $((SIZE * 10000)) /dev/urandom | split -b 10000 -d -a 7 - "$DATA/"
            s3 -X PUT "$NEAR_S3/backups"
            s3 -T "$DATA/$KEYS" "$NEAR_S3/backups/main/"
            declare_source 'bucket: {}'
        }
        rclone() {
            RCLONE_S3_PROVIDER=Minio RCLONE_S3_ENDPOINT=$S3 RCLONE_S3_ACCESS_KEY_ID=tester \
                RCLONE_S3_SECRET_ACCESS_KEY=$SECRET command rclone --config /dev/null --transfers 64 "$@"
        }
        same_objects() { diff -rq "$DATA" "$OUT"; }
    "#],
    setup: "fill; back_up",
    is_reusable: true,
    cases: &[
        BUCKET_RESTORE,
        Case {
            name: "agent-restore",
            holdfast: r#"holdfastctl restore "$SOURCE" --agent "$AGENT" --into copy"#,
            ..BUCKET_RESTORE
        },
    ],
};

const BUCKET_RESTORE: Case = Case {
    name: "restore",
    prepare: r#"s3 -X DELETE "$NEAR_S3/backups/copy/$KEYS""#,
    holdfast: r#"holdfastctl restore "$SOURCE" --into s3://backups/copy --into-credentials "$CREDENTIALS""#,
    check: r#"s3 "$NEAR_S3/backups/copy/$KEYS" -o "$OUT/#1"; same_objects"#,
    peer: Some(r#"rclone copy "$DATA" :s3:backups/copy"#),
    ..Case::BASE
};

pub(super) const FIXTURES: &[Fixture] = &[
    SFTP,
    Fixture {
        setup: "apply_policy ''; take_history copied; add_store",
        cases: &[Case {
            name: "copy",
            holdfast: r#"apply_policy 'sites: [standby]'; await is_copied "$(objects store)""#,
            check: r#"same_objects "$SSH_DIR/copy""#,
            peer: Some(r#"rsync store/packs store/roots "127.0.0.1:$OUT""#),
            peer_check: Some(r#"same_objects "$OUT""#),
            ..Case::BASE
        }],
        ..SFTP
    },
    Fixture {
        setup: r#"take_history; cp -a store "$SSH_DIR/copy""#,
        is_reusable: true,
        cases: &[Case {
            name: "recover",
            holdfast: r#"holdfastctl recover --from "$LOCATION" --credentials "$CREDENTIALS" --kit kit.txt \
                "$SOURCE" --to "$OUT""#,
            check: r#"same_tree "$OUT$DATA""#,
            peer: Some(r#"rsync -R "127.0.0.1:$DATA" "$OUT"; sync -f "$OUT""#),
            ..Case::BASE
        }],
        ..SFTP
    },
    Fixture {
        setup: "fill",
        is_reusable: false,
        cases: &[Case {
            name: "backup",
            holdfast: "back_up",
            check: r#"holdfastctl restore "$SOURCE" --to "$OUT" --strip-prefix /bucket; same_objects"#,
            peer: Some(r#"rclone copy :s3:backups/main "$OUT""#),
            peer_check: Some("same_objects"),
            ..Case::BASE
        }],
        ..BUCKET
    },
    BUCKET,
];

/// Starts an SSH server whose keys are in `$SSH_DIR`. `LOCATION` is the store `$SSH_DIR/copy`, over the link.
fn start_sftp(world: &mut World) -> anyhow::Result<()> {
    files::generate(world, files::HISTORY_FILES)?;
    world.start_agent("");
    let server = SshServer::with_shell();
    let port = world.over_link(server.port);
    world.set("SSH_DIR", server.path("."));
    world.set("SSH_PORT", port.to_string());
    world.set("LOCATION", server.location(port, "copy"));
    world.set("CREDENTIALS", server.credentials("host", "client"));
    world.keep(server);
    Ok(())
}

/// The agent backs up the prefix `main`, and may restore into the prefix `copy`.
fn start_bucket(world: &mut World) -> anyhow::Result<()> {
    let credentials = world.start_s3();
    let section = |name: &str| {
        format!("[bucket.{name}]\nlocation = 's3://backups/{name}'\ncredentials = {credentials:?}\n")
    };
    world.start_agent(&format!(
        "{}{}allow_restore = true",
        section("main"),
        section("copy")
    ));
    world.set("CREDENTIALS", credentials);
    Ok(())
}
