//! Decides which state of a continuous source a restore delivers, before any server starts.

use super::stream::{base_of, survey};
use holdfast_core::{Code, HasKind as _, StreamPosition, UnixMillis, exact_time};
use holdfast_dump::{
    DumpError,
    changes::{
        Base, StoredBase,
        apply::{Selection, Survey, Target},
    },
};
use holdfast_restore::{
    RestoreError, Result, StreamReader,
    replay::{ReplayOptions, StreamReplay},
    restorer::RestoreJob,
};

const SCHEMA_CHANGED: &str = "the schema changed around that time, or its copy has not finished";

/// Finds the base and the changes up to the target. Returns `None` if the dump is restored alone. Any difference from
/// the target is added to `notes`.
pub(super) fn select(
    job: &mut RestoreJob<'_>,
    StreamReplay { options, streams }: &StreamReplay,
    notes: &mut Vec<String>,
) -> Result<Option<(Base, Selection)>> {
    let has_target = options.until.is_some() || options.before.is_some();
    let is_optional = options.before.is_none() && (options.accept_loss || !has_target);
    let base = match base_of(&job.snapshot, job.opener)? {
        None if options.if_possible => return Ok(None),
        None => Err("the dump was taken without `continuous: true`".to_owned()),
        Some(None) => Err("the dump has no position in the stream".to_owned()),
        Some(Some(stored)) => check_base(&stored.base, streams, options).map(|()| stored),
    };
    let base = match base {
        Ok(base) => base,
        Err(reason) if is_optional => {
            notes.push(format!("only the dump is restored, because {reason}"));
            return Ok(None);
        }
        Err(reason) => return Err(refusal(&reason, [None, options.next_base], false)),
    };
    let selection = select_changes(job, streams, &base, options, notes)?;
    if !has_target {
        notes.extend(streams.tail_warning());
    }
    Ok(selection.map(|selection| (base.base, selection)))
}

fn select_changes(
    job: &mut RestoreJob<'_>,
    streams: &StreamReader,
    base: &StoredBase,
    options: &ReplayOptions,
    notes: &mut Vec<String>,
) -> Result<Option<Selection>> {
    let start = base.base.position;
    let mut search = |target| survey(job, streams, start, Survey::after(base, target));
    let target = match (options.before, options.until) {
        (Some(event), _) => Target::Before(event.offset),
        (None, Some(time)) => Target::Time(micros(time)),
        (None, None) => Target::Newest,
    };
    let (mut found, mut damage) = search(target)?;
    // The moment before a drop can never be verified, so its event is itself the request for that state.
    let accepts_unverified = options.accept_loss || found.before_drop_us.is_some();
    if let Some(time_us) = found.before_drop_us {
        (found, damage) = search(Target::Time(time_us))?;
    }
    let has_target = target != Target::Newest;
    let is_reached = found.exact.as_ref().is_some_and(|exact| exact.is_target);
    if is_reached && has_target {
        return Ok(found.exact);
    }
    let has_unverified = found.unverified.is_some() && damage.is_none();
    if accepts_unverified && has_unverified {
        if let Some(unverified) = found
            .unverified
            .as_ref()
            .filter(|found| has_target && !found.is_target)
        {
            let until = exact_time(millis(unverified.stop.time_us));
            notes.push(format!("no change after {until} is stored"));
        }
        return Ok(found.unverified);
    }

    let until = found.exact_until_us.map(millis);
    let nearest = [until, options.next_base.filter(|_| !found.has_schema_change)];
    let reason = match damage {
        Some(error) if !options.accept_loss && !has_target => return Err(error),
        Some(error) if !options.accept_loss => {
            let refusal = refusal(&error.to_string(), nearest, false);
            return Err(DumpError::new(error.kind(), refusal.to_string()).into());
        }
        Some(error) => error.to_string(),
        None if found.has_schema_change => SCHEMA_CHANGED.into(),
        None if has_successor(streams, start) => "a gap follows the recoverable range of this dump".into(),
        None if has_target => "the target is after the last recoverable time".into(),
        None if is_reached => return Ok(found.exact),
        None => "no later time is recoverable".to_owned(),
    };
    if has_target && !accepts_unverified {
        return Err(refusal(&reason, nearest, has_unverified));
    }
    let mut note = match until {
        Some(until) => format!(
            "changes after {} are not restored, because {reason}",
            exact_time(until)
        ),
        None => format!("only the dump is restored, because {reason}"),
    };
    if has_unverified {
        note += "; --accept-loss also replays the stored changes that are not verified";
    }
    notes.push(note);
    match (found.exact, found.exact_until_us) {
        (None, Some(time_us)) => Ok(search(Target::Time(time_us))?.0.exact),
        (exact, _) => Ok(exact),
    }
}

fn has_successor(streams: &StreamReader, start: StreamPosition) -> bool {
    streams.ids().last() > Some(&start.stream)
}

/// Checks that the stored stream can lead from the base to the target. The error is the reason.
fn check_base(base: &Base, streams: &StreamReader, options: &ReplayOptions) -> Result<(), String> {
    let start = base.position;
    if options.until.is_some_and(|target| micros(target) < base.time_us) {
        let time = exact_time(millis(base.time_us) + 1);
        Err(format!(
            "the dump has the state of {time}, which is after the target"
        ))
    } else if (options.before).is_some_and(|event| event.stream != start.stream || event < start) {
        Err("the dump does not precede the event".into())
    } else if streams.span_at(start).is_none() {
        Err("the changes that follow the dump have expired or are not in this store".into())
    } else {
        Ok(())
    }
}

/// The error for a target that is not recoverable. `nearest` are the recoverable times before and after it.
fn refusal(reason: &str, nearest: [Option<UnixMillis>; 2], has_unverified: bool) -> RestoreError {
    let times = Vec::from_iter(nearest.into_iter().flatten().map(exact_time));
    let times = match &times[..] {
        [] => String::new(),
        [time] => format!("; the nearest recoverable time is {time}"),
        times => format!("; the nearest recoverable times are {}", times.join(" and ")),
    };
    let advice = match nearest {
        _ if has_unverified => {
            "use --accept-loss to replay the stored changes up to the target without verification"
        }
        [Some(_), _] => "use --accept-loss to restore the last one before the target",
        [None, _] => "to restore a dump alone, specify SOURCE@SNAPSHOT without a target",
    };
    let error = DumpError::not_found(format!(
        "the target is not recoverable: {reason}{times}; {advice}"
    ));
    if has_unverified || nearest[0].is_some() {
        return error.with_code(Code::NeedsAcceptLoss).into();
    }
    error.into()
}

fn micros(time: UnixMillis) -> i64 {
    i64::try_from(time).unwrap_or(i64::MAX).saturating_mul(1000)
}

pub(crate) fn millis(time_us: i64) -> UnixMillis {
    u64::try_from(time_us / 1000).unwrap_or(0)
}
