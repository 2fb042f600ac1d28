//! The packet filter of a host, in the text forms of `nft` and `iptables-save`.

use crate::{File, roles::is_listed};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The tables of nftables and the chains of iptables that a program maintains itself.
const TRANSIENT_TABLES: &str =
    "docker-bridges f2b-* kube-proxy netavark libvirt_network crowdsec* sshguard lxd incus";
const TRANSIENT_CHAINS: &str = "DOCKER* f2b-* KUBE-* CNI-* NETAVARK* LIBVIRT* ts-* CROWDSEC* sshguard";
/// Docker leaves this chain to the administrator.
const DOCKER_USER_CHAIN: &str = "DOCKER-USER";
/// The chains to which Docker adds rules for its interfaces.
const ROUTING_CHAINS: &str = "FORWARD PREROUTING POSTROUTING";
const DOCKER_INTERFACES: &str = "docker0 docker_gwbridge br-*";
/// The verdicts and statements without which rules change nothing.
const EFFECTS: [&str; 6] = ["drop", "reject", "dnat", "snat", "redirect", "masquerade"];

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Firewall {
    /// The rules in force, which may never have been saved.
    pub rules: Rules,
    /// The configuration from which the firewall's units load rules.
    pub files: Vec<File>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rules {
    /// The tables of nftables that iptables does not manage.
    pub nftables: Vec<Table>,
    pub iptables: String,
    pub ip6tables: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Table {
    /// The family and the name, such as `inet filter`.
    pub name: String,
    pub text: String,
}

impl Rules {
    /// Parses the output of `nft --stateless list ruleset`, `iptables-save` and `ip6tables-save`.
    pub fn parse(nft: &str, iptables: &str, ip6tables: &str) -> Self {
        let mut nftables = Vec::<Table>::new();
        for line in nft.lines() {
            if let Some(name) = line
                .strip_prefix("table ")
                .and_then(|rest| rest.strip_suffix(" {"))
            {
                nftables.push(Table {
                    name: name.into(),
                    text: String::new(),
                });
            }
            // A table with an owner would disappear when `nft` exits.
            let is_omitted = line.starts_with('#') || line.starts_with("\tflags owner");
            if let Some(table) = nftables.last_mut().filter(|_| !is_omitted) {
                table.text.extend([line, "\n"]);
            }
        }
        let iptables = permanent_lines(iptables);
        let ip6tables = permanent_lines(ip6tables);
        nftables.retain(|table| {
            let (family, name) = table.name.split_once(' ').unwrap_or_default();
            let saved = match family {
                "ip" => iptables.as_str(),
                "ip6" => ip6tables.as_str(),
                _ => "",
            };
            !sections(saved).any(|(other, _)| other == name) && !is_listed(TRANSIENT_TABLES, name)
        });
        let rules = Self {
            nftables,
            iptables,
            ip6tables,
        };
        let has_effect = |word: &str| EFFECTS.iter().any(|effect| effect.eq_ignore_ascii_case(word));
        if rules.words().any(has_effect) {
            rules
        } else {
            Self::default()
        }
    }

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The input of `nft -f` that replaces the tables in one transaction.
    pub fn nft_script(&self) -> String {
        let script = |Table { name, text }: &Table| format!("table {name}\ndelete table {name}\n{text}");
        self.nftables.iter().map(script).collect()
    }

    /// The rules to load, so that these become `wanted`. A table that is already right is omitted, because loading it would
    /// disturb the program that manages it. Other tables are emptied, unless `kept` has them.
    pub fn changes_to(&self, wanted: &Self, kept: &Self) -> Self {
        let is_known = |name: &str| {
            wanted
                .nftables
                .iter()
                .chain(&kept.nftables)
                .any(|other| other.name == name)
        };
        let unknown = self.nftables.iter().filter(|table| !is_known(&table.name));
        let deleted = unknown.map(|table| Table {
            name: table.name.clone(),
            text: String::new(),
        });
        let changed = wanted
            .nftables
            .iter()
            .filter(|table| !self.nftables.contains(table));
        let changes = |text: fn(&Self) -> &String| {
            let is_known = |name: &str| {
                sections(text(wanted))
                    .chain(sections(text(kept)))
                    .any(|(other, _)| other == name)
            };
            let unknown = sections(text(self)).filter(|(name, _)| !is_known(name));
            let chains = unknown
                .flat_map(|(_, section)| section.split_inclusive('\n'))
                .filter(|line| !line.starts_with('-'));
            let emptied = chains.map(|line| line.replace(" DROP ", " ACCEPT "));
            let changed =
                sections(text(wanted)).filter(|section| !sections(text(self)).any(|own| own == *section));
            emptied
                .chain(changed.map(|(_, section)| section.to_owned()))
                .collect()
        };
        Self {
            nftables: deleted.chain(changed.cloned()).collect(),
            iptables: changes(|rules| &rules.iptables),
            ip6tables: changes(|rules| &rules.ip6tables),
        }
    }

    /// The names, addresses and keywords in the rules.
    pub fn words(&self) -> impl Iterator<Item = &str> {
        let tables = self.nftables.iter().map(|table| &table.text);
        let texts = tables.chain([&self.iptables, &self.ip6tables]);
        texts.flat_map(|text| text.split(|char: char| char.is_whitespace() || "\",;{}/".contains(char)))
    }

    /// Each rule and policy, after the names of its table and chain. The elements of sets are omitted, because they change.
    pub fn lines(&self) -> BTreeSet<String> {
        let mut lines = BTreeSet::new();
        for table in &self.nftables {
            let mut chain = None;
            for line in table.text.lines() {
                if line == "\t}" {
                    chain = None;
                } else if let Some(chain) = chain {
                    lines.insert(format!("{} {chain}: {}", table.name, line.trim()));
                } else {
                    chain = line
                        .strip_prefix("\tchain ")
                        .and_then(|rest| rest.strip_suffix(" {"));
                }
            }
        }
        for (program, text) in [("iptables", &self.iptables), ("ip6tables", &self.ip6tables)] {
            let mut table = "";
            for line in text.lines() {
                table = line.strip_prefix('*').unwrap_or(table);
                if line.starts_with('-') || (line.starts_with(':') && line.contains(" DROP")) {
                    lines.insert(format!("{program} {table}: {line}"));
                }
            }
        }
        lines
    }
}

/// The name and the text of each table in the output of [`permanent_lines`].
fn sections(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let sections = text.split_inclusive("\nCOMMIT\n");
    sections.filter_map(|section| Some((section.lines().next()?.strip_prefix('*')?, section)))
}

/// Whether a line of `iptables-save` declares a chain or a rule that a program maintains itself.
fn is_transient(line: &str) -> bool {
    let words = Vec::from_iter(line.trim_start_matches(':').split(' '));
    let values = |options: &'static [&'static str]| {
        words
            .windows(2)
            .filter(|pair| options.contains(&pair[0]))
            .map(|pair| pair[1])
    };
    let chain = values(&["-A"])
        .chain(words.first().copied())
        .next()
        .unwrap_or_default();
    let has_docker_interface = values(&["-i", "-o"]).any(|name| is_listed(DOCKER_INTERFACES, name));
    (is_listed(TRANSIENT_CHAINS, chain) && chain != DOCKER_USER_CHAIN)
        || values(&["-j", "-g"]).any(|target| is_listed(TRANSIENT_CHAINS, target))
        || values(&["--match-set"]).any(|set| is_listed(TRANSIENT_TABLES, set))
        || (is_listed(ROUTING_CHAINS, chain) && has_docker_interface)
}

/// The output of `iptables-save` without comments, counters, transient rules, and tables that it cannot show completely.
fn permanent_lines(saved: &str) -> String {
    let comments = saved
        .lines()
        .filter_map(|line| line.strip_prefix("# Table `")?.split_once('\''));
    let incomplete = BTreeSet::from_iter(comments.map(|(table, _)| table));
    let mut text = String::new();
    let mut table = "";
    for line in saved
        .lines()
        .filter(|line| !line.starts_with('#') && !is_transient(line))
    {
        table = line.strip_prefix('*').unwrap_or(table);
        match line.rsplit_once(" [").filter(|_| line.starts_with(':')) {
            _ if incomplete.contains(table) => {}
            Some((chain, _counters)) => text.extend([chain, " [0:0]\n"]),
            None => text.extend([line, "\n"]),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const NFT: &str = "table inet site {\n\tflags owner\n\tset banned {\n\t\telements = { 192.0.2.9 }\n\t}\n\n\
        \tchain input {\n\t\ttype filter hook input priority filter; policy drop;\n\t\tiifname \"eth0\" accept\n\t}\n}\n\
        # Warning: table ip filter is managed by iptables-nft\ntable ip filter {\n}\ntable inet f2b-table {\n}\n";
    const IPTABLES: &str = "# Generated on Monday\n*filter\n:INPUT DROP [4:200]\n:DOCKER - [0:0]\n:DOCKER-USER - [0:0]\n\
        :ts-input - [0:0]\n-A INPUT -j ts-input\n-A FORWARD -o docker0 -j DOCKER\n-A FORWARD -j DOCKER-USER\n\
        -A DOCKER-USER -i eth0 -j DROP\n-A INPUT -m comment --comment \"docker api\" -j REJECT\nCOMMIT\n";

    #[test]
    fn only_the_administrators_rules_are_recorded_and_each_only_once() {
        let rules = Rules::parse(NFT, IPTABLES, "");
        assert_eq!(
            Vec::from_iter(rules.lines()),
            [
                "inet site input: iifname \"eth0\" accept",
                "inet site input: type filter hook input priority filter; policy drop;",
                "iptables filter: -A DOCKER-USER -i eth0 -j DROP",
                "iptables filter: -A INPUT -m comment --comment \"docker api\" -j REJECT",
                "iptables filter: :INPUT DROP [0:0]",
            ]
        );
        let script = rules.nft_script();
        assert!(
            script.starts_with("table inet site\ndelete table inet site\ntable inet site {\n\tset banned")
        );
        assert!(rules.words().any(|word| word == "eth0") && !rules.iptables.contains("ts-input"));
    }

    #[test]
    fn only_tables_that_differ_are_loaded() {
        let rules = Rules::parse(NFT, IPTABLES, "");
        let none = Rules::default();
        assert!(rules.changes_to(&rules, &none).is_empty() && rules.changes_to(&none, &rules).is_empty());
        assert_eq!(none.changes_to(&rules, &none), rules);
        let emptied = rules.changes_to(&none, &none);
        assert_eq!(emptied.nft_script(), "table inet site\ndelete table inet site\n");
        assert_eq!(
            emptied.iptables,
            "*filter\n:INPUT ACCEPT [0:0]\n:DOCKER-USER - [0:0]\nCOMMIT\n"
        );
        let other_set = Rules::parse(&NFT.replace("192.0.2.9", "192.0.2.8"), IPTABLES, "");
        assert_eq!(other_set.changes_to(&rules, &none).nftables, rules.nftables);
    }

    #[test]
    fn a_table_that_iptables_cannot_show_is_taken_from_nftables() {
        let nft = "table ip filter {\n\tchain input {\n\t\tdrop\n\t}\n}\n";
        let saved = "# Table `filter' contains incompatible base-chains, use 'nft' tool to list them.\n*filter\nCOMMIT\n";
        assert_eq!(
            Vec::from_iter(Rules::parse(nft, saved, "").lines()),
            ["ip filter input: drop"]
        );
    }

    #[test]
    fn the_administrators_rules_may_mention_docker() {
        for line in [
            "-A ufw-user-input -i docker0 -j DROP",
            "-A INPUT -i br-lan -j ACCEPT",
            ":ufw-docker-logging-deny - [0:0]",
        ] {
            assert!(!is_transient(line), "{line}");
        }
    }

    #[test]
    fn rules_that_accept_everything_are_no_firewall() {
        assert!(Rules::parse("", "*filter\n:INPUT ACCEPT [0:0]\nCOMMIT\n", "").is_empty());
    }
}
