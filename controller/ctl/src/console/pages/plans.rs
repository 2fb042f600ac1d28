//! Recovery plans with their readiness, and their runs. Pages with an unfinished run reload themselves.

use crate::{
    console::http::{
        failure::{Reply, section},
        page::Page,
    },
    drills,
    recovery::{self, RunReport},
};
use axum::extract::Query;
use holdfast_core::{
    Name,
    fault::{invalid, not_found},
};
use holdfast_recovery::{RecoveryPlan, RunId};
use minijinja::{Value, context, value::Serde};
use serde::Deserialize;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ListQuery {
    /// Whether automatic reloading is turned off.
    paused: bool,
}

#[derive(Deserialize)]
pub(super) struct PlanQuery {
    name: Name,
    #[serde(default)]
    paused: bool,
}

#[derive(Deserialize)]
pub(super) struct RunQuery {
    id: RunId,
    #[serde(default)]
    paused: bool,
}

pub(super) async fn list(page: Page, Query(ListQuery { paused }): Query<ListQuery>) -> Reply {
    let cluster = page.cluster();
    let (plans, runs, drills) = tokio::join!(
        recovery::plans(cluster),
        recovery::runs(cluster, None),
        drills::list(cluster, None)
    );
    let (plans, mut runs) = (plans?, runs?);
    runs.retain(RunReport::is_executed);
    let unfinished: Vec<_> = runs.iter().filter(|run| !run.state.is_over()).cloned().collect();
    let values = context! {
        plans => Value::from(Serde(plans)),
        runs => Value::from(Serde(runs)),
        unfinished => Value::from(Serde(unfinished)),
        drills => section(drills),
        paused,
    };
    page.render("plans.html", values)
}

pub(super) async fn show(page: Page, Query(PlanQuery { name, paused }): Query<PlanQuery>) -> Reply {
    let (cluster, name) = (page.cluster(), name.as_str());
    let (plans, runs, drills) = tokio::join!(
        recovery::plans(cluster),
        recovery::runs(cluster, Some(name)),
        drills::list(cluster, Some(name))
    );
    let plan = plans?.into_iter().find(|plan| plan.name == name);
    let plan = plan.ok_or_else(|| not_found(format!("recovery plan {name} does not exist")))?;
    let document = RecoveryPlan::deserialize(&plan.document).map_err(invalid)?;
    let steps = document.tasks().into_iter().map(|task| {
        context! {
            description => task.operation.describe(),
            undo => task.undo.map(|undo| undo.operation.describe()),
            name => task.name,
            stage => task.stage,
            timeout_ms => task.timeout_ms,
            optional => task.optional,
        }
    });
    let values = context! {
        steps => steps.collect::<Vec<Value>>(),
        plan => Value::from(Serde(plan)),
        runs => Value::from(Serde(runs?)),
        drills => section(drills),
        paused,
    };
    page.render("plan.html", values)
}

pub(super) async fn run(page: Page, Query(RunQuery { id, paused }): Query<RunQuery>) -> Reply {
    let run = recovery::run(page.cluster(), &id.to_string()).await?;
    let values = context! {
        is_over => run.state.is_over(),
        is_executed => run.is_executed(),
        run => Value::from(Serde(run)),
        paused,
    };
    page.render("run.html", values)
}
