//! Makes the changes of `protect` in Patroni's dynamic configuration, which all nodes keep.
//!
//! Patroni overwrites `pg_hba.conf`, and drops the slots that it does not know. `ALTER SYSTEM` would override its
//! settings on one node.

mod ctl;

use super::{admin::Admin, role::admits};
use crate::{
    detect::{self, PATRONI_FILE, PostgresServer},
    source::patroni::marker,
};
use ctl::Ctl;
use holdfast_core::{Result, fault};
use holdfast_engine::{
    detect::small_text,
    setup::protect::{conflict, host::real_path, plan::Plan, record::MARKER_PREFIX},
};
use holdfast_net::retry::Backoff;
use serde_json::{Value, json};
use std::{
    net::{SocketAddr, ToSocketAddrs as _, UdpSocket},
    path::{Path, PathBuf},
    time::Duration,
};

/// A part of the header of the files that Patroni writes.
const HEADER: &str = "overwritten by Patroni";
const SLOTS: &str = "/ignore_slots";
const RULES: &str = "/postgresql/pg_hba";
const PARAMETERS: &str = "/postgresql/parameters";
const LIMIT: &str = "/postgresql/parameters/max_slot_wal_keep_size";
/// How long Patroni may take to apply a change. It checks for one every `loop_wait` seconds, by default 10.
const APPLY_TIMEOUT: Duration = Duration::from_secs(60);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Patroni passes this setting as an argument. A copy of its data directory has its files, but not this.
const IS_STARTED_BY_PATRONI: &str =
    "SELECT source = 'command line' FROM pg_settings WHERE name = 'cluster_name'";

/// The Patroni that manages a server.
pub(super) struct Patroni {
    /// Its `patronictl`, or why that cannot be used.
    ctl: std::result::Result<Ctl, String>,
    cache: PathBuf,
    config: Value,
    /// The URL of this node's REST API, if it is known.
    pub url: Option<String>,
    pub edit: Edit,
}

/// A change to the dynamic configuration.
#[derive(Default)]
pub(super) struct Edit {
    /// The slot that Patroni must not drop.
    pub slot: Option<String>,
    /// The slots of remote sources that Patroni must not drop. Each gets its marker too.
    pub remote_slots: Vec<String>,
    /// The lines for the top of `pg_hba`.
    pub rules: Vec<String>,
    /// The value of `max_slot_wal_keep_size`.
    pub limit: Option<String>,
    /// The roles whose slots and lines are no longer needed.
    pub obsolete: Vec<String>,
}

/// Adds the step that lists `kept` in Patroni's `ignore_slots` and removes `obsolete`, if one of the hosts and ports is a
/// server that Patroni manages on this host. Otherwise, the check of each source asks for the change.
pub async fn update_ignored_slots(
    plan: &mut Plan<'_>,
    addresses: &[(String, u16)],
    kept: Vec<String>,
    obsolete: Vec<String>,
) -> Result<()> {
    if kept.is_empty() && obsolete.is_empty() {
        return Ok(());
    }
    for server in detect::postgres().found {
        if addresses.iter().any(|(host, port)| is_at(&server, host, *port))
            && let Some(ctl) = Ctl::of(&server)
            && let Ok(config) = ctl.show_config().await
        {
            let patroni = Patroni {
                ctl: Ok(ctl),
                cache: server.data_dir.join(PATRONI_FILE),
                config,
                url: None,
                edit: Edit {
                    remote_slots: kept,
                    obsolete,
                    ..Edit::default()
                },
            };
            return patroni.apply(plan);
        }
    }
    Ok(())
}

/// Whether a server listens at a host and port.
fn is_at(server: &PostgresServer, host: &str, port: u16) -> bool {
    let is_wildcard = server.addresses.iter().any(|own| own.ip().is_unspecified());
    // A socket can be bound only to an address of this host.
    let is_own = |address: SocketAddr| {
        server.addresses.contains(&address) || (is_wildcard && UdpSocket::bind((address.ip(), 0)).is_ok())
    };
    port == server.port
        && (server.socket_dir.as_deref().map(real_path) == Some(real_path(Path::new(host)))
            || (host, port)
                .to_socket_addrs()
                .is_ok_and(|mut found| found.any(is_own)))
}

