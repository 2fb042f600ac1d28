//! Decides for each table whether a selected transaction is applied to it.
//!
//! A table that is loaded from a copy skips the transactions that the copy contains. A stale table skips all from its
//! first skipped change on, and an unverified replay halts a table where its definition changes.

use super::{Selection, StoredCopy, timeline::Limit};
use crate::changes::note::TableName;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

#[derive(Default)]
struct Rule {
    /// `Some(None)` if no change applies.
    copy: Option<Option<StoredCopy>>,
    stale_from: Option<u64>,
    limit: Option<Limit>,
}

#[derive(Default)]
pub(super) struct Rules {
    /// By the key of the table.
    tables: HashMap<Vec<u8>, Rule>,
    /// The keys of the only tables that are changed.
    only: Option<HashSet<Vec<u8>>>,
    /// The offset after which changes are unverified.
    unverified_after: Option<u64>,
    halted: BTreeMap<Vec<u8>, TableName>,
    /// The offset and the ID of the current transaction.
    transaction: (u64, u32),
    /// The LSN of the latest commit.
    lsn: u64,
}

impl Rules {
    pub fn new(selection: &Selection) -> Self {
        let mut rules = Self::default();
        for (table, copy) in &selection.sources.rows {
            rules.of(table).copy = Some(copy.clone());
        }
        for (table, stale) in &selection.sources.stale {
            rules.of(table).stale_from = Some(stale.offset);
        }
        if let Some(unverified) = &selection.unverified {
            rules.unverified_after = Some(unverified.after.offset);
            for (table, limit) in &unverified.limits {
                rules.of(table).limit = Some(*limit);
            }
        }
        rules
    }

    pub fn restrict(&mut self, tables: &BTreeSet<TableName>) {
        self.only = Some(tables.iter().map(TableName::key).collect());
    }

    pub fn begin(&mut self, offset: u64, xid: u32) {
        self.transaction = (offset, xid);
    }

    pub fn commit(&mut self, lsn: u64) {
        self.lsn = self.lsn.max(lsn);
    }

    /// Whether the current transaction is applied to the table.
    pub fn applies(&mut self, key: &[u8]) -> bool {
        if self.only.as_ref().is_some_and(|only| !only.contains(key)) {
            return false;
        } else if self.tables.is_empty() && self.halted.is_empty() {
            return true;
        }
        let (offset, xid) = self.transaction;
        let Some(rule) = self.tables.get(key) else {
            return !self.halted.contains_key(key);
        };
        let follows = |copy: &StoredCopy| {
            offset > copy.offsets.start && (self.lsn > copy.cut.lsn || !copy.cut.visible.sees(xid))
        };
        if rule
            .copy
            .as_ref()
            .is_some_and(|copy| !copy.as_ref().is_some_and(follows))
            || rule.stale_from.is_some_and(|from| offset >= from)
        {
            return false;
        }
        if rule.limit.is_some_and(|limit| offset >= limit.offset) {
            self.halt_if_unverified(key);
        }
        !self.halted.contains_key(key)
    }

    /// Whether the table's definition changes in the unverified part.
    pub fn has_limit(&self, key: &[u8]) -> bool {
        self.tables.get(key).is_some_and(|rule| rule.limit.is_some())
    }

    pub fn is_unverified(&self) -> bool {
        self.unverified_after
            .is_some_and(|after| self.transaction.0 >= after)
    }

    /// Applies no further change to a table, if the current one is unverified. Returns whether it is.
    pub fn halt_if_unverified(&mut self, key: &[u8]) -> bool {
        if self.is_unverified() {
            self.halt(key);
        }
        self.is_unverified()
    }

    pub fn halt(&mut self, key: &[u8]) {
        if !self.halted.contains_key(key) {
            self.halted.insert(key.to_vec(), TableName::from_key(key));
        }
    }

    /// Skips the changes from the table's limit on instead of halting it, if that limit is the commit at `lsn`.
    pub fn end_at_limit(&mut self, table: &TableName, lsn: u64) {
        let rule = self.of(table);
        if let Some(limit) = rule.limit.filter(|limit| limit.lsn == Some(lsn)) {
            rule.stale_from = Some(limit.offset.min(rule.stale_from.unwrap_or(u64::MAX)));
        }
    }

    pub fn remove_limit(&mut self, table: &TableName) {
        self.of(table).limit = None;
    }

    pub fn halted(&self) -> Vec<TableName> {
        self.halted.values().cloned().collect()
    }

    fn of(&mut self, table: &TableName) -> &mut Rule {
        self.tables.entry(table.key()).or_default()
    }
}
