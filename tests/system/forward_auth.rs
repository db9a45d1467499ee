//! Tests forward authentication with oauth2-proxy, and Gitea as its identity provider.

use std::fs;
use std::process::Command;

use conduct_tests::gitea::Gitea;
use conduct_tests::tools::have;
use conduct_tests::{Bundle, Cluster, eventually, holds, http, run};

const SIGNAL_START: &str = r#"
import http.server, os, urllib.request
status = "%(CONDUCTR_STATUS)s/bundles/%(BUNDLE_ID)s?isStarted=true" % os.environ
urllib.request.urlopen(urllib.request.Request(status, method="PUT")).read()
ip, port = os.environ["WEB_BIND_IP"], os.environ["WEB_BIND_PORT"]
"#;

const ECHO_HEADERS: &str = r#"
class Echo(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write((self.path + "\n" + str(self.headers)).encode())
http.server.ThreadingHTTPServer((ip, int(port)), Echo).serve_forever()
"#;

/// Opens a URL, submits Gitea's login and consent forms, and prints the final page.
const LOG_IN: &str = r#"
import html, re, sys, urllib.parse as parse, urllib.request as request
url, user, password = sys.argv[1:]
browser = request.build_opener(request.HTTPCookieProcessor(), request.ProxyHandler({}))
browser.addheaders = [("X-Auth-Request-Email", "forged")]
def submit(page, path, **fields):
    hidden = re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', page.read().decode())
    fields.update((name, html.unescape(value)) for name, value in hidden)
    return browser.open(parse.urljoin(page.url, path), parse.urlencode(fields).encode())
page = submit(browser.open(url), "/user/login", user_name=user, password=password)
if page.url != url:
    page = submit(page, "/login/oauth/grant", granted="true")
print(page.read().decode())
"#;

const COMPOSE: &str = "
name: shop
services:
  web:
    x-conduct:
      bundle: ./web
      routes:
        - {path-beg: /, forward-auth: {service: auth, path: /, copy-headers: [X-Auth-Request-Email]}}
  auth:
    x-conduct: {bundle: ./auth, routes: [{path-beg: /oauth2/}], conf: {disk-space: 200 MiB}}
    mem_limit: 256m
";

#[test]
fn oauth2_proxy_signs_a_user_in_to_a_protected_route() {
    if !have("gitea", "gitea") || !have("oauth2-proxy", "oauth2-proxy") {
        return;
    }
    let gitea = Gitea::start();
    let cluster = Cluster::with(1, &["conduct.ingress.enabled=on"]);
    let ingress = cluster[0].ingress();
    let callback = format!("http://{ingress}/oauth2/callback");
    let (id, secret) = gitea.oauth_app(&[callback.as_str()]);

    // The manual's settings for Gitea, and for forward authentication with a static upstream.
    let url = gitea.url();
    let flags = format!(
        "--provider=github --client-id={id} --client-secret={secret} --redirect-url={callback} \
         --login-url={url}/login/oauth/authorize --redeem-url={url}/login/oauth/access_token \
         --validate-url={url}/api/v1/user/emails --email-domain=* --reverse-proxy \
         --upstream=static://202 --set-xauthrequest --skip-provider-button \
         --cookie-secret=0123456789abcdef0123456789abcdef --cookie-secure=false"
    );
    let script = format!(
        "{SIGNAL_START}os.execv('web/oauth2-proxy', f'auth --http-address={{ip}}:{{port}} {flags}'.split())"
    );
    let dir = cluster.dir().join("project");
    let auth = Bundle::python(&dir, "auth", &script, "");
    let copy = r#"cp "$(command -v oauth2-proxy)" web"#;
    run(Command::new("sh").args(["-c", copy]).current_dir(auth.dir())).ok();
    Bundle::python(&dir, "web", &[SIGNAL_START, ECHO_HEADERS].concat(), "");
    fs::write(dir.join("compose.yaml"), COMPOSE).unwrap();
    run(cluster[0].conduct(&["up"]).current_dir(&dir)).ok();

    eventually("anonymous clients are sent to the provider", || {
        let response = http::request(ingress, "GET", "/orders", &[], b"")?;
        holds(response.header("location").is_some_and(|to| to.starts_with(&url)), &response)
    });
    let target = format!("http://{ingress}/orders?page=2");
    let output =
        run(Command::new("python3").args(["-c", LOG_IN, &target, Gitea::USER, Gitea::PASSWORD]));
    let page = output.ok();
    assert!(page.starts_with("/orders?page=2\n"), "{page}");
    assert!(page.contains("x-auth-request-email: ") && !page.contains("forged"), "{page}");
}
