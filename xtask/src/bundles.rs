//! `cargo xtask bundles`: builds the demo application and packs each of its services as a bundle.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::command::{cargo, root, shown, target};
use crate::files::{copy, failed};

/// The services of Chirper: folder, component and program, archive.
pub(crate) const CHIRPER: &[&str] = &["friend", "chirp", "activity", "front-end"];

const USAGE: &str = "cargo xtask bundles [--release] or, with programs that are built already, \
                     cargo xtask bundles --built FOLDER --into FOLDER";

pub(crate) fn run(words: &[String]) -> Result<(), String> {
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let archives = match words.as_slice() {
        [] => pack(false)?,
        ["--release"] => pack(true)?,
        ["--built", programs, "--into", folder] => {
            pack_built(Path::new(programs), Path::new(folder))?
        }
        _ => {
            return Err(format!("invalid arguments: {words:?}\n  {USAGE}"));
        }
    };
    for archive in archives {
        println!("{}", archive.display());
    }
    Ok(())
}

/// Builds the services and `bndl`, and packs them. Returns the archives in the order of
/// [`CHIRPER`].
pub(crate) fn pack(is_release: bool) -> Result<Vec<PathBuf>, String> {
    // With these options, dependencies have the same features as in other builds.
    let mut words = vec!["build", "--quiet", "--workspace", "--bin", "bndl"];
    words.extend(CHIRPER.iter().flat_map(|service| ["--bin", service]));
    if is_release {
        words.push("--release");
    }
    if !shown(cargo(&words))?.ok {
        return Err("could not build the demo application".to_owned());
    }
    let programs = target().join(if is_release { "release" } else { "debug" });
    pack_built(&programs, &target().join("bundles"))
}

fn pack_built(programs: &Path, folder: &Path) -> Result<Vec<PathBuf>, String> {
    CHIRPER.iter().map(|service| pack_one(service, programs, folder)).collect()
}

/// Creates the folder of a bundle and packs it.
fn pack_one(service: &str, programs: &Path, folder: &Path) -> Result<PathBuf, String> {
    let name = format!("chirper-{service}");
    let layout = folder.join("layout").join(&name);
    if layout.exists() {
        fs::remove_dir_all(&layout).map_err(failed("remove", &layout))?;
    }
    let bin = layout.join(service).join("bin");
    fs::create_dir_all(&bin).map_err(failed("create", &bin))?;
    let conf = root().join("bundles/chirper").join(service).join("bundle.conf");
    copy(&conf, &layout.join("bundle.conf"))?;
    copy(&programs.join(service), &bin.join(service))?;

    let archive = folder.join(format!("{name}.zip"));
    let mut bndl = Command::new(programs.join("bndl"));
    bndl.arg(&layout).arg("-o").arg(&archive);
    if !shown(bndl)?.ok {
        return Err(format!("could not pack {name}"));
    }
    Ok(archive)
}
