//! Reads the release and the packages of a host of the Debian or Red Hat family.

use super::files::expand;
use crate::restore::host::tools;
use holdfast_core::{Result, fault};
use holdfast_engine::detect::small_text;
use holdfast_inventory::{Inventory, PackageFormat, Packages};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

/// Each package is followed by its configuration files, on lines that start with a space.
const DPKG_FORMAT: &str =
    "${db:Status-Status}\t${Package}\t${Priority}\t${Pre-Depends},${Depends}\n${Conffiles}\n";
const RPM_FORMAT: &str = "%{NAME}\t[%{PROVIDENAME} ]\t[%{REQUIRENAME} ]\n";
/// `apt-mark` would print the same, but takes most of a second.
const APT_STATES: &str = "/var/lib/apt/extended_states";
const SELINUX_POLICY: &str = "/var/lib/selinux/targeted/active";

/// `packaged_files` receives the configuration files of all packages.
pub(super) fn read(inventory: &mut Inventory, packaged_files: &mut BTreeSet<PathBuf>) -> Result<()> {
    inventory.release = release(&small_text("/etc/os-release"));
    if Path::new("/etc/debian_version").exists() {
        let listing = tools::run("dpkg-query", &["--show", "--showformat", DPKG_FORMAT])?;
        inventory.packages = debian_packages(&listing, &small_text(APT_STATES));
        let locales = small_text("/etc/locale.gen");
        let locales = locales
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty() && !line.starts_with('#'));
        inventory.packages.locales = locales.map(String::from).collect();
        let files = listing
            .lines()
            .filter_map(|line| line.strip_prefix(" /")?.split(' ').next());
        packaged_files.extend(files.map(|file| Path::new("/").join(file)));
    } else {
        let query = |arguments: &[&str]| {
            tools::run_if_installed(
                "rpm",
                &[&["--query", "--all", "--nodigest", "--nosignature"], arguments].concat(),
            )?
            .ok_or_else(|| fault::unsupported("this host has neither dpkg nor rpm"))
        };
        inventory.packages = rpm_packages(&query(&["--queryformat", RPM_FORMAT])?);
        add_settings(&mut inventory.packages);
        let files = query(&["--configfiles", "--noghost"])?;
        packaged_files.extend(
            files
                .lines()
                .filter(|line| line.starts_with('/'))
                .map(PathBuf::from),
        );
    }
    let is_removed = |file: &&PathBuf| file.starts_with("/etc") && file.symlink_metadata().is_err();
    inventory.packages.removed_files = packaged_files.iter().filter(is_removed).cloned().collect();
    Ok(())
}

fn release(os_release: &str) -> String {
    let value = |key: &str| {
        let value = os_release
            .lines()
            .find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
        value.unwrap_or_default().trim_matches(['"', '\''])
    };
    let major = value("VERSION_ID").split('.').next().unwrap_or_default();
    format!("{} {major}", value("ID")).trim().into()
}

fn debian_packages(listing: &str, apt_states: &str) -> Packages {
    let automatic = apt_states
        .split("\n\n")
        .filter(|record| record.contains("\nAuto-Installed: 1"));
    let automatic =
        BTreeSet::from_iter(automatic.filter_map(|record| record.lines().next()?.strip_prefix("Package: ")));
    let rows = Vec::from_iter(listing.lines().filter_map(
        |line| match Vec::from_iter(line.split('\t'))[..] {
            ["installed", name, priority, dependencies] => Some((name, priority, dependencies)),
            _ => None,
        },
    ));
    let dependencies = rows
        .iter()
        .flat_map(|(_, _, dependencies)| dependencies.split([',', '|', ' ', ':']));
    let dependencies = BTreeSet::from_iter(dependencies);
    let mut packages = Packages::default();
    for (name, priority, _) in rows {
        // Images mark every library of the base system as requested.
        let is_implied = automatic.contains(name) || (name.starts_with("lib") && dependencies.contains(name));
        // The package that depends on it may by now select a later major version.
        let is_server = name
            .strip_prefix("postgresql-")
            .is_some_and(|version| version.parse::<u32>().is_ok());
        if is_server || !(is_implied || priority == "required") {
            packages.requested.insert(name.into());
        } else {
            packages.others.insert(name.into());
        }
    }
    packages
}

