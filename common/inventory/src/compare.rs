//! Compares the inventory of a lost host with that of its replacement.

use crate::{
    Inventory, PackageFormat, Packages, Reach,
    roles::{Role, is_host_package},
};
use holdfast_core::{escape, shell};
use holdfast_policy::host_recovery::{Aspect, Decisions};
use serde::Serialize;
use std::{collections::BTreeSet, path::Path};

/// The file whose login rules are the effective settings of the SSH server.
pub const SSH_SETTINGS: &str = "/etc/ssh/sshd_config";
/// The settings of `PermitRootLogin` that restrict it, from the weakest to the strictest.
const ROOT_LOGINS: [&str; 4] = [
    "permitrootlogin without-password",
    "permitrootlogin prohibit-password",
    "permitrootlogin forced-commands-only",
    "permitrootlogin no",
];
/// Maximum length of a command in an [obstacle](obstacles), which must fit into the finding of a run.
const COMMAND_LEN_MAX: usize = 300;

/// A way in which the new host is not the lost one. Its JSON form is stable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Difference {
    pub aspect: Aspect,
    pub severity: Severity,
    pub text: String,
    pub remedy: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    /// The recovery is incomplete.
    Problem,
    /// The administrator has accepted it.
    Accepted,
    /// It is normal for a new host.
    Note,
}

impl Difference {
    pub fn problem(aspect: Aspect, text: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            aspect,
            severity: Severity::Problem,
            text: text.into(),
            remedy: remedy.into(),
        }
    }

    fn note(aspect: Aspect, text: String) -> Self {
        Self {
            severity: Severity::Note,
            ..Self::problem(aspect, text, "")
        }
    }

    fn decided(mut self, decisions: &Decisions) -> Self {
        if decisions.accepts(self.aspect) {
            self.severity = Severity::Accepted;
        }
        self
    }
}

/// Why a database must not be started without a decision. `own` is the inventory of its own snapshot, and `newest` that of
/// its host.
pub fn standbys(source: &str, own: Option<&Inventory>, newest: Option<&Inventory>) -> Option<Difference> {
    let Some(replicas) = own.and_then(|own| own.replicas.as_ref()) else {
        return Some(unknown(Aspect::Standbys));
    };
    let later = newest.and_then(|newest| newest.standbys.get(source));
    let replicas = later.filter(|_| replicas.is_empty()).unwrap_or(replicas);
    let text = format!("its standby may have been promoted ({})", list(replicas));
    (!replicas.is_empty()).then(|| Difference::problem(Aspect::Standbys, text, "check that it has not"))
}

/// What the administrator must do before accepting an aspect that the lost host's backups do not record.
pub fn unknown(aspect: Aspect) -> Difference {
    let (subject, remedy) = match aspect {
        Aspect::Firewall => ("firewall", "set up the new host's firewall"),
        Aspect::Logins => (
            "accounts and login rules",
            "create the accounts, and restrict the logins",
        ),
        Aspect::Standbys => ("standbys and replicas", "check that none has been promoted"),
        Aspect::Packages => ("release and packages", "install them"),
        Aspect::Mounts => ("network file systems", "mount them"),
        Aspect::Services => ("services and crontabs", "name each service with --service"),
    };
    Difference::problem(
        aspect,
        format!("the backups do not record the lost host's {subject}"),
        remedy,
    )
}

/// The aspects of the host as a whole that the backups do not record, and that are not accepted.
pub fn undecided(lost: Option<&Inventory>, decisions: &Decisions) -> Vec<Aspect> {
    let is_unknown = |aspect: &Aspect| lost.is_none_or(|lost| lost.unread.contains(aspect));
    let is_open =
        |aspect: &Aspect| *aspect != Aspect::Standbys && is_unknown(aspect) && !decisions.accepts(*aspect);
    Aspect::ALL.into_iter().filter(is_open).collect()
}

