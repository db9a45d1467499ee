//! `cargo xtask dist-all`: builds all files of a release. See `docs/releasing.md`.

mod compile;
mod contents;
mod packages;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;

use self::compile::{PLATFORMS, Platform, compile};
use self::packages::{Packer, Tree, sha256};
use crate::command::{is_installed, output, root, target};
use crate::files::{self, Scratch, failed};

const USAGE: &str = "\
usage: cargo xtask dist-all [OPTIONS]
  --out DIR                  empty folder for the release [default: target/release-files]
  --key FILE                 private Ed25519 key in PEM [default: a key for tests]
  --url URL                  where releases are published: the files are at URL/vVERSION/NAME
  --platform NAME            compile for it; repeatable [default: linux-x86_64, linux-aarch64]
  --programs [PLATFORM=]DIR  pack these programs instead of compiling; repeatable
  --compile-only             only compile, into DIR/PLATFORM; the public key is CONDUCT_RELEASE_KEY
  --unsigned                 pack for the public key CONDUCT_RELEASE_KEY, without SHA256SUMS.sig
  --only FORMAT,…            of tar, deb, rpm, oci, sbom, notes [default: all]";

/// Each format, with the program that writes it and the Debian package of that program.
const FORMATS: &[(&str, &str, &str)] = &[
    ("tar", "tar", "tar"),
    ("deb", "dpkg-deb", "dpkg"),
    ("rpm", "rpmbuild", "rpm"),
    ("oci", "tar", "tar"),
    ("sbom", "cargo", "cargo"),
    ("notes", "git", "git"),
];

const KEY_VARIABLE: &str = "CONDUCT_RELEASE_KEY";

#[derive(Default)]
struct Options {
    out: Option<PathBuf>,
    key: Option<PathBuf>,
    url: String,
    platforms: Vec<Platform>,
    programs: BTreeMap<Platform, PathBuf>,
    compile_only: bool,
    unsigned: bool,
    only: Vec<String>,
}

impl Options {
    fn parse(words: &[String]) -> Result<Options, String> {
        let mut options = Options::default();
        let mut words = words.iter();
        while let Some(word) = words.next() {
            let mut value = || words.next().ok_or_else(|| format!("{word} needs a value\n{USAGE}"));
            match word.as_str() {
                "--out" => options.out = Some(absolute(value()?)?),
                "--key" => options.key = Some(absolute(value()?)?),
                "--url" => options.url = value()?.trim_end_matches('/').to_owned(),
                "--platform" => options.platforms.push(Platform::named(value()?)?),
                "--programs" => {
                    let value = value()?;
                    let (platform, folder) = match value.split_once('=') {
                        Some((name, folder)) => (Platform::named(name)?, folder),
                        None => (Platform::host()?, value.as_str()),
                    };
                    options.programs.insert(platform, absolute(folder)?);
                }
                "--compile-only" => options.compile_only = true,
                "--unsigned" => options.unsigned = true,
                "--only" => options.only.extend(value()?.split(',').map(str::to_owned)),
                _ => return Err(format!("there is no option {word}\n{USAGE}")),
            }
        }
        if let Some(name) = options.only.iter().find(|it| !FORMATS.iter().any(|f| f.0 == *it)) {
            return Err(format!("there is no format {name}\n{USAGE}"));
        }
        // The URL is written into a shell script.
        if options.url.contains(|it: char| it == '\'' || it.is_whitespace()) {
            return Err(format!("{:?} is not a URL", options.url));
        }
        if options.platforms.is_empty() && options.programs.is_empty() {
            options.platforms.extend(PLATFORMS.iter().filter(|platform| platform.is_linux()));
        }
        Ok(options)
    }

