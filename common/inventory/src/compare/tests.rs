//! Tests the comparison of two hosts.

use super::*;
use crate::{ActiveUnit, Group, Listener, User, firewall::Rules};

fn host() -> Inventory {
    let mut host = Inventory::default();
    let unit = ActiveUnit {
        needs: [("/srv/shop".into(), None)].into(),
        ..ActiveUnit::default()
    };
    let listener = Listener {
        reach: Reach::Loopback,
        program: "shop".into(),
        unit: Some("shop.service".into()),
    };
    host.units.active.insert("shop.service".into(), unit);
    host.listeners.insert(8000, listener);
    host.packages.requested = ["nginx".into(), "linux-image-amd64".into()].into();
    host.network_names.insert("eth0".into());
    host.firewall.rules = Rules::parse("", "*filter\n-A INPUT -i eth0 -j DROP\nCOMMIT\n", "");
    let rules = ["passwordauthentication no".into(), ROOT_LOGINS[0].into()];
    host.login_rules.insert(SSH_SETTINGS.into(), rules.into());
    host
}

fn accepting(aspects: &[Aspect]) -> Decisions {
    Decisions {
        accept: aspects.iter().copied().collect(),
        ..Decisions::default()
    }
}

#[test]
fn the_same_host_has_no_differences() {
    assert_eq!(
        differences(&host(), &host(), &Decisions::default(), &|_| true),
        []
    );
}

#[test]
fn each_obstacle_needs_its_own_decision() {
    let mut new = host();
    new.network_names = ["ens3".into()].into();
    new.packages.requested.clear();
    new.login_rules
        .insert(SSH_SETTINGS.into(), [ROOT_LOGINS[3].into()].into());
    let found = obstacles(&host(), &new, &Decisions::default());
    let aspects = Vec::from_iter(found.iter().map(|difference| difference.aspect));
    assert_eq!(aspects, [Aspect::Firewall, Aspect::Logins, Aspect::Packages]);
    assert!(found[1].text.ends_with(": passwordauthentication no"));
    assert_eq!(
        found[2].remedy,
        "run there: apt-get update && SYSTEMD_OFFLINE=1 apt-get install -y --no-upgrade nginx && systemctl daemon-reload"
    );
    assert_eq!(obstacles(&host(), &new, &accepting(&aspects[..2])), found[2..]);
}

#[test]
fn a_stopped_application_or_a_wider_port_cannot_be_accepted() {
    let everything = accepting(&Aspect::ALL);
    let mut stopped = host();
    stopped.units.active.clear();
    stopped.listeners.clear();
    stopped.firewall.rules = Rules::default();
    let found = differences(&host(), &stopped, &everything, &|_| false);
    assert_eq!(
        Vec::from_iter(found.iter().map(|found| found.severity)),
        [Severity::Problem, Severity::Accepted]
    );
    assert_eq!(
        found[0].text,
        "shop.service is not running, and no restored source has /srv/shop"
    );

    let mut open = host();
    open.listeners.get_mut(&8000).unwrap().reach = Reach::AllAddresses;
    let found = differences(&host(), &open, &everything, &|_| true);
    assert_eq!(
        (found[0].aspect, found[0].severity, found.len()),
        (Aspect::Firewall, Severity::Problem, 1)
    );
}

/// The texts of the problems that remain if every aspect is accepted.
fn problems(lost: &Inventory, new: &Inventory) -> Vec<String> {
    let mut found = differences(lost, new, &accepting(&Aspect::ALL), &|_| true);
    found.retain(|found| found.severity == Severity::Problem);
    found.into_iter().map(|found| found.text).collect()
}

#[test]
fn unreadable_services_of_the_new_host_cannot_be_accepted() {
    let mut new = host();
    new.unread.insert(Aspect::Services);
    assert_eq!(
        problems(&host(), &new),
        ["the new host's services could not be read"]
    );
    assert!(problems(&new, &new).is_empty());
}

#[test]
fn a_path_of_tmpfiles_must_exist_if_it_did_on_the_lost_host() {
    let mut lost = host();
    lost.environment.temporary_paths = [("/run/shop".into(), true), ("/run/old".into(), false)].into();
    let mut new = lost.clone();
    new.environment.temporary_paths.insert("/run/own".into(), false);
    assert!(problems(&lost, &new).is_empty());
    new.environment.temporary_paths.insert("/run/shop".into(), false);
    assert_eq!(
        problems(&lost, &new),
        ["these paths of /etc/tmpfiles.d are missing: /run/shop"]
    );
}

#[test]
fn a_boot_job_must_not_fail_unless_it_did_on_the_lost_host() {
    let mut lost = host();
    lost.units.enabled.insert("warm.service".into());
    lost.files.push(crate::File {
        path: "/etc/systemd/system/warm.service".into(),
        mode: 0o644,
        user: "root".into(),
        group: "root".into(),
        content: crate::Content::Text(String::new()),
    });
    let mut new = lost.clone();
    new.units.failed = ["warm.service".into(), "own.service".into()].into();
    assert_eq!(problems(&lost, &new), ["warm.service has failed"]);
    assert!(problems(&new, &new).is_empty());
}

#[test]
fn a_standby_counts_if_any_later_backup_of_the_host_has_seen_it() {
    let mut own = host();
    own.replicas = Some(Vec::new());
    let mut newest = host();
    newest.standbys.insert("postgres".into(), vec!["db2".into()]);
    assert_eq!(standbys("postgres", Some(&own), Some(&own)), None);
    assert_eq!(standbys("other", Some(&own), Some(&newest)), None);
    let found = standbys("postgres", Some(&own), Some(&newest)).unwrap();
    assert_eq!(found.text, "its standby may have been promoted (db2)");
}

#[test]
fn only_the_memberships_of_local_users_can_be_missing() {
    let mut lost = host();
    lost.users = ["ann", "bob"].map(|name| (name.into(), User::default())).into();
    let group = |members: &[&str]| Group {
        id: 50,
        members: members.iter().map(ToString::to_string).collect(),
    };
    let mut new = lost.clone();
    lost.groups
        .insert("staff".into(), group(&["ann", "bob", "remote"]));
    new.groups.insert("staff".into(), group(&["ann"]));
    let remedies = Vec::from_iter(accounts(&lost, &new).into_iter().map(|found| found.remedy));
    assert_eq!(remedies, ["run there: usermod -aG staff bob"]);
}

#[test]
fn without_an_inventory_every_aspect_needs_a_decision() {
    assert_eq!(undecided(None, &accepting(&[Aspect::Logins])).len(), 4);
    let mut lost = host();
    assert_eq!(undecided(Some(&lost), &Decisions::default()), []);
    lost.unread.insert(Aspect::Firewall);
    assert_eq!(undecided(Some(&lost), &Decisions::default()), [Aspect::Firewall]);
}
