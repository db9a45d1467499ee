//! `conduct init`: generates a `compose.yaml` for an application.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use conduct_compose::default_project_name;
use serde_json::{Value, json};

use crate::ci::{self, Provider};
use crate::compose::{FileOptions, default_file, read_text};
use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, OrFail as _};

const PUBLIC_PORT: u16 = 8080;

/// Generates the YAML definition of a Compose service. Takes the project directory and the name of
/// the file that identified the application type, such as `Dockerfile`.
type Template = fn(&Path, &str) -> io::Result<String>;

/// Files that identify an application's type, each with the Compose template for that type. The
/// first listed file that exists selects the template.
const TEMPLATES: [(&str, Template); 9] = [
    ("bundle.conf", bundle),
    ("Dockerfile", dockerfile),
    ("Containerfile", dockerfile),
    ("package.json", node),
    ("manage.py", python),
    ("app.py", python),
    ("main.py", python),
    ("go.mod", go),
    ("index.html", static_site),
];

/// Generate a compose.yaml for an application
///
/// Detects Dockerfiles, Node.js, Python, Go and static sites. An existing Compose file is
/// validated and left unchanged.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct init && conduct up")]
pub(crate) struct Args {
    /// Application directory
    #[arg(default_value = ".")]
    directory: PathBuf,
    /// Also write a CI workflow that previews each pull request and deploys the main branch
    #[arg(long, value_name = "PROVIDER", value_enum)]
    ci: Option<Provider>,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let display_path = args.directory.display().to_string();
    let existing = default_file(&args.directory);
    let path = existing.clone().unwrap_or_else(|| args.directory.join("compose.yaml"));
    let name = path.strip_prefix(".").unwrap_or(&path).display().to_string();
    let text = match existing {
        Some(_) => format!("{name} already exists and is valid.\n"),
        None => format!("Wrote {name} for {}.\n", write_file(&args.directory, &path)?),
    };

    let mut options = FileOptions::default();
    options.files.push(display_path.clone());
    let project = options.read(&[], session).await?.project;
    if let Some(provider) = args.ci {
        session.output.note(text.trim_end());
        ci::set_up(provider, &project, &args.directory, session)?;
        return Ok(Exit::Done);
    }

    session.show(&text, &json!({"file": name, "isNew": existing.is_none()}))?;
    let apply = session.command(format!("up {display_path}").trim_end_matches(" ."));
    session.hint(format_args!("Run it with: {apply}"));
    Ok(Exit::Done)
}

/// Generates the Compose file at `path`. Returns the name of the file that identified the
/// application type, such as `Dockerfile`.
fn write_file(dir: &Path, path: &Path) -> Result<&'static str, Failure> {
    let canonical = dir
        .canonicalize()
        .or_fail(Exit::NotFound, format_args!("could not find {}", dir.display()))?;
    let Some((marker, template)) =
        TEMPLATES.iter().find(|(file, _)| canonical.join(file).is_file())
    else {
        let known = TEMPLATES.map(|(file, _)| file).join(", ");
        let failure = Failure::new(
            Exit::NotFound,
            format_args!("{} has none of {known}", canonical.display()),
        );
        return Err(failure.hint("Add a Dockerfile: it works for every language."));
    };

    let keys = template(&canonical, marker)
        .or_fail(Exit::Failed, format_args!("could not read {marker}"))?;
    let keys: String = keys.lines().map(|line| format!("    {line}\n")).collect();
    let name = Some(default_project_name(&canonical))
        .filter(|name| !name.is_empty())
        .unwrap_or_else(|| "app".to_owned());
    let text = format!(
        "# Deploy this file with `conduct up`. Preview the changes with `conduct diff`.
name: {name}

services:
  app:
{keys}    deploy:
      # With 2 or more, the service stays available if a node fails.
      replicas: 1
"
    );

    let written = File::create_new(path).and_then(|mut file| file.write_all(text.as_bytes()));
    written.or_fail(Exit::Failed, format_args!("could not write {}", path.display()))?;
    Ok(marker)
}

fn render_ports(port: u16) -> String {
    format!(
        "ports:\n  # The public port, and the port that the application listens on.\n  \
         - \"{PUBLIC_PORT}:{port}\"\n"
    )
}

/// Formats `value` as YAML, escaping `$` to prevent variable interpolation.
fn quote_yaml(value: &Value) -> String {
    value.to_string().replace('$', "$$")
}

