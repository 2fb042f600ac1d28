//! Restricts a client to the vaults that it may see. To a limited user, everything in other vaults appears not to
//! exist.

use crate::{
    catalog::{Actor, CatalogView, Page, Queries as _, access::AccessQueries as _},
    error::{Error, Result},
};
use holdfast_core::{JobId, Name, SnapshotId, SourceRef, VaultId};
use holdfast_net::{Identity, Role};
use holdfast_policy::Policy;
use std::collections::BTreeSet;

/// Replaces the name of a source in another vault.
const HIDDEN_SOURCE: &str = "other-vault/hidden";

/// The actor that a client certificate identifies.
pub(crate) fn actor_of(identity: &Identity) -> Actor {
    let name = identity.name.clone();
    match identity.role {
        Role::Admin => Actor::Admin(name),
        Role::User => Actor::User {
            name,
            incarnation: identity.incarnation,
        },
        Role::Agent | Role::Controller => Actor::Agent(name),
    }
}

/// A client's view of the catalog.
pub(crate) struct Scope {
    view: CatalogView,
    /// The visible vaults; empty means all vaults.
    vaults: BTreeSet<VaultId>,
}

impl Scope {
    /// A scope that includes all vaults.
    pub fn all(view: &CatalogView) -> Self {
        Self {
            view: view.clone(),
            vaults: BTreeSet::new(),
        }
    }

    /// A scope that includes one vault.
    pub fn of_vault(view: &CatalogView, vault: VaultId) -> Self {
        Self {
            view: view.clone(),
            vaults: [vault].into(),
        }
    }

    /// The scope of an administrator or a user.
    pub fn of(view: &CatalogView, actor: &Actor) -> Result<Self> {
        match (actor, view.user_of(actor)?) {
            (Actor::Admin(_), _) => Ok(Self::all(view)),
            (_, Some(user)) => Ok(Self {
                view: view.clone(),
                vaults: user.spec.vaults,
            }),
            _ => Err(Error::denied(format!("{actor} is not a valid user"))),
        }
    }

    pub fn is_limited(&self) -> bool {
        !self.vaults.is_empty()
    }

    pub fn has_vault(&self, vault: VaultId) -> bool {
        !self.is_limited() || self.vaults.contains(&vault)
    }

    /// Whether the agent is in a visible vault. An agent's name stays bound to its vault, even after the agent is
    /// deleted.
    pub fn has_agent(&self, name: &Name) -> Result<bool> {
        if !self.is_limited() {
            return Ok(true);
        }
        let agent = self.view.agent(name)?.or(self.view.deleted_agent(name)?);
        Ok(agent.is_some_and(|agent| self.has_vault(agent.vault)))
    }

    pub fn has_source(&self, source: &SourceRef) -> Result<bool> {
        self.has_agent(&source.agent)
    }

    pub fn check_agent(&self, name: &Name) -> Result<()> {
        self.check(self.has_agent(name)?, format_args!("agent {name}"))
    }

    pub fn check_source(&self, source: &SourceRef) -> Result<()> {
        self.check(self.has_source(source)?, format_args!("source {source}"))
    }

    pub fn check_snapshot(&self, id: SnapshotId) -> Result<()> {
        let found = self.view.snapshot(id)?;
        let is_visible = found.is_some_and(|snapshot| self.has_vault(snapshot.vault));
        self.check(is_visible, format_args!("snapshot {id}"))
    }

    pub fn check_job(&self, id: JobId) -> Result<()> {
        let is_visible = match self.view.job(id)? {
            Some(job) => self.has_source(&job.source)?,
            None => false,
        };
        self.check(is_visible, format_args!("job {id}"))
    }

    /// Refuses an object that a limited user cannot see. The error is the same whether the object is in another vault
    /// or does not exist.
    fn check(&self, is_visible: bool, object: std::fmt::Arguments<'_>) -> Result<()> {
        if is_visible || !self.is_limited() {
            return Ok(());
        }
        Err(Error::OutOfScope(object.to_string()))
    }

    /// Returns a function that removes the names of other vaults' sources from a text. Policies are shared between
    /// vaults, and `run_after` can name any source.
    pub fn redactor(&self) -> Result<impl Fn(&str) -> String + use<>> {
        let mut hidden = Vec::new();
        if self.is_limited() {
            for record in self.view.policies()? {
                let policy = Policy::from_json(&record.document).ok();
                if let Some(predecessor) = policy.and_then(|policy| policy.run_after)
                    && !self.has_source(&predecessor)?
                {
                    hidden.push(predecessor.to_string());
                }
            }
        }
        // Longest first, because one name can contain another.
        hidden.sort_by_key(|name| std::cmp::Reverse(name.len()));
        Ok(move |text: &str| {
            let hide = |text: String, name: &String| text.replace(name.as_str(), HIDDEN_SOURCE);
            hidden.iter().fold(text.to_owned(), hide)
        })
    }
}

/// Reads up to `limit` visible records. The page token is the key of the page's last record, so that record must be
/// visible, or the token would reveal it.
pub(crate) fn visible_page<T>(
    after: Option<&[u8]>,
    limit: usize,
    read: impl Fn(Option<&[u8]>, usize) -> Result<Page<T>>,
    is_visible: impl Fn(&T) -> Result<bool>,
) -> Result<Page<T>> {
    let (mut items, mut next) = (Vec::new(), after.map(<[u8]>::to_vec));
    loop {
        // Read only as many records as the page still lacks. The read that fills the page then contains no hidden
        // record.
        let page = read(next.as_deref(), limit - items.len())?;
        for item in page.items {
            if is_visible(&item)? {
                items.push(item);
            }
        }
        next = page.next;
        if next.is_none() || items.len() >= limit {
            return Ok(Page { items, next });
        }
    }
}
