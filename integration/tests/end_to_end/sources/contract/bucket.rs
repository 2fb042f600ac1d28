//! The source contract for buckets.

use super::Fixture;
use crate::sources::{
    bucket::{Media, SOURCE, is_listing},
    commands::random_bytes,
};
use holdfast_integration::harness::{Cluster, ObjectServer, Output, http_mock};
use std::{fs, path::Path};

#[test]
fn buckets_meet_the_contract() {
    super::run::<Objects>();
}

struct Objects {
    media: Media,
    version: u64,
}

impl Fixture for Objects {
    const SOURCE: &str = SOURCE;

    fn start(cluster: &mut Cluster) -> Self {
        let media = Media::start(cluster, ObjectServer::s3());
        media.put("readme", "unchanged");
        Self { media, version: 0 }
    }

    fn settings(&self) -> String {
        "bucket: {}".into()
    }

    fn change(&mut self) -> String {
        self.version += 1;
        let data = random_bytes(self.version, 1 << 20);
        self.media.put("photos/1", data.clone());
        blake3::hash(&data).to_string()
    }

    /// The listing ends after its first object, in a response that is otherwise valid.
    fn back_up_truncated(&self, cluster: &Cluster) -> Output {
        self.media.intercept(|request, port| {
            let response = request.forward(port);
            if !is_listing(request) {
                return response;
            }
            let response = String::from_utf8(response).unwrap();
            let (start, end) = (response.find("<ListBucketResult"), response.rfind("<Contents>"));
            http_mock::response(200, &response[start.unwrap()..end.unwrap()])
        });
        let output = cluster.backup(SOURCE);
        self.media.connect_through(self.media.server.port);
        output
    }

    fn digest_of(&self, dir: &Path) -> String {
        assert_eq!(fs::read(dir.join("bucket/readme")).unwrap(), b"unchanged");
        blake3::hash(&fs::read(dir.join("bucket/photos/1")).unwrap()).to_string()
    }
}
