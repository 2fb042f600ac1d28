//! The agent's ACL user. The hash of its generated password proves that `protect` created it.
//!
//! The user is saved by adding one line to a file. `CONFIG REWRITE` and `ACL SAVE` would also save unrelated temporary
//! changes, and discard edits that the server has not loaded yet.

use super::admin::Admin;
use crate::{
    error::Result,
    protect::{
        plan::Plan,
        refusal,
        server_file::{ServerFile, has_line, with_lines, without_lines},
    },
    sources::postgres::slot_name,
};
use aws_lc_rs::digest::{SHA256, digest};
use holdfast_core::{ErrorKind, SourceRef};

const RULES: &str = "-@all +info +psync +replconf +acl|list +config|get";

#[derive(Clone)]
pub(super) struct User {
    pub name: String,
    hash: String,
}

impl User {
    pub fn new(source: &SourceRef, password: &str) -> Self {
        Self {
            name: slot_name(source),
            hash: hex::encode(digest(&SHA256, password.as_bytes())),
        }
    }

    /// Adds the steps that create the user and save it in `file`.
    pub fn create(&self, plan: &mut Plan<'_>, admin: &Admin, file: ServerFile) -> Result<()> {
        let name = &self.name;
        let (active, saved) = (admin.users()?.unwrap_or_default(), file.read()?);
        let is_foreign = |line: &str| self.has_name(line) && !self.is_ours(line);
        if has_line(&active, is_foreign) || has_line(&saved, is_foreign) {
            let text = format!("the ACL user {name} exists, and this host has no record of creating it");
            return Err(refusal(
                ErrorKind::Conflict,
                text,
                "delete it, or choose another source name with --name",
            ));
        }
        let definition = format!("{name} on #{} {RULES}", self.hash);
        // The running server validates the rules first, because an invalid line would prevent its next start.
        if !has_line(&active, |line| self.is_ours(line)) {
            let (admin, arguments) = (admin.clone(), format!("SETUSER {definition}"));
            plan.step(format!("Create the ACL user {name}:\n{RULES}"), async move {
                admin.run("ACL", &arguments)
            });
        }
        if !has_line(&saved, |line| self.is_ours(line)) {
            let this = self.clone();
            plan.step(format!("Add that user to {}", file.path.display()), async move {
                // The server may have saved the user in the meantime, and it rejects duplicates.
                file.edit(|content| {
                    with_lines(
                        &without_lines(content, |line| this.is_ours(line)),
                        &format!("user {definition}"),
                    )
                })
            });
        }
        Ok(())
    }

    /// Adds the steps that delete the user from the server, if it is running, and from `file`.
    pub fn remove(self, plan: &mut Plan<'_>, admin: Option<Admin>, file: ServerFile) -> Result<()> {
        let name = &self.name;
        if let Some(admin) = admin {
            let active = admin.users()?.ok_or_else(|| {
                refusal(
                    ErrorKind::Denied,
                    "the server does not permit ACL LIST",
                    "specify an administrator with --user and --password-file",
                )
            })?;
            if has_line(&active, |line| self.is_ours(line)) {
                let arguments = format!("DELUSER {name}");
                plan.step(format!("Delete the ACL user {name}"), async move {
                    admin.run("ACL", &arguments)
                });
            } else if has_line(&active, |line| self.has_name(line)) {
                plan.note(format!(
                    "The ACL user {name} is kept, because it does not have the agent's password."
                ));
            }
        }
        if file.path.exists() && has_line(&file.read()?, |line| self.is_ours(line)) {
            plan.step(
                format!("Remove the user {name} from {}", file.path.display()),
                async move { file.edit(|content| without_lines(content, |line| self.is_ours(line))) },
            );
        }
        Ok(())
    }

    fn has_name(&self, line: &str) -> bool {
        let mut words = line.split_whitespace().map(|word| word.trim_matches(['"', '\'']));
        words.next().is_some_and(|word| word.eq_ignore_ascii_case("user")) && words.next() == Some(&self.name)
    }

    fn is_ours(&self, line: &str) -> bool {
        self.has_name(line) && line.contains(&self.hash)
    }
}
