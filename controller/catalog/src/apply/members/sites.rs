//! The members' sites, the preferred site, and the number of copies that a write requires.

use crate::{
    apply::{Outcome, refuse},
    model::{Roster, SiteChange},
};
use holdfast_core::Name;

pub(super) fn change(roster: &mut Roster, change: &SiteChange) -> Outcome<()> {
    match change {
        SiteChange::Assign { name, site } => assign(roster, name, site),
        SiteChange::Prefer { site } => {
            prefer(roster, site)?;
            roster.home_site = site.clone();
            Ok(())
        }
        SiteChange::FailOver { site } => prefer(roster, site),
        SiteChange::MinCopies { copies } => {
            let (min, max) = (roster.default_copies(), roster.data_voters());
            if copies.is_some_and(|copies| !(min..=max).contains(&copies)) {
                return refuse::invalid(format!(
                    "with the current voters, the number of copies must be between {min} and {max}"
                ));
            }
            roster.required_copies = *copies;
            Ok(())
        }
    }
}

fn assign(roster: &mut Roster, name: &Name, site: &Name) -> Outcome<()> {
    let Some(member) = roster.members.iter_mut().find(|member| member.name == *name) else {
        return refuse::not_found(format!("there is no member {name}"));
    };
    let previous = std::mem::replace(&mut member.site, site.clone());
    // If the previous site has lost its last store, treat the move as a rename: the new site becomes the preferred or
    // home site in its place.
    if !member.is_witness && !roster.has_store_at(&previous) {
        for role in [&mut roster.preferred_site, &mut roster.home_site] {
            if *role == previous {
                *role = site.clone();
            }
        }
    }
    Ok(())
}

fn prefer(roster: &mut Roster, site: &Name) -> Outcome<()> {
    if !roster.has_store_at(site) {
        return refuse::not_found(format!(
            "site {site} has no controller with a store; see `holdfastctl site list`"
        ));
    }
    if roster.is_async_site(site) {
        return refuse::conflict(format!(
            "site {site} has only asynchronous controllers, which can lead only after a forced failover"
        ));
    }
    (roster.preferred_site, roster.return_after) = (site.clone(), 0);
    Ok(())
}

/// Action and object for the audit log.
pub(super) fn describe(change: &SiteChange) -> (&'static str, String) {
    match change {
        SiteChange::Assign { name, site } => ("site.assign", format!("{name} to {site}")),
        SiteChange::Prefer { site } => ("site.prefer", site.to_string()),
        SiteChange::FailOver { site } => ("site.failover", site.to_string()),
        SiteChange::MinCopies { copies } => (
            "site.min-copies",
            copies.map_or_else(|| "auto".into(), |copies| copies.to_string()),
        ),
    }
}
