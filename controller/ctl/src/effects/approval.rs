//! The effect of an operation that waits for two-person approval, derived from the parameters that the approval covers.

use super::{Coverage, Effect, RELEASE_COMMITS, of_group_or_store, of_policy, of_source};
use holdfast_policy::{Policy, RestoreStep};
use holdfast_recovery::{Operation, RecoveryPlan};
use serde_json::Value;

const REPLACES_FILES: &str =
    "replaces existing files in the target; changes made to them since the backup are lost";
const REPLACES_DATA: &str =
    "replaces existing data on the target server; changes made to it since the backup are lost";

/// Returns one sentence for each effect of the action, or none if this version does not know the action.
pub(crate) fn describe(action: &str, details: &Value) -> Vec<Effect> {
    let (before, after) = (&details["before"], &details["after"]);
    let mut effects = match action {
        "restore.run" => vec![Effect::from(restore(details))],
        "source.put" => source(before, after),
        "policy.put" | "policy.delete" => of_policy(policy(before).as_ref(), policy(after).as_ref()),
        "group.put" | "store.put" => Effect::all(of_group_or_store(before, after)),
        "plan.run" | "plan.resume" => Effect::all(plan(details)),
        "agent.delete" | "agent.replace" => vec![Effect::Other(format!(
            "revokes the host's present agent, which then backs up nothing; if PostgreSQL waits for it, all commits \
             are blocked until you {RELEASE_COMMITS}"
        ))],
        _ => Vec::new(),
    };
    effects.extend(summary(action).map(Effect::from));
    effects
}

fn summary(action: &str) -> Option<&'static str> {
    Some(match action {
        "snapshot.delete" => "deletes the snapshot",
        "snapshot.release" => "ends or shortens the hold, so that the snapshot can be deleted earlier",
        "source.put" => "replaces the source's settings and policy with those under `after`",
        "source.delete" => "stops all backups of the source",
        "source.accept" => {
            "accepts an unusual change, so that retention can delete the snapshots from before it"
        }
        "loss.accept" => "gives up lost data, so that stores delete the old packs that a repair could read",
        "group.put" => "sets the group's members and policy; that policy can expire their existing snapshots",
        "group.delete" => "stops the group's backups; its runs are retained",
        "journal.reset" => "starts a new journal; new changes are not recoverable until the next backup",
        "journal.give-up-tail" => "gives up the WAL that remains in the agent's spool",
        "retention.resume" => "lets retention delete snapshots again",
        "store.put" => "replaces the store's settings with those under `after`",
        "store.delete" => "stops copying to the store; its contents are retained",
        "channel.put" => super::CHANNEL_REPLACED,
        "channel.delete" => super::CHANNEL_REMOVED,
        "store.claim" => "lets this cluster write to and delete from the store",
        "store.prune" => "permanently deletes objects from the store",
        "store.take-over" => "imports snapshots and policies, which changes what retention keeps",
        "gc.run" => "permanently deletes data that garbage collection would otherwise retain",
        "member.remove" | "member.declare-lost" => "stops using the controller and its copy of the data",
        "site.assign" | "site.min-copies" => {
            "changes how many copies a write needs, or where they are stored"
        }
        "plan.put" => "stores the plan; its drills then run without approval",
        "plan.delete" => "deletes the plan with the records of its runs and drills",
        "plan.run" => {
            "executes the plan's commands and restores on your hosts, which can overwrite an application that an earlier \
             run has recovered"
        }
        "plan.resume" => "executes the plan's commands and restores on your hosts",
        "plan.undo" => "executes the plan's undo steps, which may stop the recovered application",
        "user.create" => "gives the requester the credentials of a new user with this role",
        "content.read" => {
            "lets the requester read and restore all backups in the vault, any number of times, for 24 hours"
        }
        "token.create" => {
            "lets a host join; an agent reads its vault, and a controller all vaults, without approval"
        }
        "approval.disable-reads" => "lets everyone with vault keys read backup content without approval",
        "approval.disable" => "lets one administrator perform every destructive operation alone",
        _ => return None,
    })
}

