//! Only the browser that opened the printed link can use the console.

use holdfast_integration::harness::{
    Cluster,
    console::{Console, Response},
    exit_code::INVALID,
};

#[test]
fn requests_need_the_session_a_loopback_host_and_a_form_of_the_console() {
    let cluster = Cluster::start();
    let refused = cluster
        .ctl(["console", "--listen", "0.0.0.0:0"])
        .expect_code(INVALID);
    assert!(refused.stderr.contains("only on loopback"), "{}", refused.stderr);

    let (console, other) = (Console::start(&cluster), Console::start(&cluster));
    links_sign_in_once(&console, &other);
    pages_need_the_path_the_cookie_and_the_host(&console, &other);
    forms_need_the_origin_and_the_token(&console, &other);
    bad_input_is_explained(&console);

    for line in console.process.lines() {
        let secrets = [
            &console.base[1..],
            console.cookie.split_once('=').unwrap().1,
            &console.csrf,
        ];
        assert!(!secrets.iter().any(|secret| line.contains(secret)), "{line}");
    }
    assert!(console.process.terminate().success());
}

/// Asserts that the request was refused, and that the response reveals no secret.
#[track_caller]
fn assert_refused(console: &Console, response: Response) {
    let response = response.expect(403);
    let all = response.head.clone() + &response.html();
    assert!(
        !all.contains(&console.base[1..]) && !all.contains(&console.csrf),
        "{all}"
    );
    assert!(response.header("set-cookie").is_none() && response.header("content-security-policy").is_some());
}

fn links_sign_in_once(console: &Console, other: &Console) {
    let open = |link: &str| {
        console.send(
            "GET",
            &link[link.find("/login").unwrap()..],
            &[("Host", &console.address)],
            "",
        )
    };
    for link in ["/login", "/login?token=", &other.link()] {
        assert_refused(console, open(link));
    }
    let link = console.link();
    let response = open(&link).expect(303);
    let expected = format!(
        "{}; Path={}/; HttpOnly; SameSite=Lax",
        console.cookie, console.base
    );
    assert_eq!(response.header("set-cookie"), Some(expected.as_str()));
    assert_refused(console, open(&link));
}

fn pages_need_the_path_the_cookie_and_the_host(console: &Console, other: &Console) {
    let (host, cookie, page) = (
        console.address.as_str(),
        console.cookie.as_str(),
        format!("{}/", console.base),
    );
    let get = |target: &str, host: &str, cookie: &str| {
        console.send("GET", target, &[("Host", host), ("Cookie", cookie)], "")
    };
    assert_refused(console, get(&page, host, ""));
    assert_refused(console, get(&page, host, &other.cookie));
    assert_refused(console, get("/", host, cookie));
    assert_refused(console, get(&format!("{}/", other.base), host, cookie));
    // These are only header values; every request goes to the console's own port.
    for name in [
        "console.invalid",
        "localhost.invalid",
        "127.0.0.1.invalid:80",
        "x@127.0.0.1",
        "",
    ] {
        assert_refused(console, get(&page, name, cookie));
    }
    // An SSH tunnel can change the port, and another console adds a cookie of the same name.
    let _ = get(&page, "localhost:7480", &format!("{}; {cookie}", other.cookie)).expect(200);

    let response = console.get("/").expect(200).shows(&["No sources yet"]);
    let policy = response.header("content-security-policy").unwrap();
    assert!(policy.starts_with("default-src 'none';") && policy.contains("frame-ancestors 'none'"));
    assert!(
        !policy.contains("unsafe") && policy.contains(" script-src 'self';"),
        "{policy}"
    );
    assert_eq!(response.header("cache-control"), Some("no-store"));
    assert_eq!(response.header("referrer-policy"), Some("same-origin"));
    assert_eq!(response.header("x-content-type-options"), Some("nosniff"));
}

fn forms_need_the_origin_and_the_token(console: &Console, other: &Console) {
    let post = |origin: Option<&Console>, token: &str| {
        let origin = origin.map(|origin| format!("http://{}", origin.address));
        let mut headers = vec![("Host", console.address.as_str()), ("Cookie", &console.cookie)];
        headers.extend(origin.as_deref().map(|origin| ("Origin", origin)));
        console.send(
            "POST",
            &format!("{}/theme", console.base),
            &headers,
            &format!("theme=dark&back=/jobs{token}"),
        )
    };
    let token = format!("&csrf={}", console.csrf);
    assert_refused(console, post(None, &token));
    assert_refused(console, post(Some(other), &token));
    assert_refused(console, post(Some(console), ""));
    assert_refused(console, post(Some(console), &format!("&csrf={}", other.csrf)));
    let accepted = post(Some(console), &token).expect(303);
    assert_eq!(
        accepted.header("location").unwrap(),
        format!("{}/jobs", console.base)
    );
    assert!(
        accepted
            .header("set-cookie")
            .unwrap()
            .starts_with("holdfast_theme=dark;")
    );

    let elsewhere = console.post(
        "/theme",
        &[("theme", "dark"), ("back", "http://console.invalid/")],
    );
    assert_eq!(
        elsewhere.header("location").unwrap(),
        format!("{}/", console.base)
    );
    let _ = console
        .post("/theme", &[("back", &"x".repeat(64 * 1024))])
        .expect(413);
    let _ = console.get("/backup?source=web1/data").expect(405);
}

fn bad_input_is_explained(console: &Console) {
    for target in [
        "/source",
        "/source?source=no-slash",
        "/job?id=%3Cb%3E",
        "/?page=x",
        "/audit?after=x",
    ] {
        let response = console.get(target).expect(400).shows(&["Request not accepted"]);
        assert!(!response.html().contains("<b>"), "{target}");
    }
    let _ = console
        .get("/source?source=web1/data")
        .expect(404)
        .shows(&["web1/data does not exist"]);
    let response = console.get("/jobs?q=%22%3E%3Cb%3E").expect(200);
    assert_eq!(response.field("q"), "\"><b>");
    assert!(!response.html().contains("<b>"));
}
