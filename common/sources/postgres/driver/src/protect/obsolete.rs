//! Finds the roles and slots that a set-up replaces: those of the agent's former names, and that of the source from
//! whose backup the cluster was restored.

use super::{
    admin::Admin,
    role::{Role, Roles, drop_slot},
};
use crate::source::slot_name;
use holdfast_core::{Result, SourceRef};
use holdfast_engine::{
    detect,
    setup::protect::{
        plan::Plan,
        record::{Origin, Record},
    },
};
use std::path::Path;

/// The backup from which a cluster was restored.
pub(super) struct RestoredFrom {
    pub source: SourceRef,
    start: String,
}

impl RestoredFrom {
    /// Reads the backup's label, which PostgreSQL renames when it starts to recover.
    pub fn read(data_dir: &Path) -> Option<Self> {
        let label = detect::small_text(data_dir.join("backup_label.old"));
        let value = |key: &str| label.lines().find_map(|line| line.strip_prefix(key));
        Some(Self {
            source: value("LABEL: holdfast ")?.parse().ok()?,
            start: value("START WAL LOCATION: ")?.into(),
        })
    }

    /// Records the role that came with the backup. This happens once for each restore, because that source's host may
    /// later return as a standby, and get a new role of the same name.
    pub fn note_in(self, record: &mut Record, roles: &Roles) {
        if record
            .origin
            .as_ref()
            .is_none_or(|origin| origin.backup != self.start)
        {
            let role = slot_name(&self.source);
            record.origin = Some(Origin {
                backup: self.start,
                marker: roles.get(&role).marker,
                role,
            });
        }
    }
}

/// Returns the roles and slots to remove, and adds a note for each one that is kept. `recorded` are the names that the
/// record has used, and `current` is the one that it uses now. The record is updated to list those that remain.
pub(super) async fn find(
    plan: &mut Plan<'_>,
    admin: &Admin,
    roles: &Roles,
    record: &mut Record,
    recorded: &[String],
    current: &str,
) -> Result<Vec<Role>> {
    let (mut obsolete, mut logins) = (Vec::new(), vec![current.to_owned()]);
    for role in (roles.all.iter()).filter(|role| role.name != current && (role.exists || role.has_slot)) {
        let name = &role.name;
        let is_former = roles.belongs_to(role, record, recorded);
        let is_inherited = record.origin.as_ref().is_some_and(|origin| {
            origin.role == *name && origin.marker.is_some() && origin.marker == role.marker
        });
        if is_former && (role.has_slot || !roles.is_on_standby) {
            logins.push(name.clone());
        }
        let is_in_use = role.is_slot_active
            || (!is_former && (role.has_sessions || role.has_slot || roles.has_standbys))
            || admin.may_wait_for(name).await?;
        if (is_former || is_inherited) && !is_in_use && !roles.is_on_standby {
            obsolete.push(role.clone());
        } else if is_former && role.has_slot {
            plan.note(format!("The slot {name} belongs to a former name of this host. It is kept, because it may still be in use. If it is not, it retains WAL until you run: SELECT pg_drop_replication_slot('{name}');"));
        } else if role.can_log_in && (is_former || (record.origin.is_some() && !roles.is_on_standby)) {
            plan.note(format!(
                "The role {name} is kept, because another server or host may use it. If none does, run on the primary: {}",
                roles.removal(role).replace('\n', " ")
            ));
        }
    }
    record.logins = logins;
    Ok(obsolete)
}

/// Adds the steps that remove the slots and roles that [`find`] returned.
pub(super) fn remove(plan: &mut Plan<'_>, admin: &Admin, roles: &Roles, obsolete: &[Role]) {
    for role in obsolete {
        if role.has_slot {
            plan.step(
                format!(
                    "Drop the replication slot {}, which belongs to a former name of this host",
                    role.name
                ),
                drop_slot(admin.clone(), role.name.clone()),
            );
        }
        if role.exists {
            roles.retire(plan, role);
        }
    }
}
