//! Runs a restore: writes the objects in order, retries refused ones, and reads everything back.
//!
//! An *item* is an object in the restore plan, and is referred to by its index.

use super::{
    caveats,
    contents::Filler,
    files::Files,
    options::{Existing, Options},
    order,
    owners::{Owners, ServedResources},
    plan::{self, Item, Plan},
    report::{Audience, Report},
    scratch,
    writer::{Action, Writer, is_default_account},
};
use crate::{
    Client,
    error::{Failure, Outcome},
    object::{self, CLAIMS, DEFINITIONS, Identity, VOLUMES},
};
use holdfast_core::{Code, ErrorKind, Result, count_of, fault};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

/// Maximum number of passes over refused objects.
const ROUNDS_MAX: usize = 20;
/// Maximum number of consecutive passes in which no object is accepted.
const IDLE_ROUNDS_MAX: u32 = 3;
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long to wait for all custom resource definitions to become established. The objects of a definition that is not
/// established by then fail.
const ESTABLISH_TIMEOUT: Duration = Duration::from_secs(60);
const ESTABLISH_INTERVAL: Duration = Duration::from_millis(200);
/// How long the Kubernetes controllers get to delete a restored object before it is read back.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// Restores the selected objects or, with `dry_run`, only compares them with the cluster. It deletes nothing but its
/// own helper Pods, and overwrites no volume.
pub fn run(
    client: &Client,
    files: &mut dyn Files,
    options: &Options,
    dry_run: bool,
    audience: Audience,
) -> Result<Report> {
    client.server_version()?;
    let options = &match &options.drill {
        Some(_) if dry_run => return Err(fault::invalid("a drill has no dry run")),
        Some(drill) => drill.prepare(client, files, options)?,
        None => options.clone(),
    };
    let Plan {
        items,
        omitted,
        mut notes,
        required,
        foreign,
        has_contents,
        ..
    } = Plan::new(files, options, audience)?;
    let filler = Filler::plan(client, options, audience, files, &items, &foreign, &mut notes)?;
    // An unreadable webhook that is not selected must not prevent the restore.
    let mutators = plan::pod_mutators(files).unwrap_or_default();
    let volumes = items.iter().filter(|item| item.id.resource == VOLUMES);
    let mut run = RestoreRun {
        writer: Writer {
            client,
            files,
            options,
            owners: Owners::new(items.iter().map(|item| item.uid.as_str())),
            served: ServedResources::default(),
            volumes: volumes.map(|item| item.id.name.clone()).collect(),
            new_sizes: filler.new_sizes(),
            notes,
        },
        items: &items,
        filler,
        audience,
        actions: vec![None; items.len()],
        failures: BTreeMap::new(),
    };
    if options.existing == Existing::Fail {
        run.refuse_existing()?;
    }
    run.note_missing(&required)?;
    if dry_run {
        run.preview()?;
    } else {
        run.write_all().map_err(|error| {
            let option = match options.existing {
                Existing::Fail => " with --existing skip",
                Existing::Skip | Existing::Replace => "",
            };
            let plan_advice = if option.is_empty() {
                ""
            } else {
                audience.plan_advice()
            };
            let message = format!(
                "{error}; the restore is incomplete, so run it again{option} to continue{plan_advice}"
            );
            fault::external(error.kind, message)
        })?;
    }
    run.note_mutators(&mutators);
    run.report(dry_run, omitted, has_contents)
}

/// The state of one restore or dry run.
struct RestoreRun<'r> {
    writer: Writer<'r>,
    items: &'r [Item],
    filler: Filler<'r>,
    audience: Audience,
    /// The action taken for each item.
    actions: Vec<Option<Action>>,
    /// The reason of each failure, by the index of its item.
    failures: BTreeMap<usize, String>,
}