fn bundle(_: &Path, _: &str) -> io::Result<String> {
    Ok("x-conduct:\n  # Resources and routes are defined in bundle.conf.\n  bundle: .\n".to_owned())
}

fn dockerfile(dir: &Path, file: &str) -> io::Result<String> {
    let text = read_text(&dir.join(file))?.to_ascii_lowercase();
    let exposed = text.lines().rev().filter_map(|line| line.trim().strip_prefix("expose "));
    let port = exposed
        .flat_map(str::split_whitespace)
        .find_map(|port| port.trim_end_matches("/tcp").parse().ok());
    let ports = port.map_or_else(
        || format!("# If the application listens on a port:\n# ports: [\"{PUBLIC_PORT}:8000\"]\n"),
        render_ports,
    );
    Ok(format!(
        "# Needs docker or buildah on this machine.\nbuild:\n  context: .\n  dockerfile: {file}\n{ports}"
    ))
}

/// Renders a Compose service that runs `command` in a language runtime image. If there is no
/// `install` step, the service mounts the project directory instead of building an image.
fn render_application(image: &str, install: Option<&str>, command: &Value, port: u16) -> String {
    let origin = match install {
        Some(install) => format!(
            "# Needs docker or buildah on this machine. A .dockerignore keeps files out of the image.
build:
  context: .
  dockerfile_inline: |
    FROM docker.io/library/{image}
    WORKDIR /app
    COPY . .
    RUN {install}"
        ),
        None => format!("image: {image}\n# Each instance gets a copy of this directory.\nvolumes: [\".:/app:ro\"]\nworking_dir: /app"),
    };
    format!(
        "{origin}\ncommand: {}\n# Forwards signals to the application.\ninit: true\n\
         environment:\n  PORT: {port}\n{}",
        quote_yaml(command),
        render_ports(port)
    )
}

fn node(dir: &Path, file: &str) -> io::Result<String> {
    let package: Value = serde_json::from_str(&read_text(&dir.join(file))?)?;
    let needs_build = ["/dependencies", "/devDependencies", "/scripts/build"]
        .iter()
        .any(|pointer| package.pointer(pointer).is_some());
    let command = match package.pointer("/scripts/start") {
        Some(_) => json!(["npm", "start"]),
        None if dir.join("server.js").exists() => json!(["node", "server.js"]),
        None => json!(["node", "."]),
    };

    Ok(render_application(
        "node",
        needs_build.then_some("npm install && npm run build --if-present"),
        &command,
        3000,
    ))
}

fn python(dir: &Path, file: &str) -> io::Result<String> {
    let installers = [
        ("requirements.txt", "pip install -r requirements.txt"),
        ("pyproject.toml", "pip install ."),
    ];
    let install =
        installers.iter().find(|(file, _)| dir.join(file).exists()).map(|installer| installer.1);

    let source = read_text(&dir.join(file))?;
    let module = file.trim_end_matches(".py");
    let arguments = match file {
        "manage.py" => "manage.py runserver 0.0.0.0:8000".to_owned(),
        _ if source.contains("Flask(") => {
            format!("-m flask --app {module} run --host 0.0.0.0 --port 8000")
        }
        _ if source.contains("FastAPI(") => {
            format!("-m uvicorn {module}:app --host 0.0.0.0 --port 8000")
        }
        _ => file.to_owned(),
    };
    Ok(render_application("python:3", install, &json!(format!("python -u {arguments}")), 8000))
}

fn go(_: &Path, _: &str) -> io::Result<String> {
    Ok(render_application(
        "golang:1",
        Some("go build -o /usr/local/bin/app ."),
        &json!(["app"]),
        8080,
    ))
}

/// Generates the Compose service for a static site. Mounts each file and subdirectory separately,
/// because mounting the whole directory would also publish `.env`.
fn static_site(dir: &Path, _: &str) -> io::Result<String> {
    let mut mounts = Vec::new();
    for entry in dir.read_dir()? {
        let name = entry?.file_name().display().to_string();
        if !name.starts_with('.') {
            mounts.push(format!(
                "  - {}\n",
                quote_yaml(&json!(format!("./{name}:/usr/share/nginx/html/{name}:ro")))
            ));
        }
    }

    mounts.sort();
    Ok(format!(
        "image: nginx:1\nvolumes:\n  # Each instance gets a copy of these files.\n{}{}",
        mounts.concat(),
        render_ports(80)
    ))
}
