//! Packs programs as tar.gz, deb, rpm and OCI image. The same input gives the same bytes: all times
//! are that of the commit, all files belong to root, and entries are sorted.

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::compile::Platform;
use crate::command::{output, root};
use crate::files::{self, failed};
use crate::manual;

const SUMMARY: &str = "Runs services on a few machines, and keeps them running";
const DESCRIPTION: &str =
    "The daemon conductd, its client conduct, and the tools bndl, shazar and sandbox.";
const LICENSE: &str = env!("CARGO_PKG_LICENSE");
const UNIT: &str = "usr/lib/systemd/system/conductd.service";

/// The public authorities only. The bundle in `/etc` also has those that an administrator added.
const AUTHORITIES: &str = "/usr/share/ca-certificates/mozilla";

pub(super) struct Packer<'a> {
    pub(super) version: &'a str,
    /// Seconds since 1970.
    pub(super) time: u64,
    /// The same time in RFC 3339.
    pub(super) date: &'a str,
    /// Programs that run on this machine. They print the help, the completions and the unit.
    pub(super) host_programs: &'a Path,
    pub(super) scratch: &'a Path,
    pub(super) out: &'a Path,
}

/// The files of one platform, in `bin` and `share`.
pub(super) struct Tree {
    platform: Platform,
    folder: PathBuf,
    is_debug: bool,
}

/// The programs of a release have none. Others are for tests, and are packed for speed.
fn has_symbols(program: &Path) -> Result<bool, String> {
    let mut magic = [0; 4];
    let read = fs::File::open(program).and_then(|mut file| file.read_exact(&mut magic));
    read.map_err(failed("read", program))?;
    Ok(magic == *b"\x7fELF"
        && output(Command::new("readelf").arg("--sections").arg(program))?.contains(".symtab"))
}

