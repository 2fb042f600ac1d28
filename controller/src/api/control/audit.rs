//! The calls behind `holdfastctl audit`.

mod search;

use super::{
    Control,
    lists::{after_of, fit_page, limit_of, next_of},
};
use crate::{
    blocking::blocking,
    catalog::{
        Actor, Queries as _,
        audit::{AuditLog, AuditQueries as _, OWN_LOG, log_prefix},
        model::Audit,
    },
    error::{Error, Result},
    period_report::{self, Period},
    report_file,
    storage::audit_copy::signer,
    wire::wire_audit,
};
use holdfast_net::audit::Head;
use holdfast_proto::v1;

impl Control {
    /// Lists a page of the log to which the page token belongs; by default the catalog's own.
    pub(super) async fn list_audit(
        &self,
        _: Actor,
        request: v1::ListRequest,
    ) -> Result<v1::ListAuditResponse> {
        let view = self.catalog.read().await?;
        let (token, logs) = (after_of(&request.after)?, view.audit_logs()?);
        let Some(log) = log_of(&logs, token.as_deref()) else {
            return Ok(v1::ListAuditResponse::default());
        };
        let prefix = log_prefix(log.number);
        let after = token.as_deref().filter(|key| *key != prefix);
        fit_page(limit_of(request.limit), |limit| {
            let page = view.list::<Audit>(&prefix, after, limit)?;
            let mut response = v1::ListAuditResponse {
                records: page.items.iter().map(wire_audit).collect(),
                next: next_of(&page),
                ..Default::default()
            };
            if let (None, Some(newest)) = (after, page.items.first()) {
                response.earlier_logs = earlier_logs(&logs);
                // A listing does not depend on the signature. A client that needs one reports its absence.
                let signature = signer(&self.certificates.current()).sign_head(log.cluster, Head::at(newest));
                response.signature = signature.unwrap_or_default();
            }
            Ok(response)
        })
    }

    pub(super) async fn search_audit(
        &self,
        _: Actor,
        request: v1::SearchAuditRequest,
    ) -> Result<v1::ListAuditResponse> {
        let view = self.catalog.read().await?;
        blocking(move || {
            let (token, logs) = (after_of(&request.after)?, view.audit_logs()?);
            let Some(log) = log_of(&logs, token.as_deref()) else {
                return Ok(v1::ListAuditResponse::default());
            };
            let after = token.filter(|key| *key != log_prefix(log.number));
            let mut response = fit_page(limit_of(request.limit), |limit| {
                search::page(&view, log.number, after.clone(), limit, &request)
            })?;
            if after.is_none() {
                response.earlier_logs = earlier_logs(&logs);
            }
            Ok(response)
        })
        .await
    }

    pub(super) async fn get_period_report(
        &self,
        _: Actor,
        request: v1::GetPeriodReportRequest,
    ) -> Result<v1::GetPeriodReportResponse> {
        // The time is read first, so that the logs have the records from before it.
        let now = self.catalog.now();
        let view = self.catalog.read().await?;
        let period = Period {
            since: request.since,
            until: request.until,
        };
        let report = blocking(move || {
            let meta = view
                .meta()?
                .ok_or_else(|| Error::not_found("the cluster is not initialised"))?;
            let read = |log, sequence| view.audit_record(log, sequence);
            period_report::build(meta.cluster, view.audit_logs()?, read, period, now)
        })
        .await?;
        let page = request.html.then(|| period_report::html(&report));
        let file = report_file::signed(&report, page, &self.certificates.current().tls)?;
        Ok(v1::GetPeriodReportResponse {
            file: file.into(),
            gaps: report.gaps,
        })
    }
}

/// The log to which a page token belongs; by default the catalog's own.
fn log_of<'a>(logs: &'a [AuditLog], token: Option<&[u8]>) -> Option<&'a AuditLog> {
    let has_token = |log: &&AuditLog| token.is_some_and(|key| key.starts_with(&log_prefix(log.number)));
    logs.iter().find(has_token).or(logs.first())
}

fn earlier_logs(logs: &[AuditLog]) -> Vec<v1::EarlierAuditLog> {
    let imported = logs.iter().filter(|log| log.number != OWN_LOG);
    imported.map(to_wire).collect()
}

fn to_wire(log: &AuditLog) -> v1::EarlierAuditLog {
    v1::EarlierAuditLog {
        number: log.number,
        cluster: log.cluster.as_bytes().to_vec().into(),
        records: log.head.sequence,
        last_at: log.last_at,
        token: hex::encode(log_prefix(log.number)),
    }
}
