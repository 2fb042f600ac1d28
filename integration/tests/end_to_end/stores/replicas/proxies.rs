//! Tests that a bucket store tells the responses of its service from those of a proxy.

use holdfast_core::{PackId, StoreId};
use holdfast_integration::harness::{
    ObjectServer,
    http_mock::{Request, response, serve, with_header},
};
use holdfast_store::{Area, BucketStore, Finished, ObjectName, Store as _};
use std::sync::{
    Arc, Mutex,
    atomic::{AtomicUsize, Ordering},
};

fn pack(number: u8) -> ObjectName {
    ObjectName::pack(&PackId([number; 32]))
}

async fn create(
    server: &ObjectServer,
    prefix: &str,
    proxy: impl Fn(Request) -> Vec<u8> + Send + Sync + 'static,
) -> BucketStore {
    let (location, credentials) = (
        server.location(prefix),
        server.credentials(serve(proxy), ObjectServer::SECRET),
    );
    let store = BucketStore::open_or_create(&location, &credentials, StoreId::generate(), false);
    store.await.unwrap()
}

async fn check_foreign_response(server: &ObjectServer, prefix: &str, foreign: Vec<u8>) {
    let (left, port) = (Arc::new(AtomicUsize::new(0)), server.port);
    let fail = |count| left.store(count, Ordering::SeqCst);
    let shared = Arc::clone(&left);
    let store = create(server, prefix, move |request| {
        match shared.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1)) {
            Ok(_) => foreign.clone(),
            Err(_) => request.forward(port),
        }
    })
    .await;
    let name = pack(1);
    // The service is back in time for the read of the marker that follows a missing object.
    fail(1);
    assert_eq!(store.put(&name, "data".into()).await.unwrap(), Finished::Created);
    fail(1);
    assert_eq!(store.head(&name).await.unwrap(), Some(4));
    fail(1);
    assert_eq!(store.get(&name, 100).await.unwrap(), "data");
    fail(1);
    assert_eq!(store.list(Area::Packs, None, 9).await.unwrap().len(), 1);
    fail(1);
    store.delete(&name).await.unwrap();
    assert_eq!(store.head(&name).await.unwrap(), None);

    fail(usize::MAX);
    let (read, marker) = tokio::join!(store.get(&name, 100), store.space());
    for error in [read.unwrap_err(), marker.unwrap_err()] {
        assert!(
            error.is_outage() && error.to_string().contains("from a proxy"),
            "{error}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_without_a_backend_is_an_outage() {
    let server = ObjectServer::s3();
    let credentials = server.credentials(server.port, ObjectServer::SECRET);
    let location = server.location("first");
    let create_bucket = BucketStore::open_or_create(&location, &credentials, StoreId::generate(), false);
    create_bucket.await.unwrap();
    let page = with_header(response(200, "<html>Back soon</html>"), "content-type: text/html");
    tokio::join!(
        check_foreign_response(&server, "missing", response(404, "404 page not found")),
        check_foreign_response(&server, "empty", response(200, "")),
        check_foreign_response(&server, "page", with_header(page, "etag: \"1\"")),
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_without_request_ids_or_conditions_gets_no_extra_requests() {
    let (server, methods) = (ObjectServer::s3(), Arc::new(Mutex::new(Vec::new())));
    let (port, log) = (server.port, Arc::clone(&methods));
    let store = create(&server, "plain", move |request| {
        log.lock().unwrap().push(request.method().to_owned());
        if request.header("if-none-match").is_some() {
            return response(501, "<Error><Code>NotImplemented</Code></Error>");
        }
        match request.forward(port) {
            answer if request.method() == "HEAD" && answer.starts_with(b"HTTP/1.1 404") => response(404, ""),
            answer => answer,
        }
    })
    .await;
    methods.lock().unwrap().clear();
    for expected in [Finished::Created, Finished::AlreadyThere] {
        assert_eq!(store.put(&pack(1), "data".into()).await.unwrap(), expected);
    }
    assert_eq!(*methods.lock().unwrap(), ["GET", "PUT", "GET"]);
    assert_eq!(store.head(&pack(2)).await.unwrap(), None);
}
