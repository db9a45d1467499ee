//! Bundles for tests.

use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::http::{self, Response};
use crate::programs::{program, root, run};

/// Separates the parts of an upload.
pub const BOUNDARY: &str = "----conduct-tests-7d1f0a";

/// A web server that responds with its name and host.
const SERVER: &str = r#"
import http.server, os, sys, urllib.request

class Hello(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        body = ("hello from %s on %s\n" % (os.environ["BUNDLE_NAME"], os.environ["BUNDLE_HOST_IP"])).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

server = http.server.ThreadingHTTPServer((os.environ["WEB_BIND_IP"], int(os.environ["WEB_BIND_PORT"])), Hello)
print("listening on port", server.server_port, flush=True)
print("this goes to the other stream", file=sys.stderr, flush=True)
status = "%s/bundles/%s?isStarted=true" % (os.environ["CONDUCTR_STATUS"], os.environ["BUNDLE_ID"])
try:
    urllib.request.urlopen(urllib.request.Request(status, method="PUT")).read()
except ConnectionResetError:
    pass  # A test has killed the daemon after it took the signal.
server.serve_forever()
"#;

/// A program that fails before it is ready.
const FAILING: &str = r#"
import sys
print("starting up", flush=True)
print("DATABASE_URL is not set", file=sys.stderr, flush=True)
sys.exit(1)
"#;

#[derive(Debug)]
pub struct Bundle {
    folder: PathBuf,
    archive: PathBuf,
    conf: String,
}

impl Bundle {
    /// A web server with the service name `name`, in a folder below `place`.
    pub fn web(place: &Path, name: &str) -> Bundle {
        Bundle::python(place, name, SERVER, "")
    }

    /// Like [`Bundle::web`], with more lines in its `bundle.conf`.
    pub fn web_with(place: &Path, name: &str, more: &str) -> Bundle {
        Bundle::python(place, name, SERVER, more)
    }

    /// A bundle whose program writes a reason and exits with 1.
    pub fn failing(place: &Path, name: &str) -> Bundle {
        Bundle::python(place, name, FAILING, "")
    }

    /// A bundle that is ready at once and needs few resources. `more` is added to its
    /// `bundle.conf`.
    pub fn ready(place: &Path, name: &str, more: &str) -> Bundle {
        let program = program("ready");
        let conf = format!(
            r#"version = "1"
name = {name}
compatibility-version = "1"
system = {name}
system-version = "1"
nr-of-cpus = 0.001
memory = 1 MiB
disk-space = 1 MiB
roles = [web]
components.ready {{
  description = "For tests"
  file-system-type = universal
  start-command = ["{program}"]
  endpoints {{}}
}}
{more}
"#,
            program = program.display()
        );
        let folder = place.join(name);
        write(&folder.join("bundle.conf"), &conf);
        write(
            &folder.join("ready/README"),
            "The program is elsewhere.
",
        );
        Bundle::packed(&folder, conf)
    }

    /// A bundle with this Python program.
    pub fn python(place: &Path, name: &str, program: &str, more: &str) -> Bundle {
        let conf = conf(name, "1.0.0", r#"["python3", "web/run.py"]"#, more);
        let folder = place.join(name);
        write(&folder.join("bundle.conf"), &conf);
        write(&folder.join("web/run.py"), program);
        Bundle::packed(&folder, conf)
    }

    /// A bundle with this number of random bytes.
    pub fn large(place: &Path, name: &str, bytes: u64) -> Bundle {
        let folder = place.join(name);
        std::fs::create_dir_all(folder.join("ready")).expect("a folder");
        let random = std::fs::File::open("/dev/urandom").expect("Linux has this device");
        let mut file = std::fs::File::create(folder.join("ready/bytes")).expect("a file");
        std::io::copy(&mut random.take(bytes), &mut file).expect("there is room");
        Bundle::ready(place, name, "")
    }

    /// A release of a fast web server. It responds with the release and the id of its instance.
    pub fn answerer(place: &Path, name: &str, release: &str) -> Bundle {
        let command = format!(r#"["web/answerer", "{release}"]"#);
        let conf = conf(name, release, &command, "max-per-node = 10");
        let folder = place.join(format!("{name}-{release}"));
        write(&folder.join("bundle.conf"), &conf);
        let program = program("answerer");
        std::fs::create_dir_all(folder.join("web")).expect("a folder");
        std::fs::copy(program, folder.join("web/answerer")).expect("a program");
        Bundle::packed(&folder, conf)
    }

    /// A sample from the folder `bundles`, copied to a folder below `place`.
    pub fn sample(place: &Path, name: &str) -> Bundle {
        let sample = root().join("bundles").join(name);
        run(Command::new("cp").arg("-r").arg(&sample).arg(place)).ok();
        let folder = place.join(name);
        let make_image = folder.join("make-image");
        if make_image.exists() {
            run(Command::new(&make_image).arg(folder.join("hello"))).ok();
            std::fs::remove_file(&make_image).expect("it exists");
        }
        let conf = std::fs::read_to_string(folder.join("bundle.conf")).expect("it has one");
        Bundle::packed(&folder, conf)
    }

    /// The bundle `conduct-haproxy`.
    pub fn haproxy(place: &Path) -> Bundle {
        let conf = std::fs::read_to_string(root().join("bundles/haproxy/bundle.conf"));
        let conf = conf.expect("a file of the repository");
        let folder = place.join("conduct-haproxy");
        write(&folder.join("bundle.conf"), &conf);
        let bin = folder.join("haproxy/bin");
        std::fs::create_dir_all(&bin).expect("a folder");
        std::fs::copy(program("conduct-haproxy"), bin.join("conduct-haproxy")).expect("a program");
        Bundle::packed(&folder, conf)
    }

    /// Like [`Bundle::answerer`], at another path of the ingress.
    pub fn answerer_at(place: &Path, name: &str, release: &str, path: &str) -> Bundle {
        let bundle = Bundle::answerer(place, name, release);
        let conf = bundle.conf.replace(&format!("\"/{name}\""), &format!("\"{path}\""));
        assert_ne!(conf, bundle.conf, "the path is replaced");
        write(&bundle.folder.join("bundle.conf"), &conf);
        Bundle::packed(&bundle.folder, conf)
    }

    /// Like [`Bundle::answerer`], also at this TCP port of the ingress.
    pub fn answerer_on(place: &Path, name: &str, release: &str, port: u16) -> Bundle {
        let bundle = Bundle::answerer(place, name, release);
        let rule = format!("acls = [{{ tcp {{ requests = [{port}] }} }}, ");
        let conf = bundle.conf.replace("acls = [", &rule);
        assert_ne!(conf, bundle.conf, "the port is added");
        write(&bundle.folder.join("bundle.conf"), &conf);
        Bundle::packed(&bundle.folder, conf)
    }

    /// The same bundle with more lines in its `bundle.conf`.
    #[must_use]
    pub fn with(self, more: &str) -> Bundle {
        let conf = format!("{}{more}\n", self.conf);
        write(&self.folder.join("bundle.conf"), &conf);
        Bundle::packed(&self.folder, conf)
    }

    fn packed(folder: &Path, conf: String) -> Bundle {
        let archive = folder.with_extension("zip");
        let mut bndl = Command::new(program("bndl"));
        run(bndl.arg(folder).arg("-o").arg(&archive)).ok();
        Bundle { folder: folder.to_owned(), archive, conf }
    }

    /// The folder from which it was packed.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    pub fn archive(&self) -> &Path {
        &self.archive
    }

    pub fn conf(&self) -> &str {
        &self.conf
    }

    /// The bytes of its archive.
    pub fn bytes(&self) -> Vec<u8> {
        std::fs::read(&self.archive).expect("the archive exists")
    }

    /// The file name for uploads, which contains the digest.
    pub fn file_name(&self) -> String {
        let mut bndl = Command::new(program("bndl"));
        let ran = run(bndl.arg("inspect").arg(&self.archive));
        let digest = ran.ok().lines().find_map(|line| line.strip_prefix("digest"));
        let name = self.folder.file_name().and_then(|name| name.to_str());
        let (name, digest) = name.zip(digest).expect("a name and a digest");
        format!("{name}-{}.zip", digest.trim())
    }

    /// Uploads it to a control API.
    pub fn load(&self, to: SocketAddr) -> Result<Response, String> {
        send(to, &self.form(), &[])
    }

    /// The body of the upload.
    pub fn form(&self) -> Vec<u8> {
        let name = self.file_name();
        form(&[
            ("bundleConf", Some("bundle.conf"), self.conf.as_bytes()),
            ("bundle", Some(&name), &self.bytes()),
        ])
    }
}

/// Name, file name and content of a part.
pub type Part<'a> = (&'a str, Option<&'a str>, &'a [u8]);

/// Uploads parts, which can be invalid.
pub fn upload(
    to: SocketAddr,
    parts: &[Part<'_>],
    headers: &[(&str, &str)],
) -> Result<Response, String> {
    send(to, &form(parts), headers)
}

/// Uploads a body from [`form`].
pub fn send(to: SocketAddr, form: &[u8], headers: &[(&str, &str)]) -> Result<Response, String> {
    let kind = format!("multipart/form-data; boundary={BOUNDARY}");
    let mut all = vec![("Content-Type", kind.as_str())];
    all.extend_from_slice(headers);
    http::request(to, "POST", "/v2/bundles", &all, form)
}

/// The body of an upload with these parts.
pub fn form(parts: &[Part<'_>]) -> Vec<u8> {
    let mut body = Vec::new();
    for (name, file, content) in parts {
        let file = file.map_or_else(String::new, |file| format!("; filename=\"{file}\""));
        write!(
            body,
            "--{BOUNDARY}\r\nContent-Disposition: form-data; name=\"{name}\"{file}\r\n\r\n"
        )
        .expect("writing to memory succeeds");
        body.extend_from_slice(content);
        body.extend_from_slice(b"\r\n");
    }
    write!(body, "--{BOUNDARY}--\r\n").expect("writing to memory succeeds");
    body
}

fn conf(name: &str, release: &str, command: &str, more: &str) -> String {
    format!(
        r#"version = "1"
name = {name}
compatibility-version = "1"
system = {name}
system-version = "1"
tags = ["{release}"]
nr-of-cpus = 0.01
memory = 64 MiB
disk-space = 10 MiB
roles = [web]
components {{
  web {{
    description = "For tests"
    file-system-type = universal
    start-command = {command}
    endpoints {{
      web {{
        bind-protocol = http
        bind-port = 0
        service-name = {name}
        acls = [{{ http {{ requests = [{{ path-beg = "/{name}" }}] }} }}]
      }}
    }}
  }}
}}
{more}
"#
    )
}

fn write(path: &Path, content: &str) {
    let folder = path.parent().expect("it is in a folder");
    std::fs::create_dir_all(folder).expect("a folder");
    std::fs::write(path, content).expect("a file");
}
