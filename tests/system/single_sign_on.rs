//! Tests single sign-on with a real browser and a real provider.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use conduct_tests::browser::Driver;
use conduct_tests::client::{WITH_AUTH, conduct};
use conduct_tests::gitea::Gitea;
use conduct_tests::tools::have;
use conduct_tests::{Cluster, run};
use serde_json::json;

const BUTTON: &str = "Log in with single sign-on";
const CLI_REDIRECT: &str = "http://127.0.0.1:9250/";

#[test]
fn users_log_in_to_the_console_and_the_cli_through_gitea() {
    let tools = [("gitea", "gitea"), ("chromium", "chromium"), ("chromedriver", "chromium-driver")];
    if !tools.iter().all(|(tool, package)| have(tool, package)) {
        return;
    }
    let cluster = Cluster::with(1, WITH_AUTH);
    let node = &cluster[0];
    let console = format!("https://{}/", node.control());
    let gitea = Gitea::start();
    gitea.api("POST", "/orgs", &json!({"username": "acme"}));
    let fingerprint = node.credentials().unwrap().split_once('#').unwrap().1;
    let redirect = format!("{CLI_REDIRECT}{fingerprint}");
    let (id, secret) = gitea.oauth_app(&[&console, &redirect]);
    let file = cluster.dir().join("client-secret");
    fs::write(&file, secret).unwrap();
    let mut enable =
        node.conduct(&["oidc", "enable-sso", "--issuer", &gitea.url(), "--client-id", &id]);
    let enabled = enable.stdin(File::open(file).unwrap()).output().unwrap();
    assert!(enabled.status.success(), "{enabled:?}");

    let driver = Driver::start();
    let browser = driver.browser(1280, 900);
    browser.open(&format!("{console}?code=planted&state=planted"));
    browser.wait_for_text("was not started in this tab");
    browser.press(BUTTON);
    browser.wait_until("document.querySelector('#password')");
    browser.type_into("#user_name", Gitea::USER);
    browser.type_into("#password", Gitea::PASSWORD);
    browser.press("Sign In");
    browser.press("Authorize Application");
    browser.wait_until("document.body?.innerText.includes('rule matches the user')");

    conduct(node, "oidc trust staff --group acme --role view").ok();
    browser.press(BUTTON);
    browser.wait_until("document.body?.innerText.includes('(view)')");
    assert_eq!(browser.run("return location.search"), "");

    let trusted = conduct(node, &format!("oidc trust ada --email {} --role admin", Gitea::EMAIL));
    let mut command = node.conduct(&["login", "--sso", trusted.ok().trim()]);
    let mut login = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut messages = BufReader::new(login.stderr.take().unwrap()).lines();
    let message = messages.next().unwrap().unwrap();
    let url = message.strip_prefix("To log in, open ").expect(&message);
    browser.open(&format!("{redirect}?code=planted&state=planted"));
    browser.wait_for_text("does not belong");
    // A code for another cluster must not reach this one, which chose the state.
    let state = url.split('&').find(|pair| pair.starts_with("state=")).unwrap();
    browser.open(&format!("{CLI_REDIRECT}other?code=planted&{state}"));
    browser.wait_for_text("does not belong");
    browser.open(url);
    browser.wait_for_text("return to the terminal");
    let status = login.wait().unwrap();
    assert!(status.success(), "{:?}", messages.next());

    drop(gitea);
    let mut as_user = node.conduct(&["token", "list"]);
    as_user.env_remove("CONDUCT_TOKEN").env_remove("CONDUCTR_HOST");
    assert!(run(&mut as_user).ok().contains("ada_example.com.ada."));
    browser.open(&console);
    browser.wait_for_text("(view)");

    conduct(node, "oidc disable-sso").ok();
    run(&mut as_user).failed(5, "the token is not valid");
    browser.wait_for_text("Access token");
}
