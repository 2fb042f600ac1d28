//! Tests the credentials and bucket settings of cloud accounts. Every identity service is a loopback mock that the
//! credentials file names.

use super::*;
use holdfast_core::{PackId, StoreId};
use holdfast_integration::harness::{
    ObjectServer,
    http_mock::{Request, object_response, response, serve},
};
use holdfast_store::{Area, BucketStore, ObjectName, Store as _};
use std::{
    os::unix::fs::PermissionsExt as _,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

/// An account SAS for the test account, signed with [`ObjectServer::SECRET`].
pub(super) const SAS: &str = "sv=2019-12-12&ss=b&srt=sco&sp=rwdlac&se=2099-01-01T00%3A00%3A00Z\
    &sig=SWxX0OPLwZjbSAQ%2F8VEVIgbu3o%2Bjlbgj5OYQbtsKZJA%3D";

const UNSIGNED: &str = "x-amz-content-sha256: UNSIGNED-PAYLOAD";

fn pack(n: u8) -> ObjectName {
    ObjectName::pack(&PackId([n; 32]))
}

/// Opens or creates a store with this credentials file content, and probes it. `object_lock` requests object locks.
pub(super) async fn open(
    location: &str,
    credentials: &str,
    object_lock: bool,
) -> Result<BucketStore, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, credentials).unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
    let store = BucketStore::open_or_create(location, file.path(), StoreId::generate(), object_lock).await;
    let store = store.map_err(|error| error.to_string())?;
    store.probe().await.map_err(|error| error.to_string())?;
    Ok(store)
}

pub(super) fn curl(args: &[&str]) -> String {
    let mut curl = Command::new("curl");
    curl.args(["-s", "--fail-with-body", "--noproxy", "*"]).args(args);
    Output::of(curl).ok().text()
}

/// Runs `curl` with an AWS signature for `service`.
pub(super) fn signed_curl(service: &str, args: &[&str]) -> String {
    let (scope, user) = (
        format!("aws:amz:us-east-1:{service}"),
        format!("tester:{}", ObjectServer::SECRET),
    );
    curl(&[&["--aws-sigv4", &scope, "-u", &user], args].concat())
}

/// Returns the text of the first XML element `name`.
fn element<'a>(xml: &'a str, name: &str) -> &'a str {
    let (_, rest) = xml.split_once(&format!("<{name}>")).unwrap();
    rest.split_once('<').unwrap().0
}

/// Serves temporary keys as the instance metadata service and STS do, and returns the port. The keys are already
/// expired, and `issued` counts the responses.
fn identity_service([key_id, secret, token]: [String; 3], issued: Arc<AtomicUsize>) -> u16 {
    const EXPIRY: &str = "2020-01-01T00:00:00Z";
    serve(move |request| {
        let has_session = request.header("x-aws-ec2-metadata-token") == Some("session");
        let body = match (request.method(), request.target()) {
            ("PUT", "/latest/api/token") => return response(200, "session"),
            ("GET", "/latest/meta-data/iam/security-credentials/") if has_session => return response(200, "backup"),
            ("GET", "/latest/meta-data/iam/security-credentials/backup") if has_session => {
                serde_json::json!({"AccessKeyId": key_id, "SecretAccessKey": secret, "Token": token, "Expiration": EXPIRY})
                    .to_string()
            }
            ("POST", target) if target.contains("RoleArn=backup&") && target.ends_with("Token=oidc-good") => format!(
                "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>\
                 <AccessKeyId>{key_id}</AccessKeyId><SecretAccessKey>{secret}</SecretAccessKey>\
                 <SessionToken>{token}</SessionToken><Expiration>{EXPIRY}</Expiration>\
                 </Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>"
            ),
            (_, target) => return response(400, &format!("InvalidIdentityToken in {target}")),
        };
        issued.fetch_add(1, Ordering::SeqCst);
        response(200, &body)
    })
}

#[tokio::test]
async fn s3_accepts_temporary_credentials_and_bucket_settings() {
    let server = ObjectServer::s3();
    let (location, url) = (server.location("p"), format!("http://127.0.0.1:{}", server.port));
    let keys = fs::read_to_string(server.credentials(server.port, ObjectServer::SECRET)).unwrap();
    storage_class_applies_to_packs(&location, &url, &keys).await;
    let temporary = session_token_is_accepted(&server, &location, &url).await;
    role_credentials_are_renewed(&server, &location, &url, temporary).await;
    locks_require_compliance_mode(&server, &url, &keys).await;
}

async fn storage_class_applies_to_packs(location: &str, url: &str, keys: &str) {
    let store = open(
        location,
        &format!("{keys}storage_class = 'REDUCED_REDUNDANCY'"),
        true,
    )
    .await
    .unwrap();
    store.put(&pack(1), "data".into()).await.unwrap();
    let listing = signed_curl("s3", &["-H", UNSIGNED, &format!("{url}/backups")]);
    assert_eq!(
        listing.matches("REDUCED_REDUNDANCY").count(),
        1,
        "only the pack: {listing}"
    );
}