/// The differences that need a decision before anything is restored, because a recovery cannot remove them.
pub fn obstacles(lost: &Inventory, new: &Inventory, decisions: &Decisions) -> Vec<Difference> {
    let mut found = surroundings(lost, new, COMMAND_LEN_MAX);
    found.retain(|difference| !decisions.accepts(difference.aspect));
    found
}

/// All differences after a recovery, security first. `is_restored` tells whether a source has brought a path back.
pub fn differences(
    lost: &Inventory,
    new: &Inventory,
    decisions: &Decisions,
    is_restored: &dyn Fn(&Path) -> bool,
) -> Vec<Difference> {
    let acceptable = (surroundings(lost, new, usize::MAX).into_iter())
        .chain(firewall_rules(lost, new))
        .chain(accounts(lost, new));
    // No decision replaces the comparison of the units and ports, so the new host's must be readable.
    let decide = |difference: Difference| match difference.aspect {
        Aspect::Services => difference,
        _ => difference.decided(decisions),
    };
    let mut found = Vec::from_iter(acceptable.map(decide));
    if !lost.unread.contains(&Aspect::Services) && !new.unread.contains(&Aspect::Services) {
        found.extend(units(lost, new, decisions, is_restored));
        found.extend(listeners(lost, new));
        found.extend(host_names(lost, new));
        found.extend(failed_jobs(lost, new));
        found.extend(temporary_paths(lost, new));
    }
    found.extend(notes(lost, new));
    found.sort_by_key(|difference| (difference.severity, difference.aspect));
    found
}

/// The command that installs the lost host's packages, except for those that `new` has. `None` if there are none.
pub fn install_command(lost: &Inventory, new: Option<&Inventory>) -> Option<String> {
    let none = Packages::default();
    let present = new.map_or(&none, |new| &new.packages);
    let wanted = &lost.packages;
    let mut packages = words(missing_packages(lost, new));
    if wanted.format == PackageFormat::Deb && !packages.is_empty() {
        packages += " && systemctl daemon-reload";
    }
    let program = match wanted.format {
        // Debian's packages start their servers. With this variable, `systemctl` ignores that, and also their reloads.
        PackageFormat::Deb => "apt-get update && SYSTEMD_OFFLINE=1 apt-get install -y --no-upgrade",
        PackageFormat::Rpm => "dnf install -y",
    };
    let mut commands = vec![
        (
            "dnf module enable -y",
            words(wanted.streams.difference(&present.streams)),
        ),
        (program, packages),
        (
            "setsebool -P",
            words(wanted.booleans.difference(&present.booleans)),
        ),
    ];
    for [label, protocol, port] in wanted.labelled_ports.difference(&present.labelled_ports) {
        commands.push((
            "semanage port -a",
            format!("-t {} -p {}", words([label]), words([protocol, port])),
        ));
    }
    let locales = words(wanted.locales.difference(&present.locales));
    if !locales.is_empty() {
        commands.push((
            "printf '%s\\n'",
            format!("{locales} >>/etc/locale.gen && locale-gen"),
        ));
    }
    commands.retain(|(_, arguments)| !arguments.is_empty());
    let commands = Vec::from_iter(
        commands
            .iter()
            .map(|(program, arguments)| format!("{program} {arguments}")),
    );
    (!commands.is_empty()).then(|| commands.join(" && "))
}

fn missing_packages<'l>(lost: &'l Inventory, new: Option<&Inventory>) -> Vec<&'l String> {
    let is_installed = |name: &String| {
        new.is_some_and(|new| new.packages.requested.contains(name) || new.packages.others.contains(name))
    };
    let requested = lost.packages.requested.iter();
    requested
        .filter(|name| !is_installed(name) && !is_host_package(name))
        .collect()
}

