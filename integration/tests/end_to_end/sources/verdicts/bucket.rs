//! The verdicts for buckets.

use super::{
    Effect, Subject,
    files::{Contents, files_below},
};
use crate::sources::bucket::{Media, SOURCE, is_listing, setup};
use holdfast_integration::harness::{Cluster, ObjectServer, http_mock};
use std::path::Path;

#[test]
fn success_means_complete_objects() {
    super::run::<Objects>();
}

#[derive(Debug, Clone, Copy)]
enum Mishap {
    UnreadableObject,
    RefusedListing,
}

struct Objects {
    cluster: Cluster,
    media: Media,
}

impl Subject for Objects {
    type State = Contents;
    type Mishap = Mishap;

    const SOURCE: &str = SOURCE;
    const MISHAPS: &[(Mishap, Effect)] = &[
        (Mishap::UnreadableObject, Effect::Gap),
        (Mishap::RefusedListing, Effect::Failure),
    ];

    fn start() -> Self {
        let (cluster, media) = setup(ObjectServer::s3());
        Self { cluster, media }
    }

    fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    fn write(&mut self, round: usize, mishap: Option<Mishap>) -> Contents {
        let mut contents = Contents::new();
        for key in ["readme", "photos/1", "photos/2"] {
            let content = format!("{key} of round {round}");
            self.media.put(key, content.clone());
            contents.insert(key.into(), content.into());
        }
        self.media.intercept(move |request, port| {
            let is_refused = match mishap {
                Some(Mishap::UnreadableObject) => request.target().contains("photos/2"),
                Some(Mishap::RefusedListing) => is_listing(request),
                None => false,
            };
            match is_refused {
                true => http_mock::response(403, ""),
                false => request.forward(port),
            }
        });
        contents
    }

    fn read(&self, dir: &Path) -> Contents {
        files_below(&dir.join("bucket"))
    }
}
