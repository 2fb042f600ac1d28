//! A viewer and an operator sign in to the shared console through oauth2-proxy and an OpenID Connect provider.

use crate::interfaces::console::shared::{OPERATORS, SOURCE, audited, cluster_with_a_backup};
use holdfast_integration::harness::{
    SingleSignOn,
    browser::Browser,
    shared_console::{self, SharedConsole, create_user},
};

/// Turns the theme form, which has a valid CSRF token, into the form that starts a backup, and submits it.
const SUBMIT_BACKUP: &str = "(form => { form.action = '/backup'; form.back.name = 'source'; \
                             form.source.value = 'web1/data'; form.submit() })(document.forms[0])";

fn sign_in(url: &str, account: &str) -> Browser {
    let browser = Browser::start();
    browser.open(url);
    browser.fill("login", account);
    browser.press("Sign in");
    browser.wait_for(&format!("//header[contains(., '{account}@example.com')]"));
    browser.press(SOURCE);
    browser.wait_for_text("Restore with your own credentials");
    browser
}

#[test]
#[ignore = "needs chromium, oauth2-proxy and oidc-provider; integration/run.sh --long runs it"]
fn only_an_operator_starts_a_backup_and_is_named_in_the_audit_log() {
    let cluster = cluster_with_a_backup();
    let user = create_user(&cluster, "console", &["--role", "operator"]);
    let proxy = SingleSignOn::start(&shared_console::socket(&cluster));
    let console = SharedConsole::start(&cluster, &user, &proxy.url, &OPERATORS);
    let _ = console
        .send("GET", "/", &[("Host", console.host())], "")
        .expect(403)
        .shows(&["does not identify a person"]);

    let viewer = sign_in(&proxy.url, "vera");
    assert_eq!(
        viewer.evaluate("document.querySelectorAll('main button').length"),
        0
    );
    viewer.capture("shared-viewer");
    let _ = viewer.evaluate(SUBMIT_BACKUP);
    viewer.wait_for_text("Only an operator");
    viewer.open(&format!("{}/restore?source={SOURCE}", proxy.url));
    viewer.wait_for_text("holdfastctl restore web1/data --to DIRECTORY");
    viewer.capture("shared-command");
    assert!(audited(&cluster).is_empty());
    drop(viewer);

    let operator = sign_in(&proxy.url, "olga");
    operator.capture("shared-operator");
    operator.press("Back up now");
    operator.wait_for("//h1[contains(., 'Backup of') and contains(., 'Succeeded')]");
    operator.wait_for_text("user/console for olga@example.com");
    assert_eq!(
        audited(&cluster),
        ["user/console for olga@example.com: backup.run"]
    );
}