fn surroundings(lost: &Inventory, new: &Inventory, command_len_max: usize) -> Vec<Difference> {
    let mut found = Vec::new();
    for aspect in new.unread.difference(&lost.unread) {
        let text = format!("the new host's {aspect} could not be read");
        found.push(Difference::problem(
            *aspect,
            text,
            "see: journalctl -u 'holdfast-restore@*'",
        ));
    }
    let words_in_rules = BTreeSet::from_iter(lost.firewall.rules.words());
    let absent = lost.network_names.difference(&new.network_names);
    let named = Vec::from_iter(absent.filter(|name| words_in_rules.contains(name.as_str())));
    if !named.is_empty() {
        let text = format!(
            "the lost host's firewall names {}, which the new host does not have",
            list(named)
        );
        let remedy = "give the new host those interface names and addresses, or set up its firewall yourself";
        found.push(Difference::problem(Aspect::Firewall, text, remedy));
    }
    found.extend(login_rules(lost, new));
    if lost.release != new.release {
        let text = format!(
            "the lost host ran {}, and the new one runs {}",
            lost.release, new.release
        );
        found.push(Difference::problem(
            Aspect::Packages,
            text,
            "install the same release",
        ));
    } else if let Some(command) = install_command(lost, Some(new)) {
        let remedy = if command.len() <= command_len_max {
            format!("run there: {command}")
        } else {
            "run the command above that installs the packages".into()
        };
        let text = match missing_packages(lost, Some(new)).len() {
            0 => "the new host lacks locales, or settings of dnf or SELinux".into(),
            count => format!("the new host lacks {}", holdfast_core::count_of(count, "package")),
        };
        found.push(Difference::problem(Aspect::Packages, text, remedy));
    }
    let unmounted = unmounted(lost, new, true);
    if !unmounted.is_empty() {
        let text = format!("the lost host had a network file system at {}", list(unmounted));
        found.push(Difference::problem(
            Aspect::Mounts,
            text,
            "mount it on the new host",
        ));
    }
    found
}

fn unmounted(lost: &Inventory, new: &Inventory, is_remote: bool) -> Vec<String> {
    let absent = (lost.mounts.iter())
        .filter(|(path, remote)| **remote == is_remote && !new.mounts.contains_key(*path));
    absent.map(|(path, _)| path.display().to_string()).collect()
}

/// A file that the new host does not have belongs to a program that it does not have either, and admits nobody.
fn login_rules(lost: &Inventory, new: &Inventory) -> Vec<Difference> {
    let mut found = Vec::new();
    for (file, rules) in &lost.login_rules {
        let Some(present) = new.login_rules.get(file) else {
            continue;
        };
        let is_met = |rule: &&String| match ROOT_LOGINS.iter().position(|known| known == rule) {
            // The first two are synonyms.
            Some(0 | 1) => ROOT_LOGINS.iter().any(|other| present.contains(*other)),
            Some(rank) => ROOT_LOGINS[rank..].iter().any(|other| present.contains(*other)),
            None => present.contains(*rule),
        };
        let missing = Vec::from_iter(rules.iter().filter(|rule| !is_met(rule)));
        if missing.is_empty() {
            continue;
        }
        let text = format!(
            "the new host lacks these rules of {}: {}",
            file.display(),
            list(&missing)
        );
        let remedy = if file == Path::new(SSH_SETTINGS) {
            format!(
                "if they admit you, run there: printf '%s\\n' {} >/etc/ssh/sshd_config.d/00-recovered.conf && systemctl try-reload-or-restart {}",
                words(missing),
                if lost.packages.format == PackageFormat::Deb {
                    "ssh"
                } else {
                    "sshd"
                }
            )
        } else {
            "add them if they admit you".into()
        };
        found.push(Difference::problem(Aspect::Logins, text, remedy));
    }
    found
}

fn firewall_rules(lost: &Inventory, new: &Inventory) -> Vec<Difference> {
    if lost.unread.contains(&Aspect::Firewall) || new.unread.contains(&Aspect::Firewall) {
        return Vec::new();
    }
    let before = lost.firewall.rules.lines();
    let after = new.firewall.rules.lines();
    let changes = [
        (
            "lacks these rules of the lost host",
            Vec::from_iter(before.difference(&after)),
        ),
        (
            "has rules that the lost host did not have",
            Vec::from_iter(after.difference(&before)),
        ),
    ];
    let changed = changes.into_iter().filter(|(_, rules)| !rules.is_empty());
    let describe = |(change, rules)| {
        let text = format!("the firewall {change}: {}", list(rules));
        Difference::problem(
            Aspect::Firewall,
            text,
            "check that it admits the application's clients, and no others",
        )
    };
    changed.map(describe).collect()
}

