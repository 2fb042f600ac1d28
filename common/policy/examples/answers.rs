//! Evaluates policy queries, one JSON object per line. `tests/model.py` compares the results with its own model.

use std::{
    error::Error,
    io::{BufRead as _, Write as _},
};

use holdfast_policy::{Policy, Progress, RetentionCandidate, Run, Schedule, Timetable, retention_reasons};
use jiff::tz::TimeZone;
use serde_json::{Value, json};

fn main() -> Result<(), Box<dyn Error>> {
    let mut out = std::io::stdout().lock();
    for line in std::io::stdin().lock().lines() {
        let answer = answer(&serde_json::from_str(&line?)?)
            .unwrap_or_else(|error| json!({ "error": error.to_string() }));
        writeln!(out, "{answer}")?;
        out.flush()?;
    }
    Ok(())
}

/// Evaluates one query. Its `ask` member selects the function of the crate that is called.
fn answer(question: &Value) -> Result<Value, Box<dyn Error>> {
    let text = |name: &str| question[name].as_str().unwrap_or_default();
    let number = |name: &str| question[name].as_u64().unwrap_or_default();
    let (zone, source, count) = (text("zone"), text("source"), usize::try_from(number("count"))?);
    let policy = || -> Result<Policy, Box<dyn Error>> {
        let policy = Policy::from_json(&question["policy"].to_string())?;
        policy.check()?;
        Ok(policy)
    };
    let next = |timetable: &Timetable| -> Result<Option<Run>, Box<dyn Error>> {
        let (planned, failed_at) = (number("planned"), number("failed_at"));
        let progress = Progress {
            planned,
            failures: u32::try_from(number("failures"))?,
            failed_at,
        };
        Ok(timetable.next(source, &progress, number("now")))
    };
    Ok(match text("ask") {
        "times" => {
            let schedule = Schedule::parse(text("schedule"), zone, 0)?;
            let times = std::iter::successors(schedule.next(number("after")), |last| schedule.next(*last));
            json!(times.take(count).collect::<Vec<_>>())
        }
        "next" => json!(next(&policy()?.timetable(zone)?)?.map(|run| json!({
            "planned": run.planned, "begins": run.begins, "missed": run.missed, "is_retry": run.is_retry,
        }))),
        "following" => {
            let timetable = policy()?.timetable(zone)?;
            json!(next(&timetable)?.map(|run| timetable.following(source, &run, count)))
        }
        "overdue" => json!(policy()?.timetable(zone)?.overdue_at(source, number("finished"))),
        "plan" => {
            let candidates: Vec<(u64, Option<u64>, bool)> =
                serde_json::from_value(question["taken"].clone())?;
            let candidates: Vec<_> = candidates
                .into_iter()
                .map(|(at, counted, is_whole)| RetentionCandidate {
                    at,
                    counted,
                    is_whole,
                })
                .collect();
            let reasons = retention_reasons(
                &candidates,
                &policy()?.rules()?.unwrap_or_default(),
                &TimeZone::get(zone)?,
            );
            json!(
                reasons
                    .iter()
                    .map(|all| all.iter().map(|reason| reason.as_str()).collect())
                    .collect::<Vec<Vec<_>>>()
            )
        }
        other => return Err(format!("unknown question {other:?}").into()),
    })
}