    fn wants(&self, format: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|name| name == format)
    }

    /// Finds what would prevent packing, before the long build.
    fn check_packing(&self) -> Result<(), String> {
        let host = Platform::host()?;
        let has_host = self.platforms.contains(&host) || self.programs.contains_key(&host);
        if !has_host || !host.is_linux() {
            return Err("packing needs Linux, and programs that run on this machine: they print \
                        the man pages. Add their platform, or use --compile-only"
                .to_owned());
        }
        match FORMATS.iter().find(|(name, tool, _)| self.wants(name) && !is_installed(tool)) {
            Some((name, tool, package)) => Err(format!(
                "the format {name} needs {tool}: apt-get install {package}, or choose with --only"
            )),
            None => Ok(()),
        }
    }

    /// Returns the folders of all programs.
    fn compile(&self, key: Option<&str>, time: u64) -> Result<BTreeMap<Platform, PathBuf>, String> {
        let mut variables = vec![("SOURCE_DATE_EPOCH", time.to_string())];
        variables.extend(key.map(|key| (KEY_VARIABLE, key.to_owned())));
        variables.extend((!self.url.is_empty()).then(|| ("CONDUCT_RELEASE_URL", self.url.clone())));
        let mut programs = self.programs.clone();
        for platform in &self.platforms {
            programs.insert(*platform, compile(*platform, &variables)?);
        }
        Ok(programs)
    }
}

/// Returns the folder of the programs, which are those of a release except for its key.
pub(crate) fn compile_for_this_machine() -> Result<PathBuf, String> {
    compile(Platform::host()?, &[])
}

fn absolute(path: &str) -> Result<PathBuf, String> {
    std::path::absolute(path).map_err(failed("find", Path::new(path)))
}

pub(crate) fn run(words: &[String]) -> Result<(), String> {
    if words.iter().any(|word| word == "--help" || word == "-h") {
        println!("{USAGE}");
        return Ok(());
    }
    let options = Options::parse(words)?;
    let (out, time) = (empty_folder(options.out.as_deref())?, commit_time()?);
    let expected_key = std::env::var(KEY_VARIABLE).ok().filter(|key| !key.is_empty());
    if options.compile_only {
        for (platform, folder) in options.compile(expected_key.as_deref(), time)? {
            for file in platform.programs().map(|program| platform.file(program)) {
                files::copy(&folder.join(&file), &out.join(platform.name()).join(&file))?;
            }
        }
        return list(&out);
    }
    options.check_packing()?;
    let key = (!options.unsigned)
        .then(|| options.key.clone().map_or_else(key_for_tests, Ok))
        .transpose()?;
    let public_key = key.as_deref().map(public_key).transpose()?.or(expected_key.clone());
    let public_key = public_key.ok_or(format!("--unsigned needs the variable {KEY_VARIABLE}"))?;
    if expected_key.is_some_and(|expected| expected != public_key) {
        return Err(format!("{KEY_VARIABLE} is not the public key of the private one"));
    }
    let programs = options.compile(Some(&public_key), time)?;
    let version = pack(&options, &programs, time, &out)?;
    write_installer(&out, &[("VERSION", &version), ("URL", &options.url), ("KEY", &public_key)])?;
    files::write(&out.join("release-key.pub"), &format!("{public_key}\n"))?;
    write_checksums(&out)?;
    key.iter().try_for_each(|key| sign(&out, key))?;
    list(&out)
}

/// Everything in the folder will be signed. Only the default folder is emptied.
fn empty_folder(chosen: Option<&Path>) -> Result<PathBuf, String> {
    let out = chosen.map_or_else(|| target().join("release-files"), Path::to_owned);
    let out = std::path::absolute(&out).map_err(failed("find", &out))?;
    if chosen.is_none() && out.exists() {
        std::fs::remove_dir_all(&out).map_err(failed("remove", &out))?;
    }
    files::create_folder(&out)?;
    match files::below(&out)?.is_empty() {
        true => Ok(out),
        false => Err(format!("{} is not empty; choose another folder with --out", out.display())),
    }
}

fn commit_time() -> Result<u64, String> {
    let text = std::env::var("SOURCE_DATE_EPOCH")
        .or_else(|_| contents::git(&["log", "-1", "--format=%ct"]))
        .map_err(|why| format!("{why}\nWithout git, set SOURCE_DATE_EPOCH."))?;
    text.parse().map_err(|_| format!("SOURCE_DATE_EPOCH must be a number of seconds, not {text:?}"))
}

