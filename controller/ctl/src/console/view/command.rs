//! The `holdfastctl` command that is equivalent to a form. It is both shown and parsed, so the form follows its rules.

use crate::{cluster::Cluster, context};
use holdfast_core::{Result, fault::invalid, shell};
use holdfast_restore::shown;
use std::{
    ffi::{OsStr, OsString},
    fmt::Write as _,
    os::unix::ffi::OsStrExt as _,
};

pub(in crate::console) struct CommandLine {
    subcommand: &'static str,
    arguments: Vec<OsString>,
}

impl CommandLine {
    /// Starts a command. The caller has validated the operands, so that none looks like an option.
    pub(in crate::console) fn new(subcommand: &'static str, operands: &[&str]) -> Self {
        Self {
            subcommand,
            arguments: operands.iter().map(OsString::from).collect(),
        }
    }

    /// Adds an option unless its value is empty.
    pub(in crate::console) fn option(&mut self, name: &str, value: impl AsRef<OsStr>) {
        let (mut option, value) = (OsString::from(format!("--{name}")), value.as_ref());
        if value.len() > 1 && value.as_bytes().starts_with(b"-") {
            option.extend([OsStr::new("="), value]);
            self.arguments.push(option);
        } else if !value.is_empty() {
            self.arguments.extend([option, value.to_owned()]);
        }
    }

    pub(in crate::console) fn flag(&mut self, name: &str, is_set: bool) {
        self.arguments.extend(is_set.then(|| format!("--{name}").into()));
    }

    /// Parses the arguments with the subcommand's definition.
    pub(in crate::console) fn parse<A: clap::Args>(&self) -> Result<A> {
        let parser = A::augment_args(clap::Command::new(self.subcommand).no_binary_name(true));
        let parsed = parser
            .try_get_matches_from(&self.arguments)
            .and_then(|matches| A::from_arg_matches(&matches));
        parsed.map_err(|error| {
            // Omit the usage that follows the first paragraph.
            let text = error.to_string();
            invalid(
                text.split("\n\n")
                    .next()
                    .unwrap_or_default()
                    .trim_start_matches("error: "),
            )
        })
    }

    /// The command, quoted for bash or zsh.
    pub(in crate::console) fn text(&self, cluster: &Cluster) -> String {
        let mut words = vec![program(cluster), self.subcommand.to_owned()];
        words.extend(self.arguments.iter().map(|word| quote(word)));
        words.join(" ")
    }
}

/// The start of every command: `holdfastctl`, with `--config-dir` unless the default directory is in use.
pub(in crate::console) fn program(cluster: &Cluster) -> String {
    let dir = &cluster.context.dir;
    if context::directory(None).is_ok_and(|default| default == *dir) {
        return "holdfastctl".into();
    }
    let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.clone());
    format!("holdfastctl --config-dir {}", quote(dir.as_ref()))
}

/// Quotes `word` as one shell word. Bytes that would be invisible, reordered or lost in a web page are written as
/// escapes in `$'…'`.
fn quote(word: &OsStr) -> String {
    let bytes = word.as_bytes();
    let text = shown(bytes);
    if text.as_bytes() == bytes {
        return shell::word(&text);
    }
    let mut quoted = String::from("$'");
    for byte in bytes {
        if shell::is_plain(*byte) || *byte == b' ' {
            quoted.push(char::from(*byte));
        } else {
            let _ = write!(quoted, "\\x{byte:02x}");
        }
    }
    quoted + "'"
}
