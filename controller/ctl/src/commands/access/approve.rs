//! `approve`: lists, shows and decides requests for two-person approval, and enables or disables the rule.

use crate::{
    cli::ApproveArgs,
    cluster::{Cluster, Control, pages, request_id},
    effects::{
        self, Effect,
        retention::{self, RetentionPreview},
    },
    output::{self, Format, Row, columns},
};
use holdfast_client::row;
use holdfast_core::{Result, escape, escape_lines, fault::not_found, message};
use holdfast_net::status::from_status;
use holdfast_proto::v1;
use serde::Serialize;
use serde_json::json;
use std::sync::atomic::{AtomicBool, Ordering};

pub(crate) async fn run(cluster: &Cluster, args: &ApproveArgs) -> Result<()> {
    let format = args.output.output;
    if args.enable || args.disable {
        return set_rule(cluster, args.enable, args.reads, format).await;
    }
    let (required, items) = list(cluster).await?;
    let Some(id) = args.id else {
        if matches!(format, Format::Table | Format::Wide) {
            for rejection in rejections(cluster).await? {
                message!("{rejection}");
            }
        }
        return print_list(required, read_rule(cluster).await? == Some(true), &items, format);
    };
    let mut row = items.into_iter().find(|row| row.id == id).ok_or_else(|| {
        let text =
            format!("there is no open request {id}; it may have been used or rejected, or it has expired");
        not_found(text).with_hint("holdfastctl approve")
    })?;
    if args.yes || args.reject {
        let request = v1::DecideApprovalRequest {
            request_id: request_id(),
            id,
            approve: args.yes,
        };
        cluster.call(Control::decide_approval, &request).await?;
        row.state = if args.yes { "approved" } else { "rejected" }.into();
        let decided = json!({"id": id, "state": row.state});
        return output::report_as(&decided, format, || {
            let next = match args.yes {
                true if row.action == "content.read" => {
                    format!(" {} can read it for 24 hours.", row.requested_by)
                }
                true => format!(" {} can now repeat the command, once.", row.requested_by),
                false => String::new(),
            };
            format!("Request {id} is {}: {}.{next}\n", row.state, row.operation())
        });
    }
    match format {
        Format::Json | Format::Yaml => {
            row.retention = retention::announce(row.preview_retention(cluster).await);
            output::print(&output::value(&row, format)?)
        }
        Format::Name => output::print(&format!("{id}\n")),
        Format::Table | Format::Wide => {
            let preview = row.preview_retention(cluster).await;
            row.omit_previewed_effects(&preview);
            output::print(&row.text()?)?;
            retention::announce(preview);
            if row.can_approve {
                message!("Next: holdfastctl approve {id} --yes (or --reject)");
            }
            Ok(())
        }
    }
}

/// Returns whether approvals are required, and the open requests.
pub(crate) async fn list(cluster: &Cluster) -> Result<(bool, Vec<ApprovalRow>)> {
    // Every page repeats this flag. It is atomic so that the futures that fetch the pages can share it.
    let required = AtomicBool::new(false);
    let approvals = pages(|after| async {
        let request = v1::ListApprovalsRequest { after };
        let response = cluster
            .control()
            .list_approvals(request)
            .await
            .map_err(from_status)?
            .into_inner();
        required.store(response.required, Ordering::Relaxed);
        Ok((response.approvals, response.next))
    })
    .await?;
    Ok((
        required.into_inner(),
        approvals.into_iter().map(ApprovalRow::from).collect(),
    ))
}

/// Returns a sentence for each of the caller's requests that was rejected recently.
pub(crate) async fn rejections(cluster: &Cluster) -> Result<Vec<String>> {
    let request = v1::ListApprovalsRequest::default();
    let response = cluster.call(Control::list_approvals, &request).await?;
    let sentences = response.rejections.iter().map(|rejection| {
        let operation = format!("{} {}", rejection.action, rejection.object);
        escape(&format!(
            "Your request {} was rejected by {}: {}",
            rejection.id,
            rejection.rejected_by,
            operation.trim_end()
        ))
    });
    Ok(sentences.collect())
}

/// Whether reading backup content needs approval; `None` if the controller does not support that rule.
async fn read_rule(cluster: &Cluster) -> Result<Option<bool>> {
    let request = v1::ListApprovalsRequest::default();
    Ok(cluster
        .call(Control::list_approvals, &request)
        .await?
        .reads_required)
}

