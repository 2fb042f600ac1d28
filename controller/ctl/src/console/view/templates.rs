//! The embedded templates and stylesheet. Every value is HTML-escaped; no template uses the `safe` filter.

use super::format;
use holdfast_core::{Fault, Result, fault::internal};
use minijinja::{AutoEscape, Environment, Value, escape_formatter};

macro_rules! embedded {
    ($($name:literal),* $(,)?) => { &[$(($name, include_str!(concat!("templates/", $name)))),*] };
}

const TEMPLATES: &[(&str, &str)] = embedded![
    "approvals.html",
    "audit.html",
    "base.html",
    "cluster.html",
    "change.html",
    "channel_form.html",
    "channels.html",
    "discovery.html",
    "settings.html",
    "settings_form.html",
    "forms.html",
    "host.html",
    "host_recovery.html",
    "hosts.html",
    "zone.html",
    "job.html",
    "jobs.html",
    "source.html",
    "status.html",
    "storage.html",
    "retention.html",
    "error.html",
    "overview.html",
    "personal.html",
    "refused.html",
    "ui.html",
    "undo.html",
    "files.html",
    "files_ui.html",
    "growth.html",
    "restore.html",
    "restore_form.html",
    "restores.html",
    "search.html",
    "versions.html",
    "plan.html",
    "plans.html",
    "plans_ui.html",
    "report.html",
    "run.html",
];

pub(in crate::console) struct Templates {
    environment: Environment<'static>,
    pub(in crate::console) stylesheet: String,
}

pub(in crate::console) struct Rendered {
    pub(in crate::console) html: String,
    /// The value `refresh`, which the handler or the template has set.
    pub(in crate::console) refresh_seconds: Option<u64>,
}

impl Templates {
    pub(in crate::console) fn load() -> Result<Self> {
        let mut environment = Environment::new();
        environment.set_auto_escape_callback(|_| AutoEscape::Html);
        // `None` is shown as nothing.
        environment.set_formatter(|out, state, value| {
            escape_formatter(
                out,
                state,
                if value.is_none() { &Value::UNDEFINED } else { value },
            )
        });
        format::add_filters(&mut environment);
        for &(name, text) in TEMPLATES {
            environment
                .add_template_owned(name, source(name, text))
                .map_err(template_fault)?;
        }
        Ok(Self {
            environment,
            stylesheet: source("console.css", include_str!("templates/console.css")),
        })
    }

    pub(in crate::console) fn render(&self, name: &str, values: Value) -> Result<Rendered> {
        let template = self.environment.get_template(name).map_err(template_fault)?;
        let captured = template.render_captured(values).map_err(template_fault)?;
        let refresh = captured.state().lookup("refresh");
        Ok(Rendered {
            refresh_seconds: refresh.and_then(|seconds| u64::try_from(seconds).ok()),
            html: captured.into_output(),
        })
    }
}

/// Debug builds prefer the files in the directory `HOLDFAST_TEST_TEMPLATES`, so that they can be edited without a rebuild.
fn source(name: &str, embedded: &str) -> String {
    #[cfg(debug_assertions)]
    if let Some(dir) = std::env::var_os("HOLDFAST_TEST_TEMPLATES")
        && let Ok(text) = std::fs::read_to_string(std::path::Path::new(&dir).join(name))
    {
        return text;
    }
    // `name` is otherwise unused in release builds.
    let _ = name;
    embedded.to_owned()
}

fn template_fault(error: minijinja::Error) -> Fault {
    let cause = std::error::Error::source(&error).map(|cause| format!(": {cause}"));
    internal(format!("render a page: {error}{}", cause.unwrap_or_default()))
}
