//! `conduct init`

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use conduct_compose::name_of_folder;
use serde_json::{Value, json};

use crate::compose::{FileOptions, default_file, read_text};
use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, OrFail as _};

const PUBLIC_PORT: u16 = 8080;

/// Gives the keys of a service for a folder and the file that was found in it.
type Template = fn(&Path, &str) -> io::Result<String>;

/// The first file that exists decides.
const TEMPLATES: [(&str, Template); 9] = [
    ("bundle.conf", bundle),
    ("Dockerfile", dockerfile),
    ("Containerfile", dockerfile),
    ("package.json", node),
    ("manage.py", python),
    ("app.py", python),
    ("main.py", python),
    ("go.mod", go),
    ("index.html", site),
];

/// Write a compose.yaml for the program in a folder
///
/// Knows Dockerfiles, bundles, Node, Python, Go and static pages. An existing Compose file is checked and
/// stays as it is.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct init && conduct apply")]
pub(crate) struct Args {
    /// Folder of the program
    #[arg(default_value = ".")]
    folder: PathBuf,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let shown = args.folder.display().to_string();
    let existing = default_file(&args.folder);
    let path = existing.clone().unwrap_or_else(|| args.folder.join("compose.yaml"));
    let name = path.strip_prefix(".").unwrap_or(&path).display().to_string();
    let text = match existing {
        Some(_) => format!("{name} exists already, and is valid.\n"),
        None => format!("Wrote {name} for {}.\n", write_file(&args.folder, &path)?),
    };
    let mut options = FileOptions::default();
    options.files.push(shown.clone());
    options.read(&[], session).await?;
    session.show(&text, &json!({"file": name, "isNew": existing.is_none()}))?;
    let apply = session.command(format!("apply {shown}").trim_end_matches(" ."));
    session.hint(format_args!("Run it with: {apply}"));
    Ok(Exit::Done)
}

/// Returns the name of the file that decided.
fn write_file(folder: &Path, path: &Path) -> Result<&'static str, Failure> {
    let real = folder
        .canonicalize()
        .or_fail(Exit::NotFound, format_args!("could not find {}", folder.display()))?;
    let Some((found, template)) = TEMPLATES.iter().find(|(file, _)| real.join(file).is_file())
    else {
        let known = TEMPLATES.map(|(file, _)| file).join(", ");
        let failure =
            Failure::new(Exit::NotFound, format_args!("{} has none of {known}", real.display()));
        return Err(failure.hint("Add a Dockerfile: it works for every language."));
    };
    let keys =
        template(&real, found).or_fail(Exit::Failed, format_args!("could not read {found}"))?;
    let keys: String = keys.lines().map(|line| format!("    {line}\n")).collect();
    let name =
        Some(name_of_folder(&real)).filter(|it| !it.is_empty()).unwrap_or_else(|| "app".to_owned());
    let text = format!(
        "# `conduct apply` runs this file. `conduct diff` shows what that would change.
name: {name}

services:
  app:
{keys}    deploy:
      # With 2 or more, the service answers while a node fails.
      replicas: 1
"
    );
    let written = File::create_new(path).and_then(|mut file| file.write_all(text.as_bytes()));
    written.or_fail(Exit::Failed, format_args!("could not write {}", path.display()))?;
    Ok(found)
}

fn publish(port: u16) -> String {
    format!(
        "ports:\n  # The public port, and the port on which the program listens.\n  - \"{PUBLIC_PORT}:{port}\"\n"
    )
}

/// Text from the folder as YAML in which nothing is taken for a variable.
fn quoted(value: &Value) -> String {
    value.to_string().replace('$', "$$")
}

fn bundle(_: &Path, _: &str) -> io::Result<String> {
    Ok("x-conduct:\n  # Its bundle.conf has the resources and the routes.\n  bundle: .\n"
        .to_owned())
}

fn dockerfile(folder: &Path, file: &str) -> io::Result<String> {
    let text = read_text(&folder.join(file))?.to_ascii_lowercase();
    let exposed = text.lines().rev().filter_map(|line| line.trim().strip_prefix("expose "));
    let port = exposed
        .flat_map(str::split_whitespace)
        .find_map(|it| it.trim_end_matches("/tcp").parse().ok());
    let ports = port.map_or_else(
        || format!("# If the program listens on a port:\n# ports: [\"{PUBLIC_PORT}:8000\"]\n"),
        publish,
    );
    Ok(format!(
        "# Needs docker or buildah on this machine.\nbuild:\n  context: .\n  dockerfile: {file}\n{ports}"
    ))
}

/// A program that has nothing to `install` needs no build.
fn program(image: &str, install: Option<&str>, command: &Value, port: u16) -> String {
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
        None => format!("image: {image}\n# Each instance gets a copy of this folder.\nvolumes: [\".:/app:ro\"]\nworking_dir: /app"),
    };
    format!(
        "{origin}\ncommand: {}\n# Lets signals stop the program.\ninit: true\nenvironment:\n  PORT: {port}\n{}",
        quoted(command),
        publish(port)
    )
}

fn node(folder: &Path, file: &str) -> io::Result<String> {
    let package: Value = serde_json::from_str(&read_text(&folder.join(file))?)?;
    let needs_build = ["/dependencies", "/devDependencies", "/scripts/build"]
        .iter()
        .any(|it| package.pointer(it).is_some());
    let command = match package.pointer("/scripts/start") {
        Some(_) => json!(["npm", "start"]),
        None if folder.join("server.js").exists() => json!(["node", "server.js"]),
        None => json!(["node", "."]),
    };
    Ok(program(
        "node",
        needs_build.then_some("npm install && npm run build --if-present"),
        &command,
        3000,
    ))
}

fn python(folder: &Path, file: &str) -> io::Result<String> {
    let installers = [
        ("requirements.txt", "pip install -r requirements.txt"),
        ("pyproject.toml", "pip install ."),
    ];
    let install = installers.iter().find(|(file, _)| folder.join(file).exists()).map(|it| it.1);
    let (source, module) = (read_text(&folder.join(file))?, file.trim_end_matches(".py"));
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
    Ok(program("python:3", install, &json!(format!("python -u {arguments}")), 8000))
}

fn go(_: &Path, _: &str) -> io::Result<String> {
    Ok(program("golang:1", Some("go build -o /usr/local/bin/app ."), &json!(["app"]), 8080))
}

/// Mounts the entries one by one, because the whole folder would publish `.env` too.
fn site(folder: &Path, _: &str) -> io::Result<String> {
    let mut mounts = Vec::new();
    for entry in folder.read_dir()? {
        let name = entry?.file_name().display().to_string();
        if !name.starts_with('.') {
            mounts.push(format!(
                "  - {}\n",
                quoted(&json!(format!("./{name}:/usr/share/nginx/html/{name}:ro")))
            ));
        }
    }
    mounts.sort();
    Ok(format!(
        "image: nginx:1\nvolumes:\n  # Each instance gets a copy of these files.\n{}{}",
        mounts.concat(),
        publish(80)
    ))
}