impl RestoreRun<'_> {
    /// Records the outcome of a step, and returns whether it succeeded.
    fn record_outcome(&mut self, index: usize, outcome: Outcome<()>) -> Result<bool> {
        let refusal = match outcome {
            Ok(()) => {
                self.failures.remove(&index);
                return Ok(true);
            }
            Err(Failure::Refused(refusal)) => refusal,
            Err(Failure::Fatal(error)) => return Err(error),
        };
        // The server's message can quote values, so it is shown only to a local user, and never for a Secret.
        let mut reason = refusal.summary;
        if self.audience == Audience::Local
            && self.items[index].id.resource != "secrets"
            && !refusal.message.is_empty()
        {
            reason += &format!(": {}", refusal.message);
        }
        self.failures.insert(index, reason);
        Ok(false)
    }

    /// Notes the required objects that the target lacks. This runs before any write, because a Kubernetes controller
    /// would replace a missing claim or Secret with a new one.
    fn note_missing(&mut self, required: &BTreeSet<Identity>) -> Result<()> {
        for id in required {
            let note = match self.writer.client.find(&id.url()) {
                Ok(Some(_)) => continue,
                Ok(None) if id.namespace.is_some() => {
                    "needed by the restored objects, but neither restored nor in the target"
                }
                Ok(None) => "missing from the target, although the restored objects refer to them",
                Err(Failure::Refused(_)) => "needed by the restored objects, but could not be checked",
                Err(Failure::Fatal(error)) => return Err(error),
            };
            self.writer.notes.add(note, id);
        }
        Ok(())
    }

    /// Notes the mutating webhooks that could not act on the restored Pods. Webhooks cannot be restored before the
    /// workloads, because their own backends are workloads.
    fn note_mutators(&mut self, mutators: &[Identity]) {
        if !self
            .items
            .iter()
            .any(|item| caveats::is_workload(&item.id.resource))
        {
            return;
        }
        for id in mutators {
            let index = self.items.iter().position(|item| item.id == *id);
            match index.and_then(|index| self.actions[index]) {
                Some(Action::Create | Action::Resume) => self.writer.notes.add(caveats::LATE_MUTATOR, id),
                None if matches!(self.writer.client.find(&id.url()), Ok(None)) => {
                    self.writer.notes.add(caveats::MISSING_MUTATOR, id);
                }
                _ => {}
            }
        }
    }

    /// Fails if a namespaced object of the plan already exists in the target, apart from those that every cluster has.
    fn refuse_existing(&self) -> Result<()> {
        let namespaced = self
            .items
            .iter()
            .filter(|item| !item.is_built_in)
            .map(|item| &item.id)
            .filter(|id| id.namespace.is_some());
        for id in namespaced.filter(|id| !is_default_account(id) && !self.filler.fills(id)) {
            let live = self.writer.client.find(&id.url());
            if live
                .map_err(|failure| failure.into_error(&format!("read {id}")))?
                .is_some()
            {
                let message = format!(
                    "{id} already exists, so nothing was restored; use --existing skip or replace{}",
                    self.audience.plan_advice()
                );
                return Err(fault::conflict(message).with_code(Code::NeedsExisting));
            }
        }
        Ok(())
    }

    fn preview(&mut self) -> Result<()> {
        self.filler.preview(&mut self.writer.notes);
        (0..self.items.len()).try_for_each(|index| {
            let outcome = self.preview_item(index);
            self.record_outcome(index, outcome).map(drop)
        })
    }

    /// Determines and notes the action for one item, without writing anything.
    fn preview_item(&mut self, index: usize) -> Outcome<()> {
        let items = self.items;
        let (id, writer) = (&items[index].id, &mut self.writer);
        let (action, saved, _) = writer.inspect(&items[index])?;
        let mut definitions = items.iter().take_while(|item| item.id.resource == DEFINITIONS);
        if action == Action::Create && !definitions.any(|item| item.id.name == id.resource) {
            let served = writer.served.of(writer.client, &id.api_version)?;
            if !served.iter().any(|resource| resource.name == id.resource) {
                let version = holdfast_core::escape(&id.api_version);
                return Err(Failure::refused(format!(
                    "the target does not serve this resource in {version}"
                )));
            }
        }
        match action {
            Action::Create => {
                writer.notes.add_change("would create", id);
                for note in caveats::of(&id.resource, &saved) {
                    writer.notes.add(note, id);
                }
            }
            Action::Replace | Action::Merge | Action::Resume => writer.notes.add_change("would update", id),
            Action::Keep | Action::Omit => {}
        }
        self.actions[index] = Some(action);
        Ok(())
    }

    fn write_all(&mut self) -> Result<()> {
        let items = self.items;
        // The items are sorted into definitions, other prerequisites, workloads and restrictions.
        let definitions_end = items.partition_point(|item| item.id.resource == DEFINITIONS);
        let workloads_start = items.partition_point(|item| order::is_prerequisite(&item.id.resource));
        let restrictions_start = items.partition_point(|item| !order::is_restriction(&item.id.resource));
        self.run_with_retries((0..definitions_end).collect(), Self::write)?;
        self.await_definitions(definitions_end)?;
        self.run_with_retries((definitions_end..workloads_start).collect(), Self::write)?;
        self.fill_claims()?;
        self.run_with_retries((workloads_start..restrictions_start).collect(), Self::write)?;
        self.run_with_retries(self.written_items(0..restrictions_start), Self::complete)?;
        // Restrictions such as admission webhooks come last, because a webhook whose backend is not running refuses all
        // further writes.
        self.run_with_retries((restrictions_start..items.len()).collect(), Self::write)?;
        self.run_with_retries(
            self.written_items(restrictions_start..items.len()),
            Self::complete,
        )?;
        self.read_back()
    }

    /// Fills the new claims. After a failure no workload may be created, because it would start on incomplete data.
    fn fill_claims(&mut self) -> Result<()> {
        let mut failures = self
            .failures
            .iter()
            .map(|(index, reason)| (&self.items[*index].id, reason));
        let filled = match failures.find(|(id, _)| self.filler.fills(id)) {
            Some((id, reason)) => Err(fault::invalid(format!("cannot create {id}: {reason}"))),
            None => self.filler.fill(self.writer.files, &mut self.writer.notes),
        };
        filled.map_err(|error| {
            let kind = match error.kind {
                kind @ (ErrorKind::Interrupted | ErrorKind::Corrupt) => kind,
                _ => ErrorKind::Partial,
            };
            fault::external(kind, format!("{error}; no workload was created"))
        })
    }

    /// The items that were changed and have not failed.
    fn written_items(&self, range: std::ops::Range<usize>) -> Vec<usize> {
        let is_written = |index: &usize| {
            self.actions[*index].is_some_and(|action| !matches!(action, Action::Keep | Action::Omit))
        };
        range
            .filter(is_written)
            .filter(|index| !self.failures.contains_key(index))
            .collect()
    }

    fn write(&mut self, index: usize) -> Outcome<()> {
        self.actions[index] = Some(self.writer.write(&self.items[index])?);
        Ok(())
    }

    fn complete(&mut self, index: usize) -> Outcome<()> {
        self.writer.complete(&self.items[index])
    }

    /// Runs `step` for each pending item, and repeats it for the refused ones while that makes progress.
    fn run_with_retries(
        &mut self,
        mut pending: Vec<usize>,
        step: fn(&mut Self, usize) -> Outcome<()>,
    ) -> Result<()> {
        let mut idle_rounds = 0;
        for _ in 0..ROUNDS_MAX {
            let mut refused = Vec::new();
            for &index in &pending {
                let outcome = step(self, index);
                if !self.record_outcome(index, outcome)? {
                    refused.push(index);
                }
            }
            idle_rounds = if refused.len() < pending.len() {
                0
            } else {
                idle_rounds + 1
            };
            if refused.is_empty() || idle_rounds == IDLE_ROUNDS_MAX {
                break;
            }
            self.writer.client.pause(RETRY_PAUSE * (idle_rounds + 1))?;
            pending = refused;
        }
        Ok(())
    }

    /// Waits until the custom resource definitions, which are the first `count` items, are established.
    fn await_definitions(&mut self, count: usize) -> Result<()> {
        let (client, started) = (self.writer.client, Instant::now());
        for index in self.written_items(0..count) {
            let url = self.items[index].id.url();
            let outcome = loop {
                match client.get(&url) {
                    Ok(definition) if object::has_condition(&definition, "Established") => break Ok(()),
                    Ok(_) if started.elapsed() < ESTABLISH_TIMEOUT => client.pause(ESTABLISH_INTERVAL)?,
                    Ok(_) => {
                        break Err(Failure::refused(
                            "it did not become established; check its conditions",
                        ));
                    }
                    Err(failure) => break Err(failure),
                }
            };
            self.record_outcome(index, outcome)?;
        }
        Ok(())
    }

    /// Checks that the cluster has not deleted any written object again.
    fn read_back(&mut self) -> Result<()> {
        let (client, written) = (self.writer.client, self.written_items(0..self.items.len()));
        if !written.is_empty() {
            client.pause(SETTLE_TIME)?;
        }
        for index in written {
            let outcome = client
                .find(&self.items[index].id.url())
                .and_then(|live| match live {
                    Some(live) if !object::is_terminating(&live) => Ok(()),
                    _ => Err(Failure::refused("the cluster deleted it after it was restored")),
                });
            self.record_outcome(index, outcome)?;
        }
        Ok(())
    }

    /// Builds the report, or a `Partial` error that contains it if any item failed.
    fn report(mut self, dry_run: bool, mut omitted: u64, has_contents: bool) -> Result<Report> {
        let (mut created, mut updated, mut kept, mut has_claims) = (0, 0, 0, false);
        for (index, item) in self.items.iter().enumerate() {
            has_claims |= item.id.resource == CLAIMS;
            if self.failures.contains_key(&index) {
                continue;
            }
            match self.actions[index] {
                Some(Action::Create) => created += 1,
                Some(Action::Replace) if !dry_run => {
                    updated += 1;
                    self.writer
                        .notes
                        .add("existing objects that were replaced", &item.id);
                }
                Some(Action::Replace | Action::Merge | Action::Resume) => updated += 1,
                Some(Action::Omit) => omitted += 1,
                Some(Action::Keep) => {
                    kept += 1;
                    self.writer
                        .notes
                        .add("existing objects that stay unchanged", &item.id);
                }
                None => {}
            }
        }
        let objects = count_of(created, "object");
        let mut summary = if dry_run {
            format!("would create {objects}, update {updated}, keep {kept} and omit {omitted}")
        } else {
            format!("created {objects}, updated {updated}, kept {kept} and omitted {omitted}")
        };
        let (filled, options) = (self.filler.len() as u64, self.writer.options);
        if has_claims && has_contents {
            let verb = if dry_run { "would fill" } else { "filled" };
            summary += &format!("; {verb} {}", count_of(filled, "claim"));
        }
        let mut notes = self.writer.notes.lines();
        if has_claims && options.no_claim_contents {
            notes.push("the contents of persistent volumes were not restored".into());
        } else if has_claims && !has_contents {
            notes.push("the contents of persistent volumes are not part of this snapshot".into());
        }
        if filled > 0 && !options.map_storage_classes.is_empty() && options.drill.is_none() {
            notes.push("storage classes were mapped; change them in your charts or manifests too, or applying those fails".into());
        }
        if options.drill.is_some()
            && self
                .items
                .iter()
                .any(|item| caveats::is_workload(&item.id.resource))
        {
            notes.push(scratch::NOT_STARTED.into());
        }
        if self.failures.is_empty() {
            let counts = [
                ("created", created),
                ("updated", updated),
                ("kept", kept),
                ("omitted", omitted),
            ];
            return Ok(Report {
                changes: self.writer.notes.changes(),
                summary,
                notes,
                counts: counts
                    .into_iter()
                    .chain(has_contents.then_some(("filled", filled)))
                    .collect(),
            });
        }
        let failures = self
            .failures
            .iter()
            .map(|(index, reason)| format!("{}: {reason}", self.items[*index].id));
        if self.audience == Audience::Controller {
            failures
                .clone()
                .for_each(|failure| tracing::warn!(%failure, "a Kubernetes object was not restored"));
        }
        let verb = if dry_run { "would fail" } else { "failed" };
        let failed = count_of(self.failures.len() as u64, "object");
        let lines: Vec<_> = std::iter::once(format!("{failed} {verb} ({summary}):"))
            .chain(failures.take(self.audience.listed_max()))
            .chain(notes.iter().map(|note| format!("note: {note}")))
            .collect();
        Err(fault::external(ErrorKind::Partial, lines.join("\n")))
    }
}
