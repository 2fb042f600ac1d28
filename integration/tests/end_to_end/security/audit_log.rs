//! Tests that `audit export` and `audit verify` detect every change to the audit log.

use crate::controllers::admin_tls;
use holdfast_integration::harness::{
    Cluster,
    exit_code::{CONFLICT, FINDINGS, INVALID, NOT_FOUND},
};
use holdfast_net::{
    audit::{Record, chain},
    client::{ConnectOptions, Connection, connect},
};
use holdfast_proto::v1::{self, control_service_client::ControlServiceClient};
use serde_json::Value;
use std::fs;

/// Records that the controller of commit 390d131 wrote, including a refusal.
const RELEASED_EXPORT: &str = include_str!("../released/audit.jsonl");
/// Number of extra records, enough for the log to span more than one page.
const FILLER_RECORDS: usize = 1000;

type Change<'a> = &'a dyn Fn(&mut Vec<Value>);

pub(crate) async fn control(cluster: &Cluster) -> ControlServiceClient<Connection> {
    let (addresses, tls) = ([cluster.address().to_owned()], admin_tls(cluster));
    ControlServiceClient::new(
        connect(&addresses, &tls, &ConnectOptions::default())
            .await
            .unwrap(),
    )
}

/// Adds records, and returns all records as the API lists them, oldest first.
async fn fill(cluster: &Cluster) -> Vec<v1::AuditRecord> {
    let mut control = control(cluster).await;
    let mut tasks = tokio::task::JoinSet::new();
    for task in 0..20 {
        let mut control = control.clone();
        tasks.spawn(async move {
            for _ in 0..FILLER_RECORDS / 20 {
                let request = v1::PutAddressRequest {
                    address: format!("127.0.0.1:{}", task + 1),
                    remove: true,
                    ..Default::default()
                };
                control.put_address(request).await.unwrap();
            }
        });
    }
    tasks.join_all().await;
    let (mut records, mut after) = (Vec::new(), String::new());
    loop {
        let request = v1::ListRequest { after, limit: 0 };
        let page = control.list_audit(request).await.unwrap().into_inner();
        records.extend(page.records);
        after = page.next;
        if after.is_empty() {
            records.reverse();
            return records;
        }
    }
}

/// Changes the actor of record 2 in an export, and recomputes all hashes. `lines[0]` is the export's header.
fn rewrite(lines: &mut [Value], records: Vec<v1::AuditRecord>) {
    lines[2]["actor"] = "admin/other".into();
    let mut hash = [0; 32];
    for (line, record) in lines[1..].iter_mut().zip(records) {
        let record = Record {
            sequence: record.sequence,
            at: record.at,
            actor: line["actor"].as_str().unwrap().into(),
            action: record.action,
            object: record.object,
            outcome: record.outcome,
            hash,
        };
        hash = chain(&hash, &record);
        line["hash"] = blake3::Hash::from_bytes(hash).to_hex().as_str().into();
    }
    lines[0]["last_hash"] = blake3::Hash::from_bytes(hash).to_hex().as_str().into();
}

