//! Reports the users, approval rules, audit logs and drill reports that a takeover imported.

use crate::output::count_of;
use holdfast_client::row;
use holdfast_core::{Result, fault::findings};
use holdfast_proto::v1;
use serde::Serialize;

row! {
    #[derive(Serialize)]
    pub(super) struct Report {
        audit_records: u64,
        drill_reports: u64,
        /// Users who need new credentials.
        suspended_users: Vec<String>,
        /// Users whose credentials this takeover revoked.
        revoked_users: Vec<String>,
        /// The time of the store's list of users; `None` if it has none from an earlier controller.
        users_as_of: Option<String>,
        /// Whether this takeover enabled an approval rule.
        approvals_enabled: bool,
        #[serde(skip)]
        skipped: Vec<String>,
    }
    from v1::ImportedAccess
}

impl Report {
    /// `imported` is `None` if the controller ignores audit objects.
    pub(super) fn new(imported: Option<v1::ImportedAccess>, is_store_empty: bool) -> Self {
        let imported = imported.unwrap_or_else(|| v1::ImportedAccess {
            skipped: Vec::from_iter(
                (!is_store_empty).then(|| "the controller must be upgraded first".to_owned()),
            ),
            ..Default::default()
        });
        imported.into()
    }

    pub(super) fn require_complete(&self) -> Result<()> {
        if self.skipped.is_empty() {
            return Ok(());
        }
        let text = format!(
            "the users, approval rules and audit log were not imported completely: {}",
            self.skipped.join("; ")
        );
        Err(findings(text).with_hint("the backups were imported; fix the cause, then repeat the command"))
    }

    pub(super) fn text(&self) -> String {
        let mut text = String::new();
        if self.audit_records > 0 || self.drill_reports > 0 {
            text += &format!(
                "Imported {} and {}; see `holdfastctl audit logs`.\n",
                count_of(self.audit_records, "audit record"),
                count_of(self.drill_reports, "drill report")
            );
        }
        let Some(as_of) = &self.users_as_of else {
            return text
                + "The store has no users or approval rules of an earlier controller; check `holdfastctl user list` and `approve`.\n";
        };
        if !self.revoked_users.is_empty() {
            text += &format!(
                "Revoked, because this store shows that their access had ended: {}\n",
                self.revoked_users.join(", ")
            );
        }
        if !self.suspended_users.is_empty() {
            text += &format!(
                "These users are suspended, because they may have been revoked after {as_of}. Import the other stores \
                 first. Then, for each user who should still have access:\n"
            );
        }
        for name in &self.suspended_users {
            text += &format!("  holdfastctl user reissue {name} --out {name}\n");
        }
        if self.approvals_enabled {
            text += "Two-person approval is enabled, because the store's copy of the rules requires it. `holdfastctl status` shows whether you are exempt for the recovery.\n";
        }
        text
    }
}