async fn session_token_is_accepted(server: &ObjectServer, location: &str, url: &str) -> [String; 3] {
    let issued = signed_curl(
        "sts",
        &[
            "-d",
            "Action=AssumeRole&Version=2011-06-15&RoleSessionName=test&RoleArn=arn:aws:iam::123456789012:role/test",
            url,
        ],
    );
    let temporary =
        ["AccessKeyId", "SecretAccessKey", "SessionToken"].map(|name| element(&issued, name).to_owned());
    let [key_id, secret, token] = &temporary;
    let session = format!("endpoint = '{url}'\naccess_key_id = '{key_id}'\nsecret_access_key = '{secret}'\n");
    assert_eq!(open(location, &session, false).await.is_err(), server.checks_keys);
    open(location, &format!("{session}session_token = '{token}'"), false)
        .await
        .unwrap();
    temporary
}

async fn role_credentials_are_renewed(
    server: &ObjectServer,
    location: &str,
    url: &str,
    temporary: [String; 3],
) {
    let issued = Arc::new(AtomicUsize::new(0));
    let identity = format!(
        "http://127.0.0.1:{}",
        identity_service(temporary, Arc::clone(&issued))
    );
    let token_file = server.dir().join("token");
    fs::write(&token_file, "oidc-good").unwrap();
    let instance = format!("endpoint = '{url}'\nauth = 'instance_role'\nmetadata_endpoint = '{identity}'");
    let web = format!(
        "endpoint = '{url}'\nauth = 'web_identity'\nsts_endpoint = '{identity}'\nrole_arn = 'backup'\ntoken_file = '{}'",
        token_file.display()
    );
    for credentials in [&instance, &web] {
        let store = open(location, credentials, false).await.unwrap();
        let before = issued.load(Ordering::SeqCst);
        assert_eq!(store.get(&pack(1), 4).await.unwrap(), "data");
        assert!(
            issued.load(Ordering::SeqCst) > before,
            "expired credentials are renewed"
        );
    }
    fs::write(&token_file, "oidc-bad").unwrap();
    let error = open(location, &web, false).await.err().unwrap();
    assert!(
        error.contains("InvalidIdentityToken") && !error.contains("oidc-bad"),
        "{error}"
    );
}

async fn locks_require_compliance_mode(server: &ObjectServer, url: &str, keys: &str) {
    for (mode, checksum) in [
        ("GOVERNANCE", "M6IrJ1mNjBusWYSlmQa7qg=="),
        ("COMPLIANCE", "bAtV4GhRHjlhyrqo+OfhYg=="),
    ] {
        let rule = format!(
            "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>\
             <Mode>{mode}</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>"
        );
        let (checksum, target) = (
            format!("content-md5: {checksum}"),
            format!("{url}/backups?object-lock="),
        );
        signed_curl(
            "s3",
            &[
                "-X",
                "PUT",
                "-H",
                UNSIGNED,
                "-H",
                &checksum,
                "-H",
                "content-type: text/xml",
                "-d",
                &rule,
                &target,
            ],
        );
        let store = open(&server.location(mode), keys, false).await.unwrap();
        store.put(&pack(2), "data".into()).await.unwrap();
        match open(&server.location(mode), keys, true).await {
            Err(error) => assert!(
                mode == "GOVERNANCE" && error.contains("governance mode"),
                "{error}"
            ),
            Ok(store) => {
                assert_eq!(mode, "COMPLIANCE");
                store
                    .lock(Some(&pack(2)), store.now() + 2000 * DAY)
                    .await
                    .unwrap();
            }
        }
    }
}

