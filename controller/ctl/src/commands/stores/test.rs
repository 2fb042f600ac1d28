//! `store test`: runs the admission test and the contract tests at a location, without a controller.

use super::add::{Settings, has_credentials, read_credentials};
use crate::{
    cli::TestStoreArgs,
    output::{self, Format},
};
use holdfast_core::{Accounts, ErrorKind, Fault, Result, fault::invalid, message};
use holdfast_net::shutdown;
use holdfast_store::{
    BucketStore, CredentialSource, StoreKind, admission::Report, contract::Check, test_location,
};
use serde::Serialize;
use std::path::Path;

#[derive(Serialize)]
struct TestResult<'a> {
    location: &'a str,
    user: String,
    host: String,
    passed: bool,
    checks: Vec<Check>,
    #[serde(flatten)]
    report: Report,
}

pub(crate) async fn run(args: &TestStoreArgs) -> Result<()> {
    let location = &args.location;
    if let Some(file) = args.credentials.as_ref().filter(|_| args.admission_only) {
        let store = BucketStore::open(location, file).await?;
        return output::report_as(&store.admit().await?, Format::Json, String::new);
    }
    let credentials = credentials(args)?;
    let stop = shutdown::on_signals()?;
    let notice = stop.clone();
    tokio::spawn(async move {
        notice.cancelled().await;
        message!(
            "Finishing the current check and cleaning up. A second interrupt exits at once, and can leave objects \
             named .holdfast-test-*, which are safe to delete."
        );
    });
    let tested = test_location(location, credentials, stop.cancelled()).await;
    let mut test = tested?;
    test.report
        .add_untested("access by other users and hosts, and from the service's sandbox");
    if StoreKind::of(location).is_some_and(StoreKind::has_bucket) {
        test.report
            .add_untested("locking with `lock_for`, and direct transfers");
    }
    let result = TestResult {
        location,
        user: user_name(),
        host: rustix::system::uname().nodename().to_string_lossy().into_owned(),
        passed: test.has_passed() && !stop.is_cancelled(),
        checks: test.checks,
        report: test.report,
    };
    output::report_as(&result, args.output.output, || text(&result))?;
    match result.passed {
        true => Ok(()),
        false if stop.is_cancelled() => Err(Fault::new(ErrorKind::Interrupted, "the test was interrupted")),
        false => Err(Fault::new(
            ErrorKind::Findings,
            format!("{location} did not pass the test"),
        )),
    }
}

/// Returns `None` for a directory. Validates the location, so that a password in it is never printed.
fn credentials(args: &TestStoreArgs) -> Result<Option<CredentialSource>> {
    let location = &args.location;
    let is_given = args.credentials.is_some() || has_credentials(&args.bucket);
    let source = match (StoreKind::of(location), &args.credentials) {
        (None, _) if location.contains("://") => {
            return Err(invalid(
                "expected a directory, or a location that starts with s3://, azure:// or sftp://",
            ));
        }
        (None, _) if is_given => return Err(invalid("only a bucket or an SSH server has credentials")),
        (None, _) if !Path::new(location).is_dir() => {
            return Err(
                invalid(format!("{location} is not a directory")).with_hint("create or mount it first")
            );
        }
        (None, _) => return Ok(None),
        (Some(_), _) if !is_given => {
            return Err(invalid("a bucket or an SSH server needs credentials")
                .with_hint("add --credentials FILE, or the options that `store add` takes"));
        }
        (Some(_), Some(file)) => file.into(),
        (Some(_), None) => CredentialSource::Text(
            read_credentials(&args.bucket, location, &Settings::new())?
                .to_toml(location)?
                .into(),
        ),
    };
    StoreKind::describe(location, &source).map_err(invalid)?;
    Ok(Some(source))
}

fn user_name() -> String {
    let (uid, accounts) = (
        rustix::process::geteuid().as_raw(),
        Accounts::read(Accounts::USERS).ok(),
    );
    let name = accounts.as_ref().and_then(|accounts| accounts.name(uid));
    name.map_or_else(
        || uid.to_string(),
        |name| String::from_utf8_lossy(name).into_owned(),
    )
}

fn text(result: &TestResult<'_>) -> String {
    let TestResult {
        location,
        user,
        host,
        report,
        ..
    } = result;
    let mut lines = vec![format!("Tested {location} as user {user} on {host}.\n")];
    let mut add = |label: &str, text: &str| lines.push(format!("{label:<12} {text}\n"));
    for Check { name, failure } in &result.checks {
        match failure {
            None => add("ok", name),
            Some(failure) => add("FAILED", &format!("{name}: {failure}")),
        }
    }
    for (name, setting) in [
        ("versioning", report.versioning),
        ("object lock", report.object_lock),
    ] {
        if let Some(is_on) = setting {
            add(
                "setting",
                &format!("{name}: {}", if is_on { "on" } else { "off" }),
            );
        }
    }
    if let Some(retention) = &report.default_retention {
        add("setting", &format!("default retention: {retention}"));
    }
    report
        .findings
        .iter()
        .for_each(|finding| add("FINDING", &finding.text));
    report.untested.iter().for_each(|text| add("not tested", text));
    report.leftovers.iter().for_each(|name| add("not deleted", name));
    lines.concat()
}
