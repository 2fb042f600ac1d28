//! The packet filter of a host, in the text forms of `nft` and `iptables-save`.

use crate::File;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Parts of the names of the tables, chains and interfaces whose rules a program maintains itself.
const TRANSIENT: [&str; 17] = [
    "DOCKER",
    "docker",
    " br-",
    "f2b-",
    "KUBE-",
    "kube-proxy",
    "CNI-",
    "NETAVARK",
    "netavark",
    "LIBVIRT",
    "libvirt",
    " ts-",
    "crowdsec",
    "CROWDSEC",
    "sshguard",
    "lxd",
    "incus",
];
/// Docker leaves this chain to the administrator.
const DOCKER_USER_CHAIN: [&str; 2] = [":DOCKER-USER ", "-A DOCKER-USER "];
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
        let is_saved_by_iptables = |name: &str| {
            let (saved, name) = match name.split_once(' ') {
                Some(("ip", name)) => (iptables, name),
                Some(("ip6", name)) => (ip6tables, name),
                _ => return false,
            };
            saved.lines().any(|line| line.strip_prefix('*') == Some(name))
        };
        nftables.retain(|table| !is_saved_by_iptables(&table.name) && !is_transient(&table.name));
        let rules = Self {
            nftables,
            iptables: permanent_lines(iptables),
            ip6tables: permanent_lines(ip6tables),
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

    /// Rules that empty each table of these that none of `others` has.
    pub fn emptied_except(&self, others: &[&Self]) -> Self {
        let is_other = |table: &&Table| {
            others
                .iter()
                .flat_map(|other| &other.nftables)
                .any(|other| other.name == table.name)
        };
        let deleted = self.nftables.iter().filter(|table| !is_other(table));
        let emptied = |text: fn(&Self) -> &String| {
            let mut is_selected = false;
            let mut emptied = String::new();
            for line in text(self).lines() {
                if line.starts_with('*') {
                    is_selected = !others
                        .iter()
                        .any(|other| text(other).lines().any(|own| own == line));
                }
                if is_selected && !line.starts_with('-') {
                    emptied.extend([&line.replace(" DROP ", " ACCEPT "), "\n"]);
                }
            }
            emptied
        };
        Self {
            nftables: deleted
                .map(|table| Table {
                    name: table.name.clone(),
                    text: String::new(),
                })
                .collect(),
            iptables: emptied(|rules| &rules.iptables),
            ip6tables: emptied(|rules| &rules.ip6tables),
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

fn is_transient(line: &str) -> bool {
    TRANSIENT.iter().any(|part| line.contains(part))
}

/// The output of `iptables-save` without comments, counters and transient rules.
fn permanent_lines(saved: &str) -> String {
    let mut text = String::new();
    for line in saved.lines().filter(|line| !line.starts_with('#')) {
        let without_comment = line.split(" --comment ").next().unwrap_or(line);
        let target = line.rsplit_once(" -j ").map_or("", |(_, target)| target);
        let is_own_chain = DOCKER_USER_CHAIN.iter().any(|start| line.starts_with(start));
        // A leading space lets the names of chains match like those of targets.
        let subject = format!("{} {target}", without_comment.replacen(':', " ", 1));
        if is_transient(&subject) && !is_own_chain {
            continue;
        }
        match line.rsplit_once(" [").filter(|_| line.starts_with(':')) {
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
    fn only_unknown_tables_are_emptied() {
        let rules = Rules::parse(NFT, IPTABLES, "");
        assert!(rules.emptied_except(&[&rules]).is_empty());
        let emptied = rules.emptied_except(&[]);
        assert_eq!(emptied.nft_script(), "table inet site\ndelete table inet site\n");
        assert_eq!(
            emptied.iptables,
            "*filter\n:INPUT ACCEPT [0:0]\n:DOCKER-USER - [0:0]\nCOMMIT\n"
        );
    }

    #[test]
    fn rules_that_accept_everything_are_no_firewall() {
        assert!(Rules::parse("", "*filter\n:INPUT ACCEPT [0:0]\nCOMMIT\n", "").is_empty());
    }
}