impl Patroni {
    pub async fn detect(admin: &Admin, server: &PostgresServer) -> Result<Option<Self>> {
        let cache = server.data_dir.join(PATRONI_FILE);
        let ctl = Ctl::of(server);
        let url = ctl.as_ref().and_then(Ctl::api_url);
        let (ctl, config) = match ctl {
            Some(ctl) => match ctl.show_config().await {
                Ok(config) => {
                    // `protect` may just have changed the configuration on another node. A timeout is no error,
                    // because a node that was created from a backup keeps an old file until the next change.
                    let _ = wait_until_applied(&cache, &config).await;
                    (Ok(ctl), config)
                }
                Err(error) => (Err(error.to_string()), read(&cache)),
            },
            None if cache.exists() && admin.is_true(IS_STARTED_BY_PATRONI).await? => {
                (Err("its process was not found".into()), read(&cache))
            }
            None => return Ok(None),
        };
        let edit = Edit::default();
        Ok(Some(Self {
            ctl,
            cache,
            config,
            url,
            edit,
        }))
    }

    /// Whether Patroni overwrites a `pg_hba.conf`.
    pub fn writes(&self, hba_file: &Path) -> bool {
        let has_rules = !list(&self.config, RULES).is_empty() || self.has_local_rules();
        has_rules && small_text(hba_file).contains(HEADER)
    }

    fn has_local_rules(&self) -> bool {
        match &self.ctl {
            Ok(ctl) => ctl.local_setting(RULES).is_some(),
            Err(_) => list(&self.config, RULES).is_empty(),
        }
    }

    /// Whether `protect` has added lines to the file itself, which the next restart removes.
    pub fn would_remove_lines(hba_file: &Path) -> bool {
        small_text(hba_file)
            .split_once(HEADER)
            .is_some_and(|(top, _)| top.contains(MARKER_PREFIX))
    }

    /// Adds lines to the edit. Fails if the node's own configuration overrides the cluster's.
    pub fn add_rules(&mut self, rules: &[String], marker: &str) -> Result<()> {
        if self.has_local_rules() {
            let file = self.ctl.as_ref().ok().and_then(|ctl| ctl.config.as_ref());
            let file = file.map_or_else(
                || "its configuration file".into(),
                |file| file.display().to_string(),
            );
            return Err(conflict(
                format!("Patroni writes pg_hba.conf from {file}, which does not admit the agent"),
                format!(
                    "on every node, add these lines at the top of postgresql.pg_hba in that file and reload Patroni; then \
                     repeat this command:\n- {}",
                    rules.join("\n- ")
                ),
            ));
        }
        self.edit.rules = rules.iter().map(|rule| format!("{rule} # {marker}")).collect();
        Ok(())
    }

    /// Adds the step that makes the edit, unless the configuration already has it.
    pub fn apply(self, plan: &mut Plan<'_>) -> Result<()> {
        let Self {
            ctl,
            cache,
            config,
            edit,
            ..
        } = self;
        let changes = describe(&config, &edit.patch(&config));
        if changes.is_empty() {
            return Ok(());
        }
        let ctl = ctl.map_err(|reason| {
            conflict(
                format!(
                    "Patroni manages this server, but its configuration cannot be changed from here: {reason}"
                ),
                format!(
                    "make these changes with `patronictl edit-config`, and repeat this command:\n{changes}"
                ),
            )
        })?;
        let text = format!("Change Patroni's configuration for all nodes, without a restart:\n{changes}");
        plan.step(text, async move {
            // A list can only be replaced, so start from its current items.
            ctl.edit_config(&edit.patch(&ctl.show_config().await?)).await?;
            wait_until_applied(&cache, &ctl.show_config().await?).await
        });
        Ok(())
    }
}