impl Packer<'_> {
    /// Writes the files that are the same for all platforms. Call it before [`Self::tree`].
    pub(super) fn write_documents(&self) -> Result<(), String> {
        let common = self.scratch.join("common");
        for program in manual::PROGRAMS {
            let folder = common.join(program).join("man/man1");
            for page in manual::pages(self.host_programs, program)? {
                let text = page.roff(self.version, &self.date[..10]);
                files::write(&folder.join(format!("{}.1", page.name())), &text)?;
            }
        }
        let share = common.join("conduct");
        for (shell, path) in [
            ("bash", "bash-completion/completions/conduct"),
            ("zsh", "zsh/site-functions/_conduct"),
            ("fish", "fish/vendor_completions.d/conduct.fish"),
            ("powershell", "conduct/completions.ps1"),
        ] {
            let mut conduct = Command::new(self.host_programs.join("conduct"));
            conduct.args(["completions", shell]).env_clear();
            files::write(&share.join(path), &output(&mut conduct)?)?;
        }
        for name in ["LICENSE-APACHE", "LICENSE-MIT"] {
            files::copy(&root().join(name), &share.join("doc/conduct").join(name))?;
        }
        Ok(())
    }

    pub(super) fn tree(&self, platform: Platform, programs: &Path) -> Result<Tree, String> {
        let folder = self.scratch.join(platform.name()).join(format!("conduct-{}", self.version));
        let is_debug = Ok(platform) == Platform::host() && has_symbols(&programs.join("conductd"))?;
        files::create_folder(&folder.join("bin"))?;
        for program in platform.programs() {
            let file = platform.file(program);
            let (from, to) = (programs.join(&file), folder.join("bin").join(&file));
            if is_debug {
                output(Command::new("strip").arg("-o").args([&to, &from]))?;
            } else {
                files::copy(&from, &to)?;
            }
        }
        for program in platform.programs().filter(|it| manual::PROGRAMS.contains(it)) {
            let share = self.scratch.join("common").join(program);
            for name in files::below(&share)? {
                files::copy(&share.join(&name), &folder.join("share").join(&name))?;
            }
        }
        output(Command::new("chmod").args(["-R", "755"]).arg(folder.join("bin")))?;
        Ok(Tree { platform, folder, is_debug })
    }

    pub(super) fn tar_gz(&self, tree: &Tree) -> Result<(), String> {
        let top = format!("conduct-{}", self.version);
        let file = self.out.join(format!("{top}-{}.tar", tree.platform.name()));
        self.tar(&self.scratch.join(tree.platform.name()), &[&top], &file)?;
        let level = if tree.is_debug { "-1" } else { "-9" };
        output(Command::new("gzip").args(["-n", level]).arg(file)).map(drop)
    }

    pub(super) fn deb(&self, tree: &Tree) -> Result<(), String> {
        let folder = self.system_files(tree, "deb")?;
        // Debian's zsh looks only here for the completions of packages.
        let zsh = folder.join("usr/share/zsh");
        fs::rename(zsh.join("site-functions"), zsh.join("vendor-completions"))
            .map_err(failed("rename in", &zsh))?;
        let names = files::below(&folder)?;
        let bytes: Result<u64, String> = names.iter().map(|it| files::size(&folder.join(it))).sum();
        let (version, processor) = (self.package_version(), tree.platform.debian_processor());
        // SELinux has another /usr/bin/sandbox.
        let control = format!(
            "Package: conduct\nVersion: {version}\nArchitecture: {processor}\n\
             Maintainer: The conduct authors\nInstalled-Size: {}\nSection: admin\n\
             Priority: optional\n\
             Recommends: ca-certificates, e2fsprogs, iproute2, nftables, passt, restic, runc, tini\n\
             Suggests: drbd-utils\n\
             Conflicts: policycoreutils-sandbox\n\
             Description: {SUMMARY}\n {DESCRIPTION}\n",
            bytes?.div_ceil(1024),
        );
        files::write(&folder.join("DEBIAN/control"), &control)?;
        let sums = output(Command::new("md5sum").args(&names).current_dir(&folder))?;
        files::write(&folder.join("DEBIAN/md5sums"), &sums)?;
        let scripts = Scripts::new("[ \"$1\" = configure ]", "[ \"$1\" = remove ]")?;
        for (name, script) in [
            ("postinst", scripts.installed),
            ("prerm", scripts.removing),
            ("postrm", scripts.removed),
        ] {
            let file = folder.join("DEBIAN").join(name);
            files::write(&file, &format!("#!/bin/sh\n{script}"))?;
            output(Command::new("chmod").arg("755").arg(file))?;
        }
        self.normalize(&folder)?;
        let mut dpkg = Command::new("dpkg-deb");
        dpkg.args(["--root-owner-group", "--threads-max=1"]);
        dpkg.args([if tree.is_debug { "-Znone" } else { "-Zxz" }, "--build"]).arg(&folder);
        dpkg.arg(self.out.join(format!("conduct_{}_{processor}.deb", self.version)));
        output(dpkg.env("SOURCE_DATE_EPOCH", self.time.to_string())).map(drop)
    }

    pub(super) fn rpm(&self, tree: &Tree) -> Result<(), String> {
        let folder = self.system_files(tree, "rpm")?;
        self.normalize(&folder)?;
        let names: Vec<String> = files::below(&folder)?.iter().map(|it| format!("/{it}")).collect();
        // The argument is the number of versions that are installed afterwards.
        let Scripts { installed, removing, removed } = Scripts::new("true", "[ \"$1\" = 0 ]")?;
        let spec = format!(
            "Name: conduct\nVersion: {}\nRelease: 1\nSummary: {SUMMARY}\nLicense: {LICENSE}\n\
             AutoReqProv: no\nRecommends: ca-certificates, e2fsprogs, iproute, nftables, passt, restic, runc\n\
             Conflicts: policycoreutils-sandbox\n\
             %description\n{DESCRIPTION}\n\
             %post\n{installed}%preun\n{removing}%postun\n{removed}\
             %files\n%defattr(-,root,root,-)\n%dir /usr/share/conduct\n\
             %dir /usr/share/doc/conduct\n{}\n",
            self.package_version(),
            names.join("\n"),
        );
        let spec_file = self.scratch.join("conduct.spec");
        files::write(&spec_file, &spec)?;
        let processor = tree.platform.processor;
        let mut rpm = Command::new("rpmbuild");
        rpm.args(["-bb", "--quiet", "--target", &format!("{processor}-linux"), "--buildroot"]);
        rpm.arg(&folder).arg(&spec_file);
        for definition in [
            format!("_topdir {}", self.scratch.join("rpmbuild").display()).as_str(),
            &format!("_dbpath {}", self.scratch.join("rpmdb").display()),
            &format!("_rpmdir {}", self.out.display()),
            &format!("_rpmfilename conduct-{}-1.{processor}.rpm", self.version),
            if tree.is_debug { "_binary_payload w0.gzdio" } else { "_binary_payload w6.xzdio" },
            "_buildhost release",
            "_build_id_links none",
            "use_source_date_epoch_as_buildtime 1",
        ] {
            rpm.args(["--define", definition]);
        }
        output(rpm.env("SOURCE_DATE_EPOCH", self.time.to_string())).map(drop)
    }

    /// One image for all these platforms, as an archive in OCI layout.
    pub(super) fn image(&self, trees: &[Tree]) -> Result<(), String> {
        const TYPE: &str = "application/vnd.oci.image";
        let (layout, version) = (self.scratch.join("image"), self.version);
        let blob = self.scratch.join("blob");
        // Moves a file into the layout. Returns the fields of its descriptor.
        let store = |file: &Path, kind: &str| -> Result<String, String> {
            let (digest, size) = (sha256(file)?, files::size(file)?);
            files::copy(file, &layout.join("blobs/sha256").join(&digest))?;
            fs::remove_file(file).map_err(failed("remove", file))?;
            Ok(format!(r#""mediaType":"{TYPE}.{kind}","digest":"sha256:{digest}","size":{size}"#))
        };
        let store_json = |kind: &str, json: &str| {
            files::write(&blob, json)?;
            store(&blob, &format!("{kind}.v1+json"))
        };
        let index = |manifests: &str| {
            format!(
                r#"{{"schemaVersion":2,"mediaType":"{TYPE}.index.v1+json","manifests":[{manifests}]}}"#
            )
        };
        let mut manifests = Vec::new();
        for tree in trees {
            self.tar(&self.image_files(tree)?, &["etc", "home", "tmp", "usr"], &blob)?;
            let content = sha256(&blob)?;
            let layer = if tree.is_debug {
                store(&blob, "layer.v1.tar")?
            } else {
                output(Command::new("gzip").arg("-9n").arg(&blob))?;
                store(&blob.with_extension("gz"), "layer.v1.tar+gzip")?
            };
            let processor = tree.platform.debian_processor();
            let platform = format!(r#""architecture":"{processor}","os":"linux""#);
            let config = format!(
                r#"{{"created":"{}",{platform},"config":{{"User":"65532:65532","Env":["PATH=/usr/bin","HOME=/home"],"WorkingDir":"/home","Cmd":["conduct","--help"],"Labels":{{"org.opencontainers.image.version":"{version}","org.opencontainers.image.licenses":"{LICENSE}"}}}},"rootfs":{{"type":"layers","diff_ids":["sha256:{content}"]}}}}"#,
                self.date,
            );
            let config = store_json("config", &config)?;
            let manifest = format!(
                r#"{{"schemaVersion":2,"mediaType":"{TYPE}.manifest.v1+json","config":{{{config}}},"layers":[{{{layer}}}]}}"#
            );
            let manifest = store_json("manifest", &manifest)?;
            manifests.push(format!(r#"{{{manifest},"platform":{{{platform}}}}}"#));
        }
        let all = store_json("index", &index(&manifests.join(",")))?;
        let named = format!(
            r#"{{{all},"annotations":{{"org.opencontainers.image.ref.name":"{version}"}}}}"#
        );
        files::write(&layout.join("index.json"), &index(&named))?;
        files::write(&layout.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#)?;
        let file = self.out.join(format!("conduct-{version}-oci.tar"));
        self.tar(&layout, &["blobs", "index.json", "oci-layout"], &file)
    }

    fn image_files(&self, tree: &Tree) -> Result<PathBuf, String> {
        let folder = self.scratch.join(format!("image-{}", tree.platform.name()));
        for program in tree.platform.programs() {
            let to = folder.join("usr/bin").join(program);
            files::copy(&tree.folder.join("bin").join(program), &to)?;
        }
        let authorities = Path::new(AUTHORITIES);
        let certificates: Result<String, String> = files::below(authorities)?
            .iter()
            .map(|it| files::read(&authorities.join(it)))
            .collect();
        files::write(&folder.join("etc/ssl/certs/ca-certificates.crt"), &certificates?)?;
        for name in ["home", "tmp"] {
            files::create_folder(&folder.join(name))?;
            output(Command::new("chmod").arg("1777").arg(folder.join(name)))?;
        }
        Ok(folder)
    }

    /// The files of a deb or an rpm.
    fn system_files(&self, tree: &Tree, format: &str) -> Result<PathBuf, String> {
        let folder = self.scratch.join(format!("{format}-{}", tree.platform.name()));
        for name in files::below(&tree.folder)? {
            files::copy(&tree.folder.join(&name), &folder.join("usr").join(&name))?;
        }
        output(Command::new("gzip").arg("-9nr").arg(folder.join("usr/share/man")))?;
        let conductd = self.host_programs.join("conductd");
        let conductd = conductd.canonicalize().map_err(failed("find", &conductd))?;
        let unit = output(Command::new(&conductd).arg("unit").env_clear())?;
        let unit = unit.replace(&*conductd.to_string_lossy(), "/usr/bin/conductd");
        files::write(&folder.join(UNIT), &unit)?;
        Ok(folder)
    }

    /// dpkg and rpm sort `1.0.0~rc.1` before `1.0.0`.
    fn package_version(&self) -> String {
        self.version.replace('-', "~")
    }

    /// Removes the traces of the clock and the umask. Folders with the sticky bit keep their mode.
    fn normalize(&self, folder: &Path) -> Result<(), String> {
        let mut find = Command::new("find");
        find.arg(folder).args(["-exec", "touch", "-d", &format!("@{}", self.time), "{}", "+"]);
        find.args(["!", "-perm", "-1000", "-exec", "chmod", "u=rwX,go=rX,a-s", "{}", "+"]);
        output(&mut find).map(drop)
    }

    fn tar(&self, folder: &Path, names: &[&str], file: &Path) -> Result<(), String> {
        self.normalize(folder)?;
        let mut tar = Command::new("tar");
        tar.args(["--format=ustar", "--sort=name", "--owner=0", "--group=0", "--numeric-owner"]);
        output(tar.arg("-cf").arg(file).arg("-C").arg(folder).args(names)).map(drop)
    }
}

/// What the package manager runs. An upgrade does not touch the running daemon.
struct Scripts {
    installed: String,
    removing: String,
    removed: String,
}

impl Scripts {
    /// The arguments are conditions of the shell.
    fn new(is_installed: &str, is_removed: &str) -> Result<Scripts, String> {
        let installer = files::read(&root().join("packaging/install.sh"))?;
        let shared = installer
            .split_once("# BEGIN shared")
            .and_then(|(_, rest)| Some(rest.split_once('\n')?.1.split_once("# END shared")?.0));
        let shared = shared.ok_or("packaging/install.sh has no part that it shares")?;
        let script = |condition: &str, systemctl: &str, message: &str| {
            format!(
                "set -e\n{shared}\nif {condition}; then\n    \
                 if has_systemd; then systemctl {systemctl}; fi\n{message}fi\n"
            )
        };
        Ok(Scripts {
            installed: script(is_installed, "daemon-reload", "    say_next_step\n"),
            removing: script(
                is_removed,
                "disable --now conductd.service; systemctl stop 'conductd-instances.*'",
                "",
            ),
            removed: script(is_removed, "daemon-reload", "    say_what_stays\n"),
        })
    }
}

/// In hex. OpenSSL is several times faster than `sha256sum`.
pub(super) fn sha256(file: &Path) -> Result<String, String> {
    let line = output(Command::new("openssl").args(["dgst", "-sha256", "-r"]).arg(file))?;
    Ok(line.split(' ').next().unwrap_or_default().to_owned())
}