fn accounts(lost: &Inventory, new: &Inventory) -> Vec<Difference> {
    let mut found = Vec::new();
    for name in lost.users.keys().filter(|name| !new.users.contains_key(*name)) {
        let remedy = format!("run there: useradd {}", words([name]));
        found.push(Difference::problem(
            Aspect::Logins,
            format!("the account {name} is missing"),
            remedy,
        ));
    }
    for (group, user) in lost.memberships_missing_from(&new.groups) {
        let remedy = format!("run there: usermod -aG {}", words([group, user]));
        found.push(Difference::problem(
            Aspect::Logins,
            format!("{user} is not in the group {group}"),
            remedy,
        ));
    }
    found
}

fn units(
    lost: &Inventory,
    new: &Inventory,
    decisions: &Decisions,
    is_restored: &dyn Fn(&Path) -> bool,
) -> Vec<Difference> {
    let mut found = Vec::new();
    for name in lost.units.active.keys() {
        let role = Role::of(name);
        let word = words([name]);
        let is_enabled = lost.units.enabled.contains(name);
        let mut start = format!(
            "systemctl {} {word}",
            if is_enabled { "enable --now" } else { "start" }
        );
        if new.units.masked.contains(name) {
            start = format!("systemctl unmask {word} && {start}");
        }
        let lacks = Vec::from_iter(
            lost.lacks_of(name, is_restored)
                .iter()
                .map(|(path, _)| path.display().to_string()),
        );
        let (text, remedy) = match new.units.active.get(name) {
            Some(unit) if unit.is_changing => (
                "is starting or restarting".into(),
                format!("see: journalctl -u {word}"),
            ),
            Some(_) if is_enabled && !new.units.enabled.contains(name) => (
                "does not start at boot".into(),
                format!("run there: systemctl enable {word}"),
            ),
            Some(_) => continue,
            None if decisions.hold.contains(name) => (
                "was not started, because some data is not restored".into(),
                format!("restore that data, and run there: {start}"),
            ),
            None if role == Role::Snap => {
                let snap = name.split('.').nth(1).unwrap_or_default().to_owned();
                (
                    "is not running".into(),
                    format!("run there: snap install {}", words([&snap])),
                )
            }
            None if role == Role::Tunnel => (
                "was not started, because it could cut off your connection".into(),
                format!("run there: {start}"),
            ),
            None if !lacks.is_empty() => (
                format!("is not running, and no restored source has {}", list(lacks)),
                format!("provide that, and run there: {start}"),
            ),
            None => (
                "is not running".into(),
                format!("see `journalctl -u {word}` there, and run: {start}"),
            ),
        };
        let difference = |aspect| Difference::problem(aspect, format!("{name} {text}"), &remedy);
        found.push(match role {
            Role::Firewall => difference(Aspect::Firewall).decided(decisions),
            _ => difference(Aspect::Services),
        });
    }
    found
}