impl Edit {
    /// The settings that differ from `config` after the edit.
    fn patch(&self, config: &Value) -> Value {
        let (mut slots, mut rules) = (list(config, SLOTS), list(config, RULES));
        let mut patch = json!({});
        let has_marker = |slot: &str| {
            config
                .pointer(&format!("{PARAMETERS}/{}", marker(slot)))
                .is_some()
        };
        for name in &self.remote_slots {
            if slots.iter().all(|slot| slot["name"] != **name) {
                slots.push(json!({"name": name}));
            }
            if !has_marker(name) {
                patch["postgresql"]["parameters"][marker(name)] = json!("on");
            }
        }
        for role in &self.obsolete {
            if has_marker(role) {
                patch["postgresql"]["parameters"][marker(role)] = Value::Null;
            }
            slots.retain(|slot| slot["name"] != **role);
            rules.retain(|rule| !rule.as_str().is_some_and(|line| admits(line, role)));
        }
        if let Some(name) = self
            .slot
            .as_ref()
            .filter(|name| slots.iter().all(|slot| slot["name"] != ***name))
        {
            slots.push(json!({"name": name, "type": "physical"}));
        }
        rules.retain(|rule| self.rules.iter().all(|new| rule != new));
        rules.splice(..0, self.rules.iter().map(|rule| json!(rule)));
        if slots != list(config, SLOTS) {
            patch["ignore_slots"] = slots.into();
        }
        if rules != list(config, RULES) {
            patch["postgresql"]["pg_hba"] = rules.into();
        }
        if let Some(limit) = self
            .limit
            .as_ref()
            .filter(|limit| config.pointer(LIMIT) != Some(&json!(limit)))
        {
            patch["postgresql"]["parameters"]["max_slot_wal_keep_size"] = json!(limit);
        }
        patch
    }
}

/// Lists the items that a patch adds and removes. The others are omitted, because they can contain passwords.
fn describe(config: &Value, patch: &Value) -> String {
    let key = |pointer: &str| pointer[1..].replace('/', ".");
    let parameters = patch.pointer(PARAMETERS).and_then(Value::as_object);
    let mut lines = Vec::from_iter(parameters.into_iter().flatten().map(|(name, value)| match value {
        Value::Null => format!("remove {}.{name}", key(PARAMETERS)),
        _ => format!("set {}.{name} to {value}", key(PARAMETERS)),
    }));
    for pointer in [SLOTS, RULES]
        .into_iter()
        .filter(|pointer| patch.pointer(pointer).is_some())
    {
        let (old, new, count) = (list(config, pointer), list(patch, pointer), lines.len());
        let add = if pointer == RULES {
            "add at the top of"
        } else {
            "add to"
        };
        for (verb, items, others) in [(add, &new, &old), ("remove from", &old, &new)] {
            let changed = items.iter().filter(|item| !others.contains(item));
            lines.extend(changed.map(|item| format!("{verb} {}: {item}", key(pointer))));
        }
        if lines.len() == count {
            lines.push(format!("move the agent's lines to the top of {}", key(pointer)));
        }
    }
    lines.join("\n")
}

fn list(config: &Value, pointer: &str) -> Vec<Value> {
    config
        .pointer(pointer)
        .and_then(Value::as_array)
        .cloned()
        .unwrap_or_default()
}

fn read(cache: &Path) -> Value {
    serde_json::from_str(&small_text(cache)).unwrap_or_default()
}

async fn wait_until_applied(cache: &Path, config: &Value) -> Result<()> {
    let mut backoff = Backoff::within(APPLY_TIMEOUT).at_most(PAUSE_MAX);
    while [SLOTS, RULES, LIMIT]
        .iter()
        .any(|key| read(cache).pointer(key) != config.pointer(key))
    {
        if !backoff.pause().await {
            return Err(fault::timeout(
                "Patroni has not applied its cluster's configuration on this node; see its log",
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edit_keeps_other_items_and_can_be_repeated_and_undone() {
        let original = json!({
            "ignore_slots": [{"type": "logical"}],
            "postgresql": {"pg_hba": ["host all all all ldap ldapbindpasswd=secret"]},
        });
        let edit = Edit {
            slot: Some("holdfast_a".into()),
            rules: vec![format!("local all holdfast_a scram-sha-256 # {MARKER_PREFIX})")],
            limit: Some("64MB".into()),
            ..Edit::default()
        };
        let edited = edit.patch(&original);
        assert_eq!(edited["postgresql"]["pg_hba"][0], edit.rules[0]);
        let text = describe(&original, &edited);
        assert!(text.lines().count() == 3 && !text.contains("secret"), "{text}");
        assert_eq!(edit.patch(&edited), json!({}));
        let undo = Edit {
            obsolete: vec!["holdfast_a".into()],
            ..Edit::default()
        };
        assert_eq!(undo.patch(&edited), original);
    }
}
