//! The catalog's records as `holdfastctl` lists them: in their stable JSON form, and as table rows.

mod agent;
mod cluster;
mod cluster_report;
mod group;
mod job;
mod limits;
mod policy;
mod site;
mod source;
mod source_member;
mod store;
mod stream;
mod tables;
mod tolerance;

pub(crate) use agent::AgentRow;
pub(crate) use cluster::{AuditRow, MemberRow};
pub(crate) use cluster_report::{ClusterReportRow, RecoveryRow, ServerRow};
pub(crate) use group::{GroupRow, GroupRunRow};
pub(crate) use job::JobRow;
pub(crate) use policy::{PolicyRow, RetentionRow, ScheduleRow, TaskRow};
pub(crate) use site::SiteRow;
pub(crate) use source::SourceRow;
pub(crate) use source_member::SourceMemberRow;
pub(crate) use store::{Rule, StoreRow, old_versions};
pub(crate) use stream::{StreamDescription, StreamRow};
pub(crate) use tolerance::ToleranceRow;

pub(crate) use holdfast_client::rows::*;
pub(crate) use holdfast_job::finding::Finding;
pub(crate) use holdfast_net::job_records::DamagedBlock;

fn or_dash(text: &Option<impl ToString>) -> String {
    text.as_ref().map_or_else(|| "-".into(), ToString::to_string)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::output::{Format, Row as _, rows};
    use holdfast_core::ErrorKind;
    use holdfast_proto::v1;

    pub(crate) use holdfast_client::rows::tests::snapshot;

    #[test]
    fn snapshots_in_json_begin_with_id_and_source() {
        let text = rows(&[snapshot(1)], Format::Json).unwrap();
        let (id, source) = (
            text.find("\"id\"").unwrap(),
            text.find("\"source\": \"web1/a\"").unwrap(),
        );
        assert!(id < source && source < text.find("\"stats\"").unwrap());
        let value: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!(value["items"][0]["problems"][0]["path"], "a\\xff");
        assert_eq!(value["items"][0]["problems"][0]["path_hex"], "61ff");
        assert_eq!(value["items"][0]["deleted_at"], serde_json::Value::Null);
    }

    #[test]
    fn every_row_has_a_cell_per_column() {
        assert_eq!(snapshot(1).cells().len(), SnapshotRow::COLUMNS.len());
        let agent = v1::Agent {
            vault: vec![1; 16].into(),
            ..v1::Agent::default()
        };
        assert_eq!(
            AgentRow::try_from(agent).unwrap().cells().len(),
            AgentRow::COLUMNS.len()
        );
        let source = || {
            Some(v1::SourceRef {
                agent: "a".into(),
                source: "b".into(),
            })
        };
        let row = v1::Source {
            r#ref: source(),
            ..v1::Source::default()
        };
        assert_eq!(
            SourceRow::try_from(row).unwrap().cells().len(),
            SourceRow::COLUMNS.len()
        );
        let job = v1::Job {
            id: vec![1; 16].into(),
            source: source(),
            ..v1::Job::default()
        };
        assert_eq!(
            JobRow::try_from(job).unwrap().cells().len(),
            JobRow::COLUMNS.len()
        );
        assert_eq!(
            MemberRow::from(v1::Member::default()).cells().len(),
            MemberRow::COLUMNS.len()
        );
        let vault = v1::Vault {
            id: vec![1; 16].into(),
            ..v1::Vault::default()
        };
        assert_eq!(
            VaultRow::try_from(vault).unwrap().cells().len(),
            VaultRow::COLUMNS.len()
        );
        assert_eq!(
            AuditRow::from(v1::AuditRecord::default()).cells().len(),
            AuditRow::COLUMNS.len()
        );
    }

    #[test]
    fn malformed_records_are_refused() {
        let bad = v1::Snapshot {
            id: vec![1; 15].into(),
            ..v1::Snapshot::default()
        };
        assert_eq!(SnapshotRow::try_from(bad).unwrap_err().kind, ErrorKind::Internal);
        assert!(
            JobRow::try_from(v1::Job {
                id: vec![1; 16].into(),
                ..v1::Job::default()
            })
            .is_err()
        );
    }
}