fn print_list(required: bool, reads: bool, items: &[ApprovalRow], format: Format) -> Result<()> {
    if matches!(format, Format::Json | Format::Yaml) {
        let list =
            json!({"kind": ApprovalRow::LIST, "required": required, "reads_required": reads, "items": items});
        return output::print(&output::value(&list, format)?);
    }
    if !required {
        message!("Two-person approval is disabled. To enable it: holdfastctl approve --enable");
        return Ok(());
    }
    if reads {
        message!("Reading backup content also requires approval.");
    }
    output::print(&output::rows(items, format)?)
}

async fn set_rule(cluster: &Cluster, required: bool, reads: bool, format: Format) -> Result<()> {
    let request = v1::SetApprovalRuleRequest {
        request_id: request_id(),
        required,
        reads: reads.then_some(required),
    };
    let changed = cluster.call(Control::set_approval_rule, &request).await?.changed;
    output::report_as(&json!({"required": required, "changed": changed}), format, || {
        let when = if changed { "now" } else { "already" };
        let state = if required { "enabled" } else { "disabled" };
        let scope = match (reads, required) {
            (false, _) => "",
            (true, true) => ", including for reads,",
            (true, false) => " for reads",
        };
        format!("Two-person approval{scope} is {when} {state}.\n")
    })
}

row! {
    /// A request in its stable JSON form.
    #[derive(Serialize)]
    pub(crate) struct ApprovalRow {
        id: u64,
        state: String,
        action: String,
        object: String,
        /// A description of the operation's effects.
        effects: Vec<Effect> = effects::approval::describe(&action, &parse_details(&details)),
        pub(crate) details: serde_json::Value = parse_details(&details),
        requested_by: String,
        requested_at: Option<String>,
        approved_by: Option<String>,
        expires_at: Option<String>,
        can_approve: bool,
        /// Set only when a single request is shown.
        #[serde(skip_serializing_if = "Option::is_none")]
        retention: Option<RetentionPreview> = None,
        #[serde(skip)]
        expires_millis: u64 = expires_at,
    }
    from v1::Approval { details }
}

/// Parses the details of a request. Text that is not JSON becomes a string.
fn parse_details(details: &str) -> serde_json::Value {
    serde_json::from_str(details).unwrap_or_else(|_| details.into())
}

impl ApprovalRow {
    /// What retention deletes after the operation.
    pub(crate) async fn preview_retention(&self, cluster: &Cluster) -> Result<Option<RetentionPreview>> {
        retention::of_operation(cluster, &self.action, &self.object, &self.details).await
    }

    /// Removes the effects that the result of [`Self::preview_retention`] states more precisely.
    pub(crate) fn omit_previewed_effects(&mut self, preview: &Result<Option<RetentionPreview>>) {
        let has_preview = matches!(preview, Ok(Some(_)));
        self.effects.retain(|effect| effect.is_shown(has_preview));
    }

    fn operation(&self) -> String {
        escape(format!("{} {}", self.action, self.object).trim_end())
    }

    /// Formats everything that the approval covers. The requester chose parts of the text, so control characters are
    /// escaped.
    fn text(&self) -> Result<String> {
        let state = match &self.approved_by {
            Some(approver) => format!("approved by {approver}"),
            None => self.state.clone(),
        };
        let effects = self
            .effects
            .iter()
            .map(|effect| ["effect     ", &escape(effect.as_str()), "\n"].concat());
        let effects: String = effects.collect();
        Ok(escape_lines(&format!(
            "request    {} ({state})\nrequester  {}\noperation  {}\n{effects}expires    {}\ndetails    {}",
            self.id,
            self.requested_by,
            self.operation(),
            output::short_time(self.expires_millis),
            output::value(&self.details, Format::Json)?
        )))
    }
}

columns! {
    row: ApprovalRow, list = "ApprovalList", name = row.id;

    "ID" => row.name(),
    "STATE" => row.state,
    "REQUESTED BY" => row.requested_by,
    "ACTION" => row.action,
    "OBJECT" => row.object,
    "EXPIRES" => output::short_time(row.expires_millis),
    wide:
    "APPROVED BY" => row.approved_by.clone().unwrap_or_else(|| "-".into()),
}