/// Describes what a restore does to its target. A target that is not an absolute path names a server or a command.
fn restore(spec: &Value) -> &'static str {
    let is_server = spec["target"]
        .as_str()
        .is_some_and(|target| !target.starts_with('/'));
    if is_server {
        // For kinds other than files and PostgreSQL, the options are a JSON string.
        let options: Value =
            serde_json::from_str(spec["options"].as_str().unwrap_or_default()).unwrap_or_default();
        let replaces = options["replace"] == true
            || options["keys"]["replace"] == true
            || options["existing"] == "replace";
        return if replaces {
            REPLACES_DATA
        } else {
            "writes into a running server or runs a restore command, which can change existing data"
        };
    }
    if spec["in_place"] != true {
        "writes into a new or empty directory"
    } else if spec.get("tablespaces").is_some() {
        "replaces the PostgreSQL cluster in the target; its transactions after the recovery point are lost"
    } else if spec["options"]["only_missing"] == true {
        "adds missing files to the target, and keeps all existing ones"
    } else if spec["options"]["keep_newer"] == true {
        "replaces existing files in the target, except those that changed after the snapshot"
    } else {
        REPLACES_FILES
    }
}

/// Describes the protection that is lost when a source and its policy change.
fn source(before: &Value, after: &Value) -> Vec<Effect> {
    let [old, new] = [before, after].map(|record| {
        let (kind, settings) = (
            record["spec"]["kind"].as_str(),
            record["spec"]["settings"].as_str(),
        );
        match (kind, settings) {
            (Some(kind), Some(text)) => Some((kind, serde_json::from_str(text).unwrap_or_default())),
            _ => Coverage::of(record).map(|found| (found.kind, found.settings.clone())),
        }
    });
    let mut effects = Vec::new();
    if let (Some(old), Some(new)) = (&old, &new) {
        let [old, new] = [old, new].map(|(kind, settings)| Coverage { kind, settings });
        effects = Effect::all(of_source(old, new));
    }
    effects.extend(of_policy(
        policy(&before["policy"]).as_ref(),
        policy(&after["policy"]).as_ref(),
    ));
    effects
}

fn policy(document: &Value) -> Option<Policy> {
    Policy::from_json(&document.to_string()).ok()
}

/// Describes the steps of a recovery plan that replace data or force a promotion.
fn plan(details: &Value) -> Vec<String> {
    let Ok(plan) = RecoveryPlan::from_stored(&details["plan"].to_string()) else {
        return Vec::new();
    };
    // The options of `plan.run` are at the top level, and those of `plan.resume` under `decision`.
    let options = [details, &details["decision"]["resume"]];
    let is_given = |key: &str| options.iter().any(|given| given[key] == true);
    let skipped: Vec<&str> = options
        .iter()
        .flat_map(|given| super::list(&given["skip"]))
        .collect();
    let mut effects = Vec::new();
    for task in plan
        .tasks()
        .iter()
        .filter(|task| !skipped.contains(&task.name.as_str()))
    {
        let effect = match &task.operation {
            Operation::Restore(step) if is_given("in_place") || any_restore(step, |step| step.in_place) => {
                REPLACES_FILES
            }
            Operation::Restore(step) if any_restore(step, |step| step.replace) => REPLACES_DATA,
            Operation::Promote(step) if step.force || is_given("force") => {
                "promotes a standby even if its primary still accepts writes"
            }
            _ => continue,
        };
        effects.push(format!("step {} {effect}", task.name));
    }
    effects
}

fn any_restore(step: &RestoreStep, test: fn(&RestoreStep) -> bool) -> bool {
    test(step) || step.members.iter().any(test)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn restores_state_whether_they_replace_data() {
        let files =
            |in_place| json!({"target": "/srv", "in_place": in_place, "options": {"overwrite": false}});
        assert_eq!(
            describe("restore.run", &files(true)),
            [Effect::from(REPLACES_FILES)]
        );
        assert!(
            !describe("restore.run", &files(false))[0]
                .as_str()
                .contains("replace")
        );
        let keys = json!({"target": "cache", "options": r#"{"keys": {"replace": true}}"#});
        assert_eq!(describe("restore.run", &keys), [Effect::from(REPLACES_DATA)]);

        let restore = json!({"source": "h/a", "agent": "h", "to": "/srv"});
        let plan =
            json!({"kind": "RecoveryPlan", "name": "p", "steps": [{"name": "files", "restore": restore}]});
        assert_eq!(describe("plan.run", &json!({"plan": plan})).len(), 1);
        let resumed = json!({"plan": plan, "decision": {"resume": {"in_place": true}}});
        assert_eq!(
            describe("plan.resume", &resumed)[0].as_str(),
            format!("step files {REPLACES_FILES}")
        );
    }
}