/// Returns the version of the programs.
fn pack(
    options: &Options,
    programs: &BTreeMap<Platform, PathBuf>,
    time: u64,
    out: &Path,
) -> Result<String, String> {
    let host_programs = &programs[&Platform::host()?];
    let version = output(Command::new(host_programs.join("conductd")).arg("--version"))?;
    let version = version.split_whitespace().nth(1).ok_or("conductd printed no version")?;
    let date = output(Command::new("date").args(["-u", "-d", &format!("@{time}"), "+%FT%TZ"]))?;
    let (date, scratch) = (date.trim(), Scratch::inside(out)?);
    let packer = Packer { version, time, date, host_programs, scratch: &scratch.0, out };
    packer.write_documents()?;
    let mut linux: Vec<Tree> = Vec::new();
    for (platform, folder) in programs {
        eprintln!("packing conduct {version} for {}", platform.name());
        let tree = packer.tree(*platform, folder)?;
        if options.wants("tar") {
            packer.tar_gz(&tree)?;
        }
        if options.wants("sbom") {
            let file = out.join(format!("conduct-{version}-{}.cdx.json", platform.name()));
            files::write(&file, &contents::sbom(*platform, version, date)?)?;
        }
        linux.extend(platform.is_linux().then_some(tree));
    }
    if options.wants("deb") {
        linux.iter().try_for_each(|tree| packer.deb(tree))?;
    }
    if options.wants("rpm") {
        linux.iter().try_for_each(|tree| packer.rpm(tree))?;
    }
    if options.wants("oci") {
        packer.image(&linux)?;
    }
    if options.wants("notes") {
        files::write(&out.join("RELEASE-NOTES.md"), &contents::release_notes(version)?)?;
    }
    Ok(version.to_owned())
}

fn write_installer(out: &Path, values: &[(&str, &str)]) -> Result<(), String> {
    let mut script = files::read(&root().join("packaging/install.sh"))?;
    for (name, value) in values {
        let line = |value: &str| format!("\nRELEASE_{name}='{value}'\n");
        assert!(script.contains(&line("")), "install.sh has no place for the {name}");
        script = script.replace(&line(""), &line(value));
    }
    files::write(&out.join("install.sh"), &script)?;
    output(Command::new("chmod").arg("755").arg(out.join("install.sh"))).map(drop)
}

/// The key stays in the target folder, so that one test release can upgrade another.
fn key_for_tests() -> Result<PathBuf, String> {
    let key = target().join("test-release-key.pem");
    eprintln!("warning: signing with a key for tests; a real release needs --key FILE");
    let scratch = Scratch::inside(&target())?;
    let new = scratch.0.join("key.pem");
    output(Command::new("openssl").args(["genpkey", "-algorithm", "ed25519", "-out"]).arg(&new))?;
    // A link never replaces a key, even if two builds run at the same time.
    match std::fs::hard_link(&new, &key) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => {
            Err(failed("create", &key)(error))
        }
        _ => Ok(key),
    }
}

/// The 32 bytes of the public key in Base64.
fn public_key(private: &Path) -> Result<String, String> {
    let pem = output(Command::new("openssl").args(["pkey", "-pubout", "-in"]).arg(private))?;
    // These 12 bytes say in ASN.1 that an Ed25519 key follows.
    let key = pem.lines().find_map(|line| line.strip_prefix("MCowBQYDK2VwAyEA"));
    key.map(str::to_owned).ok_or_else(|| format!("{} is not an Ed25519 key", private.display()))
}

fn write_checksums(out: &Path) -> Result<(), String> {
    let line = |name: &String| Ok(format!("{}  {name}\n", sha256(&out.join(name))?));
    let sums: Result<String, String> = files::below(out)?.iter().map(line).collect();
    files::write(&out.join("SHA256SUMS"), &sums?)
}

fn sign(out: &Path, key: &Path) -> Result<(), String> {
    let mut openssl = Command::new("openssl");
    openssl.args(["pkeyutl", "-sign", "-rawin", "-inkey"]).arg(key);
    openssl.arg("-in").arg(out.join("SHA256SUMS")).arg("-out").arg(out.join("SHA256SUMS.sig"));
    output(&mut openssl).map(drop)
}

fn list(out: &Path) -> Result<(), String> {
    println!("{}", out.display());
    for name in files::below(out)? {
        println!("{:>8} kB  {name}", files::size(&out.join(&name))?.div_ceil(1000));
    }
    Ok(())
}