#[test]
fn tampering_with_an_export_or_the_history_is_detected() {
    let cluster = Cluster::start();
    let _ = cluster.ctl(["token", "create", "web1"]).ok();
    let _ = cluster.ctl(["delete", "policy", "absent"]).expect_code(NOT_FOUND);
    let _ = cluster.ctl(["audit", "export", "--out", "early"]).ok();
    let _ = cluster
        .ctl(["audit", "export", "--out", "early"])
        .expect_code(CONFLICT);
    let records = tokio::runtime::Runtime::new().unwrap().block_on(fill(&cluster));
    let text = cluster.ctl(["audit", "export"]).ok().text();
    let lines: Vec<Value> = text
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let mut listed = cluster.ctl(["audit", "-o", "json"]).ok().rows();
    listed.reverse();
    assert!(listed.len() > FILLER_RECORDS && lines[1..] == listed);

    let verify = |args: &[&str]| cluster.ctl([&["audit", "verify", "-o", "json"], args].concat());
    // The configuration directory does not exist, so this verification cannot contact the cluster.
    let verify_text = |text: &str| {
        fs::write(cluster.dir().join("file"), text).unwrap();
        verify(&["file", "--config-dir", "absent"])
    };
    let verify_changed = |change: Change<'_>| {
        let mut lines = lines.clone();
        change(&mut lines);
        verify_text(&lines.iter().map(|line| format!("{line}\n")).collect::<String>())
    };
    assert_eq!(
        verify_text(RELEASED_EXPORT).ok().json()["records"],
        RELEASED_EXPORT.lines().count() - 1
    );
    let _ = verify(&["--against", "file"]).expect_code(INVALID);
    assert_eq!(verify_text(&text).ok().json()["records"], listed.len());
    assert_eq!(
        verify(&["--against", "file"]).ok().json()["compared_records"],
        listed.len()
    );
    let _ = verify(&["file", "--against", "early"]).ok();
    assert!(
        verify(&["early", "--against", "file"])
            .expect_code(FINDINGS)
            .stderr
            .contains("truncated")
    );

    let refusal = lines
        .iter()
        .position(|line| line["action"] == "policy.delete")
        .unwrap();
    // Each change is paired with the text that its error must contain.
    let changes: [(&str, Change<'_>); 9] = [
        ("its hash", &|lines| lines[2]["object"] = "other".into()),
        ("its hash", &|lines| {
            lines[2]["at"] = "2020-01-01T00:00:00.000Z".into()
        }),
        ("its hash", &|lines| {
            lines[refusal]["outcome"] = "not-found: other".into()
        }),
        ("not a valid record", &|lines| {
            lines[2]["approved_by"] = "admin/other".into()
        }),
        ("expected record 1,", &|lines| drop(lines.remove(1))),
        ("expected record 500,", &|lines| drop(lines.remove(500))),
        ("expected record 7,", &|lines| lines.swap(7, 8)),
        ("truncated", &|lines| drop(lines.pop())),
        ("header", &|lines| drop(lines.remove(0))),
    ];
    for (expected, change) in changes {
        let error = verify_changed(change).expect_code(FINDINGS).stderr;
        assert!(error.contains(expected), "{expected}: {error}");
    }
    for cut in [0, text.len() - 9] {
        let _ = verify_text(&text[..cut]).expect_code(FINDINGS);
    }

    // A rewritten history is consistent in itself; only a comparison reveals it.
    let _ = verify_changed(&|lines| rewrite(lines, records.clone())).ok();
    for args in [&["file", "--against", "early"][..], &["--against", "file"]] {
        assert!(
            verify(args)
                .expect_code(FINDINGS)
                .stderr
                .contains("record 2 differs")
        );
    }
}

#[test]
fn a_changed_setting_is_recorded_with_its_old_and_new_value() {
    let cluster = Cluster::start();
    for count in [7, 7, 30] {
        cluster.apply(&format!(
            "kind: Policy\nname: files\nschedule: \"0 1 * * *\"\nkeep: {{daily: {count}}}\n"
        ));
    }
    let audit = cluster.ctl(["audit", "-o", "json"]).ok().rows();
    let changes = audit.iter().filter(|record| record["action"] == "policy.change");
    let changes: Vec<_> = changes.map(|record| record["object"].as_str().unwrap()).collect();
    assert_eq!(changes, ["files (keep.daily: 7 -> 30)"]);

    // The first edit of the built-in policy is a change too.
    let document = "kind: Policy\nname: standard\nschedule: \"0 1 * * *\"\nkeep: {daily: 2}\n";
    fs::write(cluster.dir().join("standard.yaml"), document).unwrap();
    let diff = cluster.ctl(["diff", "-f", "standard.yaml"]).expect_code(FINDINGS);
    assert!(diff.text().contains("-   daily: 14"), "{}", diff.text());
    let applied = cluster.ctl(["apply", "-f", "standard.yaml"]).ok();
    assert!(applied.text().contains("policy standard: changed"));
    let audit = cluster.ctl(["audit", "-o", "json"]).ok();
    assert!(audit.text().contains("standard (keep.daily: 14 -> 2; "));
}
