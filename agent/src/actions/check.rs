//! Repeats the check of a `[check.NAME]` section until it passes. Errors contain no text from the response.

use crate::{
    check_config::{self, CheckConfig, Target},
    restore::test_restore::drill::directory,
};
use holdfast_core::{Result, count_of, fault};
use holdfast_driver_dump::restore::bin_dirs;
use holdfast_engine::{blocking::blocking, config::actions::drill_location, job_context::JobContext};
use holdfast_net::durable;
use holdfast_restore::read::verify::CancelOnDrop;
use reqwest::{Certificate, Url, redirect};
use std::{
    error::Error,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);
/// The limit for one attempt, except for SQL: a query may take minutes.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// How much of an HTTP response is examined.
const BODY_MAX: usize = 1 << 20;
const CA_FILE_MAX: usize = 1 << 20;

/// The result of an attempt. The error says why it failed.
type Attempt<T> = std::result::Result<T, String>;

/// Returns a summary once the check has passed.
pub(super) async fn run(
    context: &JobContext,
    name: &str,
    drill: Option<&str>,
    timeout: Option<Duration>,
) -> Result<String> {
    let (section, target) = resolve_target(context, name, drill)?;
    let (mut attempts, mut last_failure) = (0_u64, "there was no response".to_owned());
    let repeat = async {
        loop {
            attempts += 1;
            match attempt(section, &target).await {
                Ok(()) => return,
                Err(reason) => last_failure = reason,
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    };
    let timeout = timeout.unwrap_or(DEFAULT_TIMEOUT);
    let has_passed = tokio::select! {
        finished = tokio::time::timeout(timeout, repeat) => finished.is_ok(),
        () = context.cancelled() => return Err(fault::interrupted("the job was cancelled")),
    };
    if has_passed {
        return Ok(format!(
            "[check.{name}] passed after {}",
            count_of(attempts, "attempt")
        ));
    }
    let message = format!(
        "[check.{name}] did not pass within {} s: {last_failure}",
        timeout.as_secs_f64()
    );
    Err(fault::timeout(message))
}

/// Fails if the check could not run. It connects to nothing.
pub(super) fn preflight(context: &JobContext, name: &str, drill: Option<&str>) -> Result<()> {
    let (section, target) = resolve_target(context, name, drill)?;
    for path in section.password_file.iter().chain(&section.tls_ca_file) {
        std::fs::File::open(path).map_err(fault::io_at("open", path))?;
    }
    if matches!(target, Target::Postgres(..)) && !bin_dirs().iter().any(|dir| dir.join("psql").is_file()) {
        return Err(fault::invalid(
            "psql was not found; install the PostgreSQL client package",
        ));
    }
    Ok(())
}

/// Looks up the check's section and resolves its target. `drill` is the name of the plan if the check runs in a drill,
/// whose directory then replaces the placeholder in the address.
fn resolve_target<'c>(
    context: &'c JobContext,
    name: &str,
    drill: Option<&str>,
) -> Result<(&'c CheckConfig, Target)> {
    let section = check_config::check(&context.config, name, drill)?;
    // Ignore a missing `scratch` setting here: it matters only if the check's address refers to the drill's directory,
    // and then `target` fails.
    let location = drill.and_then(|plan| drill_location(&context.config, plan).ok());
    let dir = location.map(|(scratch, plan)| directory::path(&scratch, &plan));
    let target = section.target(dir.as_deref().and_then(std::path::Path::to_str));
    Ok((
        section,
        target.map_err(|reason| fault::invalid(format!("[check.{name}]: {reason}")))?,
    ))
}

/// Sends the check's request once, and compares the response with the section's expectations.
async fn attempt(section: &CheckConfig, target: &Target) -> Attempt<()> {
    let flag = Arc::<AtomicBool>::default();
    // Stops a blocking attempt that is no longer awaited.
    let _guard = CancelOnDrop(Some(Arc::clone(&flag)));
    let value = match target.clone() {
        Target::Tcp(address) => {
            let connect = async {
                tokio::net::TcpStream::connect(address)
                    .await
                    .map_err(|error| format!("cannot connect: {error}"))
            };
            return with_attempt_timeout(connect).await.map(drop);
        }
        Target::Http(url, status) => Some(with_attempt_timeout(http_get(section, url, status)).await?),
        Target::Postgres(server, query) => {
            run_blocking(move || query_postgres(&server, &query, flag)).await?
        }
        other => with_attempt_timeout(run_blocking(move || other.send_command(flag))).await?,
    };
    match value {
        None => Err("the result is empty or null".into()),
        Some(value)
            if value == "false" && !section.has_expectation() && matches!(target, Target::Postgres(..)) =>
        {
            Err("the result is false".into())
        }
        Some(value) => compare(section, value.trim()),
    }
}

/// Checks `value` against all expectations of the section.
fn compare(section: &CheckConfig, value: &str) -> Attempt<()> {
    if section
        .contains
        .as_ref()
        .is_some_and(|text| !value.contains(text.as_str()))
    {
        return Err("the result does not contain the expected text".into());
    }
    if section.equals.as_ref().is_some_and(|text| value != text) {
        return Err("the result differs from the expected value".into());
    }
    let number = value.parse::<f64>().ok().filter(|number| number.is_finite());
    match (number, section.min, section.max) {
        (None, None, None) => Ok(()),
        (None, ..) => Err("the result is not a number".into()),
        (Some(number), Some(min), _) if number < min => {
            Err(format!("the result is {number}, but the minimum is {min}"))
        }
        (Some(number), _, Some(max)) if number > max => {
            Err(format!("the result is {number}, but the maximum is {max}"))
        }
        _ => Ok(()),
    }
}

/// Uses no proxy and follows no redirect, so that only the configured server is contacted.
async fn http_get(section: &CheckConfig, url: Url, expected: Option<u16>) -> Attempt<String> {
    let mut builder = reqwest::Client::builder()
        .user_agent(concat!("holdfast/", env!("CARGO_PKG_VERSION")))
        .redirect(redirect::Policy::none())
        .no_proxy();
    if let Some(path) = &section.tls_ca_file {
        let pem = durable::read(path, CA_FILE_MAX).map_err(|error| error.to_string())?;
        builder = builder.tls_certs_only(Certificate::from_pem_bundle(&pem).map_err(describe_request_error)?);
    } else if url.scheme() == "http" {
        // Hosts without CA certificates can still run plain checks.
        builder = builder.tls_certs_only([]);
    }
    let mut response = builder
        .build()
        .map_err(describe_request_error)?
        .get(url)
        .send()
        .await
        .map_err(describe_request_error)?;
    let status = response.status();
    if !expected.map_or(status.is_success(), |expected| status.as_u16() == expected) {
        return Err(format!("the server returned status {status}"));
    }
    let mut body = Vec::new();
    while section.has_expectation()
        && body.len() < BODY_MAX
        && let Some(chunk) = response.chunk().await.map_err(describe_request_error)?
    {
        body.extend_from_slice(&chunk);
    }
    Ok(String::from_utf8_lossy(&body).into_owned())
}

/// Describes the innermost cause of a request error, without the URL.
fn describe_request_error(error: reqwest::Error) -> String {
    let error = error.without_url();
    let mut innermost: &dyn Error = &error;
    while let Some(source) = innermost.source() {
        innermost = source;
    }
    format!("the request failed: {innermost}")
}

/// Runs `query` in a read-only transaction and returns the first column of the first row.
fn query_postgres(
    server: &holdfast_dump::Server,
    query: &str,
    cancel: Arc<AtomicBool>,
) -> Result<Option<String>> {
    let client = holdfast_dump::Client::connect(server, &bin_dirs(), cancel)?;
    let query = query.trim().trim_end_matches(';');
    let values: Vec<Option<String>> = client.query(&format!(
        "RESET search_path; SET default_transaction_read_only = on;\n\
         SELECT pg_catalog.to_json(ARRAY(SELECT holdfast_value::text FROM (\n{query}\n) AS q(holdfast_value) LIMIT 1))"
    ))?;
    Ok(values.into_iter().next().flatten())
}

async fn with_attempt_timeout<T>(work: impl Future<Output = Attempt<T>>) -> Attempt<T> {
    let finished = tokio::time::timeout(ATTEMPT_TIMEOUT, work).await;
    finished.unwrap_or_else(|_| {
        Err(format!(
            "there was no response within {} s",
            ATTEMPT_TIMEOUT.as_secs()
        ))
    })
}

async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Attempt<T> {
    blocking(work).await.map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_expectation_must_hold() {
        for (settings, value, passes) in [
            ("", "anything", true),
            ("contains = 'ok'", "all ok", true),
            ("contains = 'ok'", "failed", false),
            ("equals = 'ok'", "all ok", false),
            ("min = 1\nmax = 2.5", "2.5", true),
            ("min = 1", "0", false),
            ("min = 1", "NaN", false),
            ("max = 0", "1", false),
            ("max = 0", "", false),
            ("equals = '3'\nmax = 2", "3", false),
        ] {
            let section: CheckConfig = toml::from_str(settings).unwrap();
            assert_eq!(compare(&section, value).is_ok(), passes, "{settings} {value}");
        }
    }
}
