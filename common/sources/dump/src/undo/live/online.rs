//! The course of an undo that fills dropped columns in batches.

use super::{Changes, Choices, Run, Work};
use crate::{
    Client, DumpError, Result,
    sql::list,
    undo::{
        columns::Part,
        fill::Filler,
        schema::{Script, Stages},
    },
};
use holdfast_job::undo::Outcome;
use holdfast_restore::events::Undos;

impl Changes {
    /// Adds, fills and constrains the dropped columns before the transaction, unless a preview finds a reason to stop.
    pub(super) fn apply_online(
        &self,
        target: &Client,
        mut work: Work<'_>,
        run: &Run<'_>,
        choices: &Choices,
    ) -> Result<Outcome> {
        let preview = Run {
            commit: false,
            conflicts: None,
            ..*run
        };
        let has_conflicts = self.transact(target, &work, &preview, choices)?.conflicts() > 0;
        if has_conflicts && !run.skip_conflicts {
            return self.transact(
                target,
                &work,
                &Run {
                    commit: false,
                    ..*run
                },
                choices,
            );
        }
        let filler = Filler::new(
            target,
            &self.encoding,
            self.event_ids(choices).map(Undos::marker_of_part),
            has_conflicts,
        );
        let setup = |parts: &[Part<'_>], schema: &Script| -> Result<Vec<u8>> {
            let mut script = Vec::new();
            self.begin(&mut script, parts, schema, run, choices)?;
            Ok(script)
        };
        let start = setup(&work.selection.parts, &work.schema)?;
        if !self.with_retries(run, choices, |_| filler.add_columns(&start, &work.schema.columns))? {
            return self.transact(target, &work, run, choices);
        }
        work.has_begun = true;
        let finish = |work: &mut Work<'_>| -> Result<Outcome> {
            for part in work
                .selection
                .parts
                .iter_mut()
                .filter(|part| Filler::accepts(part))
            {
                let start = setup(std::slice::from_ref(part), &work.schema)?;
                filler.fill(&start, part)?;
            }
            if let Some(lost) = &self.lost {
                let start = setup(&[], &work.schema)?;
                let is_filled = |table: &str| {
                    let name = lost.earlier_name(table);
                    (work.selection.parts.iter())
                        .any(|part| Filler::accepts(part) && part.subject.name == name)
                };
                for stages in work
                    .schema
                    .stages
                    .iter()
                    .filter(|stages| is_filled(&stages.table))
                {
                    create(stages, |statements| {
                        self.with_retries(run, choices, |_| {
                            filler.add_stage(&start, &stages.table, statements)
                        })
                    })?;
                }
                let rest = lost.script(target, run.lock_timeout)?;
                work.schema.before_rows = rest.before_rows;
                work.schema.after_rows = rest.after_rows;
            }
            let outcome = self.transact(target, work, run, choices)?;
            if outcome.is_committed {
                return Ok(outcome);
            }
            let names = outcome.items.iter().filter(|item| item.conflicts > 0);
            Err(DumpError::conflict(format!(
                "later changes conflict with {}; resolve that, or add --skip-conflicts",
                list(names.map(|item| item.name.clone()))
            )))
        };
        finish(&mut work).map_err(|error| {
            error
                .unfinished()
                .context("the dropped columns are back, but the rest of the undo stopped")
        })
    }
}

/// Commits the stages of a constraint or an index. If one fails, the object is left to the live transaction.
fn create(stages: &Stages, commit: impl Fn(&str) -> Result<bool>) -> Result<()> {
    commit(&stages.cleanup)?;
    for statements in &stages.statements {
        let result = commit(statements);
        if !matches!(result, Ok(true)) {
            let cleaned = commit(&stages.cleanup);
            return result.and(cleaned).map(drop);
        }
    }
    Ok(())
}