fn listeners(lost: &Inventory, new: &Inventory) -> Vec<Difference> {
    let mut found = Vec::new();
    for (port, listener) in &new.listeners {
        let before = lost.listeners.get(port).map(|listener| listener.reach);
        // The programs that only the new host has are not the recovery's concern.
        let is_recovered = listener
            .unit
            .iter()
            .any(|unit| lost.units.active.contains_key(unit));
        if listener.reach > before.unwrap_or(Reach::Loopback) && (before.is_some() || is_recovered) {
            let text = format!(
                "{} listens on port {port} of {}, unlike on the lost host",
                listener.program, listener.reach
            );
            found.push(Difference::problem(
                Aspect::Firewall,
                text,
                "correct its configuration, or stop it",
            ));
        }
    }
    for (port, listener) in &lost.listeners {
        if new
            .listeners
            .get(port)
            .is_some_and(|now| now.reach >= listener.reach)
        {
            continue;
        }
        let remedy = match &listener.unit {
            // The unit's own difference explains it.
            Some(unit) if lost.units.active.contains_key(unit) && !new.units.active.contains_key(unit) => {
                continue;
            }
            Some(unit) => format!(
                "check whether its configuration names the lost host's address, and see: journalctl -u {}",
                words([unit])
            ),
            None => "start that program, which did not run as a service".into(),
        };
        let text = format!(
            "{} does not listen on port {port} of {}",
            listener.program, listener.reach
        );
        found.push(Difference::problem(Aspect::Services, text, remedy));
    }
    found
}

fn host_names(lost: &Inventory, new: &Inventory) -> Option<Difference> {
    let names = lost.environment.host_names.keys();
    let missing = Vec::from_iter(names.filter(|name| !new.environment.host_names.contains_key(*name)));
    let text = format!(
        "/etc/hosts lacks names that had the lost host's address: {}",
        list(&missing)
    );
    (!missing.is_empty())
        .then(|| Difference::problem(Aspect::Services, text, "add them with the new host's address"))
}

/// The administrator's units that run once at each boot, and have failed only on the new host.
fn failed_jobs(lost: &Inventory, new: &Inventory) -> Vec<Difference> {
    let is_job = |name: &&String| {
        lost.units.enabled.contains(*name)
            && !lost.units.active.contains_key(*name)
            && lost.files.iter().any(|file| file.path.ends_with(name.as_str()))
    };
    let describe = |name: &String| {
        let word = words([name]);
        let remedy = format!("see `journalctl -u {word}` there, and run: systemctl start {word}");
        Difference::problem(Aspect::Services, format!("{name} has failed"), remedy)
    };
    let failed = new.units.failed.difference(&lost.units.failed);
    failed.filter(is_job).map(describe).collect()
}

fn temporary_paths(lost: &Inventory, new: &Inventory) -> Option<Difference> {
    let mut missing = Vec::new();
    for (path, existed) in &lost.environment.temporary_paths {
        if *existed && new.environment.temporary_paths.get(path) == Some(&false) {
            missing.push(path);
        }
    }
    let text = format!("these paths of /etc/tmpfiles.d are missing: {}", list(&missing));
    let remedy = "run there, and correct its errors: systemd-tmpfiles --create";
    (!missing.is_empty()).then(|| Difference::problem(Aspect::Services, text, remedy))
}

fn notes(lost: &Inventory, new: &Inventory) -> Vec<Difference> {
    let mut found = Vec::new();
    let changed = (lost.kept_files.iter()).filter(|(path, digest)| new.kept_files.get(*path) != Some(digest));
    let changed = Vec::from_iter(changed.map(|(path, _)| path.display().to_string()));
    if !changed.is_empty() {
        let text = format!("the new host has kept its own version of {}", list(changed));
        found.push(Difference::note(Aspect::Logins, text));
    }
    let unmounted = unmounted(lost, new, false);
    if !unmounted.is_empty() {
        found.push(Difference::note(
            Aspect::Mounts,
            format!("the lost host had a separate disk at {}", list(unmounted)),
        ));
    }
    found
}

impl std::fmt::Display for Reach {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Loopback => "the loopback address",
            Self::SomeAddresses => "a network address",
            Self::AllAddresses => "all addresses",
        })
    }
}

fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    Vec::from_iter(items.into_iter().map(|item| item.to_string())).join(", ")
}

/// The arguments of a shell command.
fn words<'w>(items: impl IntoIterator<Item = &'w String>) -> String {
    Vec::from_iter(items.into_iter().map(|item| shell::word(&escape(item)))).join(" ")
}

#[cfg(test)]
mod tests;