#[tokio::test]
async fn azure_accepts_tokens_and_reports_archived_blobs() {
    let server = ObjectServer::azure();
    let (location, port) = (server.location("p"), server.port);
    let keys = fs::read_to_string(server.credentials(port, ObjectServer::SECRET)).unwrap();
    let store = open(&location, &format!("{keys}storage_class = 'Cool'"), false)
        .await
        .unwrap();
    store.put(&pack(1), "data".into()).await.unwrap();
    let container = format!("http://127.0.0.1:{port}/tester/backups");
    let listing = curl(&[&format!("{container}?restype=container&comp=list&{SAS}")]);
    assert_eq!(
        listing.matches("<AccessTier>Cool<").count(),
        1,
        "only the pack: {listing}"
    );

    let sas = format!("endpoint = 'http://127.0.0.1:{port}/tester'\nsas_token = '?{SAS}'");
    let store = open(&location, &sas, false).await.unwrap();
    // A wrong signature is refused, and does not appear in the error.
    let error = open(&location, &sas.replace("SWxX", "SWxY"), false)
        .await
        .err()
        .unwrap();
    assert!(error.contains("403") && !error.contains("SWxY"), "{error}");

    let identity = serve(|request| {
        assert!(request.header("metadata") == Some("true") && request.target().contains("client_id=backup"));
        response(200, r#"{"access_token": "granted", "expires_on": "4070908800"}"#)
    });
    // Azurite accepts bearer tokens only over TLS, so the proxy checks the token and sends a signature instead.
    let proxy = serve(move |request| {
        if request.header("authorization") != Some("Bearer granted") {
            return response(401, "");
        }
        let target = request.target();
        let signed = format!("{target}{}{SAS}", if target.contains('?') { '&' } else { '?' });
        let head = request
            .head
            .replacen(target, &signed, 1)
            .replace("authorization: Bearer granted\r\n", "");
        Request { head, ..request }.forward(port)
    });
    let managed = format!(
        "endpoint = 'http://127.0.0.1:{proxy}/tester'\nauth = 'managed_identity'\nclient_id = 'backup'\n\
         metadata_endpoint = 'http://127.0.0.1:{identity}/token'"
    );
    open(&location, &managed, false).await.unwrap();

    let tier = format!("{container}/p/{}?comp=tier&{SAS}", pack(1));
    curl(&[
        "-X",
        "PUT",
        "-H",
        "x-ms-access-tier: Archive",
        "-H",
        "content-length: 0",
        &tier,
    ]);
    assert!(store.list(Area::Packs, None, 9).await.unwrap()[0].is_archived);
    let error = store.get(&pack(1), 4).await.unwrap_err();
    assert!(error.is_archived() && !error.is_outage(), "{error}");
    let mut upload = store.begin_upload().await.unwrap();
    upload.write("data".into()).await.unwrap();
    upload.replace(&pack(1)).await.unwrap();
    assert_eq!(store.get(&pack(1), 4).await.unwrap(), "data");
}

/// The mock S3 service is virtual-hosted. It throttles the first request, lists objects in reverse order, and fails
/// every read of a pack: pack 1 with status 403 and the others with 500.
#[tokio::test]
async fn unordered_listings_are_complete_and_one_bad_object_is_no_outage() {
    let (marker, requests) = (
        format!("version = 1\nid = '{}'", StoreId::generate()),
        Arc::new(AtomicUsize::new(0)),
    );
    let (request_count, request_cap) = (Arc::clone(&requests), 1000);
    let port = serve(move |request| {
        let target = request.target();
        match request_count.fetch_add(1, Ordering::SeqCst) {
            0 => return b"HTTP/1.1 429 Slow\r\nretry-after: 1\r\nconnection: close\r\ncontent-length: 0\r\n\r\n".into(),
            count if count >= request_cap => {
                return response(403, "<Error><Code>AccessDenied</Code><Message>cap reached</Message></Error>");
            }
            _ if target == "/p/holdfast-store.toml" => return object_response(&marker),
            _ if target.ends_with(pack(1).as_str()) => return response(403, ""),
            _ if !target.starts_with("/?") => return response(500, ""),
            _ => {}
        }
        // Each page has two of the six packs. The continuation token is the number of the page's first pack.
        let token = target
            .split_once("continuation-token=")
            .map(|(_, rest)| rest.as_bytes()[0] - b'0');
        let last = token.unwrap_or(6);
        let object = |n| format!("<Contents><Key>p/{}</Key><Size>1</Size></Contents>", pack(n));
        let (objects, next) = (object(last) + &object(last - 1), last - 2);
        let page = format!(
            "<IsTruncated>{}</IsTruncated><NextContinuationToken>{next}</NextContinuationToken>",
            next > 0
        );
        response(
            200,
            &format!("<ListBucketResult>{objects}{page}</ListBucketResult>"),
        )
    });
    let file = tempfile::NamedTempFile::new().unwrap();
    let keys = "access_key_id = 'id'\nsecret_access_key = 'secret'\nvirtual_hosted = true";
    fs::write(&file, format!("endpoint = 'http://127.0.0.1:{port}'\n{keys}")).unwrap();
    let store = BucketStore::open("s3://bucket/p", file.path()).await.unwrap();
    let mut names = Vec::new();
    while let Some(listed) = store.list(Area::Packs, names.last(), 1).await.unwrap().pop() {
        names.push(listed.name);
    }
    assert_eq!(names, (1..=6).map(pack).collect::<Vec<_>>());
    assert_eq!(
        requests.load(Ordering::SeqCst),
        6,
        "three pages, and three requests for the marker"
    );

    // The retries for both packs take about 15 seconds, so the short run tests only one.
    for failing in 1..=seed::count(1, 2) as u8 {
        let error = store.get(&pack(failing), 1).await.unwrap_err();
        assert!(error.is_unreadable() && !error.is_outage(), "{error}");
    }
    requests.store(request_cap, Ordering::SeqCst);
    let error = store.get(&pack(1), 1).await.unwrap_err();
    assert!(
        error.is_outage() && error.to_string().contains("cap reached"),
        "{error}"
    );
}
