//! Reads the state of systemd's units.

use super::files::entries;
use crate::restore::host::tools::systemctl;
use holdfast_core::Result;
use holdfast_engine::running::UNIT_DIR;
use holdfast_inventory::{ActiveUnit, Units, roles::Role};
use std::{collections::BTreeMap, path::Path};

const PACKAGE_DIRS: [&str; 2] = ["/usr/lib/systemd/system", "/lib/systemd/system"];
const TYPES: [&str; 4] = [".service", ".socket", ".timer", ".path"];
const PROPERTIES: &str = "--property=Id,ActiveState,SubState,Type,DefaultDependencies,FragmentPath,Triggers,TriggeredBy,\
    Listen,WorkingDirectory,StateDirectory,EnvironmentFiles,ExecStart,ExecStartPre,InvocationID,After";

/// The output of `systemctl show` for one unit. A property can have several lines.
#[derive(Default)]
pub(in crate::restore::host) struct Properties(String);

/// The properties of units, by name.
pub(in crate::restore::host) type Table = BTreeMap<String, Properties>;

impl Properties {
    pub fn all<'p>(&'p self, key: &'p str) -> impl Iterator<Item = &'p str> {
        self.0
            .lines()
            .filter_map(move |line| line.strip_prefix(key)?.strip_prefix('='))
    }

    pub fn get<'p>(&'p self, key: &'p str) -> &'p str {
        self.all(key).next().unwrap_or_default()
    }

    /// The state of the unit, unless it is a job, starts on demand or belongs to the boot process.
    fn as_lasting(&self, is_enabled: bool) -> Option<ActiveUnit> {
        let has_exited = self.get("SubState") == "exited";
        let is_job = self.get("Type") == "oneshot" && !has_exited;
        let is_on_demand = self.get("Type") == "dbus" || !self.get("TriggeredBy").is_empty() || has_exited;
        let is_early = self.get("DefaultDependencies") == "no"
            && Role::of(self.get("Id")) != Role::Firewall
            && !self.is_hand_written();
        let is_lasting = !is_job && !is_early && (is_enabled || !is_on_demand);
        is_lasting.then(|| ActiveUnit {
            is_changing: !matches!(self.get("ActiveState"), "active" | "reloading"),
            has_exited,
            ..ActiveUnit::default()
        })
    }

    /// Whether no package or generator provides the unit.
    pub fn is_hand_written(&self) -> bool {
        let file = Path::new(self.get("FragmentPath"));
        file.is_absolute()
            && !PACKAGE_DIRS
                .iter()
                .chain(&["/run"])
                .any(|dir| file.starts_with(dir))
    }
}

pub(in crate::restore::host) fn show<'u>(units: impl IntoIterator<Item = &'u str>) -> Result<Table> {
    let units = Vec::from_iter(units);
    // Without a unit, `systemctl` would describe the service manager.
    if units.is_empty() {
        return Ok(Table::new());
    }
    let output = systemctl(&[&["show", PROPERTIES, "--"], &units[..]].concat())?;
    let blocks = output.split("\n\n").map(|block| Properties(block.into()));
    Ok(blocks.map(|block| (block.get("Id").to_owned(), block)).collect())
}

/// Returns the units, and the properties of the active ones. `systemctl list-unit-files` would take most of a second.
pub(in crate::restore::host) fn read() -> Result<(Units, Table)> {
    let mut units = Units::default();
    for path in PACKAGE_DIRS
        .iter()
        .chain(&[UNIT_DIR])
        .flat_map(|dir| entries(Path::new(dir)))
    {
        let is_local = path.starts_with(UNIT_DIR);
        if is_local
            && path
                .extension()
                .is_some_and(|suffix| suffix == "wants" || suffix == "requires")
        {
            units
                .enabled
                .extend(entries(&path).iter().filter_map(|link| name_of(link)));
        } else if is_local
            && path
                .read_link()
                .is_ok_and(|target| target == Path::new("/dev/null"))
        {
            units.masked.extend(name_of(&path));
        }
        units.installed.extend(name_of(&path));
    }
    let states = "--state=active,activating,reloading,deactivating,failed";
    let listing = systemctl(&["list-units", states, "--plain", "--full", "--no-legend"])?;
    let mut names = Vec::new();
    for line in listing.lines() {
        // The columns are the name, the load state and the active state.
        let mut columns = line.split_whitespace();
        let Some(name) = columns.next().filter(|name| is_recorded(name)) else {
            continue;
        };
        if columns.nth(1) == Some("failed") {
            units.failed.insert(name.to_owned());
        } else {
            names.push(name);
        }
    }
    let properties = show(names)?;
    for (name, unit) in &properties {
        let lasting = unit.as_lasting(units.enabled.contains(name));
        units.active.extend(lasting.map(|unit| (name.clone(), unit)));
    }
    Ok((units, properties))
}

fn name_of(path: &Path) -> Option<String> {
    let name = path.file_name()?.to_str()?;
    is_recorded(name).then(|| name.into())
}

fn is_recorded(unit: &str) -> bool {
    TYPES.iter().any(|suffix| unit.ends_with(suffix)) && Role::of(unit) != Role::Host
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_and_services_on_demand_do_not_last() {
        for (lines, is_enabled, is_lasting) in [
            ("Type=simple SubState=running", false, true),
            ("Type=simple SubState=auto-restart", true, true),
            ("Type=oneshot SubState=start", true, false),
            ("Type=oneshot SubState=exited", true, true),
            ("Type=dbus SubState=running", false, false),
            ("Type=notify SubState=running TriggeredBy=a.socket", false, false),
            (
                "Type=oneshot SubState=exited DefaultDependencies=no Id=apparmor.service",
                true,
                false,
            ),
            (
                "Type=oneshot SubState=exited DefaultDependencies=no Id=nftables.service",
                true,
                true,
            ),
        ] {
            let unit = Properties(lines.replace(' ', "\n")).as_lasting(is_enabled);
            assert_eq!(unit.is_some(), is_lasting, "{lines}");
        }
    }
}