/// RPM does not record why a package was installed. Those that no other one requires imply the rest, except for packages that
/// only require each other.
fn rpm_packages(listing: &str) -> Packages {
    let mut providers = BTreeMap::<&str, Vec<&str>>::new();
    let mut capabilities = BTreeMap::new();
    for line in listing.lines() {
        if let [name, provides, requires] = Vec::from_iter(line.split('\t'))[..] {
            for capability in provides.split_whitespace() {
                providers.entry(capability).or_default().push(name);
            }
            capabilities.insert(name, requires);
        }
    }
    let dependencies = |name: &str| {
        let required = capabilities
            .get(name)
            .into_iter()
            .flat_map(|requires| requires.split_whitespace());
        let found = required
            .filter_map(|capability| providers.get(capability))
            .flatten();
        Vec::from_iter(found.copied().filter(|provider| *provider != name))
    };
    let required = BTreeSet::from_iter(capabilities.keys().flat_map(|name| dependencies(name)));
    let mut names = Vec::from_iter(capabilities.keys().copied());
    names.sort_by_key(|name| required.contains(name));
    let mut packages = Packages {
        format: PackageFormat::Rpm,
        ..Packages::default()
    };
    for name in names {
        if packages.others.contains(name) {
            continue;
        }
        packages.requested.insert(name.into());
        let mut pending = dependencies(name);
        while let Some(name) = pending.pop() {
            if !packages.requested.contains(name) && packages.others.insert(name.into()) {
                pending.extend(dependencies(name));
            }
        }
    }
    packages
}

/// Adds the settings of dnf and SELinux on which the packages of the Red Hat family depend.
fn add_settings(packages: &mut Packages) {
    for module in expand("/etc/dnf/modules.d/*.module").iter().map(small_text) {
        let value = |key: &str| {
            module
                .lines()
                .find_map(|line| line.strip_prefix(key))
                .unwrap_or_default()
        };
        if value("state=") == "enabled" {
            packages
                .streams
                .insert(format!("{}:{}", value("name="), value("stream=")));
        }
    }
    let booleans = small_text(Path::new(SELINUX_POLICY).join("booleans.local"));
    let booleans = booleans
        .lines()
        .filter(|line| !line.starts_with('#') && line.contains('='));
    packages.booleans.extend(booleans.map(String::from));
    for line in small_text(Path::new(SELINUX_POLICY).join("ports.local")).lines() {
        if let ["portcon", protocol, port, context] = Vec::from_iter(line.split_whitespace())[..] {
            let label = context.split(':').nth(2).unwrap_or_default();
            packages
                .labelled_ports
                .insert([label, protocol, port].map(String::from));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_is_its_major_version() {
        assert_eq!(
            release("NAME=x\nID=\"rocky\"\nID_LIKE=rhel\nVERSION_ID=\"9.4\"\n"),
            "rocky 9"
        );
    }

    #[test]
    fn dependencies_and_the_base_system_are_not_requested() {
        let listing = "installed\tnginx\toptional\t,libssl3 (>= 3), nginx-common\n /etc/nginx/nginx.conf 0\n\
            installed\tnginx-common\toptional\t,\ninstalled\tlibssl3\toptional\t,\ninstalled\tlibvips42\toptional\t,\n\
            installed\tbash\trequired\t,\nconfig-files\tapache2\toptional\t,\ninstalled\tpostgresql-15\toptional\t,\n";
        let states =
            "Package: nginx-common\nAuto-Installed: 1\n\nPackage: postgresql-15\nAuto-Installed: 1\n";
        let packages = debian_packages(listing, states);
        assert_eq!(
            Vec::from_iter(packages.requested),
            ["libvips42", "nginx", "postgresql-15"]
        );
        assert_eq!(packages.others.len(), 3);

        let packages = rpm_packages(
            "nginx\tnginx config(nginx) \tconfig(nginx) libssl.so \nopenssl-libs\tlibssl.so \t\n",
        );
        assert_eq!(Vec::from_iter(packages.requested), ["nginx"]);
        let packages = rpm_packages("cronie\tcronie \tanacron \nanacron\tanacron \tcronie \n");
        assert_eq!((packages.requested.len(), packages.others.len()), (1, 1));
    }
}
