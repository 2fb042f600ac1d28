//! Decides where each claim of a restore plan gets its contents from.

use super::{
    contents::Contents,
    order,
    plan::{Item, Plan},
};
use crate::{
    claims::Records,
    object::{CLAIMS, VOLUMES},
};
use std::collections::BTreeSet;

/// Attaches the stored contents to their claims. It also removes the volumes that new ones replace, and the claims that
/// the snapshots of other nodes restore.
pub(super) fn assign(plan: &mut Plan, records: &Records, is_drill: bool) {
    let has_workloads = plan
        .items
        .iter()
        .any(|item| !order::is_prerequisite(&item.id.resource));
    let is_claims_only = plan.items.iter().any(|item| item.id.resource == CLAIMS)
        && plan
            .items
            .iter()
            .all(|item| item.id.resource == CLAIMS || item.id.namespace.is_none());
    let mut replaced = BTreeSet::new();
    for mut item in std::mem::take(&mut plan.items) {
        let record = item
            .saved_claim
            .as_ref()
            .and_then(|name| records.claims.get_key_value(name));
        replaced.extend(record.map(|(_, record)| &record.volume));
        match record {
            Some((name, record)) if record.source.is_none() => {
                item.contents = Some(Contents {
                    name: name.clone(),
                    record: record.clone(),
                });
            }
            Some((_, record)) => {
                plan.notes.add(
                    "claims that are restored from the snapshot of another node",
                    &item.id,
                );
                plan.foreign
                    .extend(has_workloads.then(|| (item.id, record.clone())));
                continue;
            }
            // The snapshots of all nodes have this claim, and that with the other objects restores it.
            None if item.id.resource == CLAIMS && is_claims_only && records.has_other_nodes => {
                plan.omitted += 1;
                continue;
            }
            // Nothing would check that its volume is not the original's storage, which the cleanup would then erase.
            None if item.id.resource == CLAIMS && is_drill => {
                plan.omitted += 1;
                plan.notes.add(super::scratch::OMITTED, &item.id);
                continue;
            }
            None if item.id.resource == CLAIMS => plan
                .notes
                .add("claims whose contents are not in the snapshot", &item.id),
            None => {}
        }
        plan.items.push(item);
    }
    let is_omitted = |item: &Item| {
        item.id.resource == VOLUMES
            && (replaced.contains(&item.id.name) || (is_claims_only && records.has_other_nodes))
    };
    let count = plan.items.len();
    plan.items.retain(|item| !is_omitted(item));
    plan.omitted += (count - plan.items.len()) as u64;
}
