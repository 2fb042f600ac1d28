//! Checks a bucket source: lists all its objects as a backup does, and starts to download a sample of them.

use super::session::Session;
use holdfast_core::{Code, Result, count_of};
use holdfast_proto::v1::CheckFinding;
use holdfast_store::objects::ObjectError;

/// Number of objects, from the start of the listing, whose first range is downloaded.
const SAMPLES: usize = 3;

pub(super) fn run(session: &Session) -> Result<Vec<CheckFinding>> {
    let mut inventory = session.list()?;
    let (mut samples, mut unreadable, mut archived) = (0, Affected::default(), Affected::default());
    while let Some(item) = inventory.next().map_err(|error| session.sort_error(error))? {
        let object = &item.object;
        if object.is_archived {
            if !session.settings.skip_archived {
                archived.add(&object.key, "it is in an archive tier");
            }
            continue;
        }
        let is_sample = samples < SAMPLES && !item.is_folder;
        samples += usize::from(is_sample);
        // The download of a key that is not valid UTF-8 fails without a request.
        let outcome = if is_sample || object.is_key_lossy {
            session.wait(session.bucket.download(object)).map(drop)
        } else {
            session.bucket.check_key(&object.key)
        };
        match outcome {
            Ok(()) | Err(ObjectError::Vanished | ObjectError::Changed) => {}
            Err(error @ ObjectError::Failed { .. }) => return Err(error.into()),
            Err(error) => unreadable.add(&object.key, &error.to_string()),
        }
    }
    let findings = [
        unreadable.finding(
            "cannot be read",
            "grant the permission to read, rename the objects, or omit them with `exclude_prefixes`",
        ),
        archived.finding(
            "cannot be downloaded on demand",
            "an archived object that the previous snapshot lacks makes a backup partial; restore it at the provider \
             for one backup, or set `skip_archived: true`",
        ),
    ];
    Ok(findings.into_iter().flatten().collect())
}

/// The objects that have one type of problem.
#[derive(Default)]
struct Affected {
    count: u64,
    example: Option<String>,
}

impl Affected {
    fn add(&mut self, key: &str, reason: &str) {
        self.count += 1;
        self.example.get_or_insert_with(|| format!("{key:?}: {reason}"));
    }

    fn finding(self, predicate: &str, fix: &str) -> Option<CheckFinding> {
        Some(
            CheckFinding::about(
                Code::Problem,
                format!("{} {predicate}", count_of(self.count, "object")),
                format!("for example {}", self.example?),
            )
            .with_fix(fix),
        )
    }
}
