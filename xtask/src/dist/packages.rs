//! Packages the binaries as tar.gz, deb, rpm and OCI image. The output is reproducible: all
//! timestamps are the commit time, root owns all files, and entries are sorted.

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::compile::Platform;
use crate::command::{output, root};
use crate::files::{self, io_context};
use crate::manual;

const SUMMARY: &str = "Runs services on a few machines, and keeps them running";
const DESCRIPTION: &str = "The daemon conductd, the client conduct, and bndl, shazar and sandbox.";
const LICENSE: &str = env!("CARGO_PKG_LICENSE");
const UNIT: &str = "usr/lib/systemd/system/conductd.service";

/// The rules of Debian's policy that the package breaks on purpose.
const LINTIAN_OVERRIDES: &str = "\
# One build runs on every distribution.
conduct: statically-linked-binary
conduct: shared-library-lacks-prerequisites
# The same scripts serve the rpm package and the installer.
conduct: maintainer-script-calls-systemctl
# Only bundles run these.
conduct: no-manual-page [usr/bin/conduct-logstore]
conduct: no-manual-page [usr/bin/conduct-visualizer]
";

/// Directory of the public root CA certificates. The bundle in `/etc` is not used because it may
/// include locally added CAs.
const CA_CERTIFICATES_DIR: &str = "/usr/share/ca-certificates/mozilla";

pub(super) struct Packer<'a> {
    pub(super) version: &'a str,
    /// Timestamp for all packaged files, in seconds since the Unix epoch.
    pub(super) time: u64,
    /// The package timestamp in RFC 3339 format.
    pub(super) date: &'a str,
    /// Directory of the binaries built for the host platform. They are run to generate the help
    /// text, shell completions and systemd unit.
    pub(super) host_bin_dir: &'a Path,
    pub(super) scratch: &'a Path,
    pub(super) out: &'a Path,
}

/// The staged `bin` and `share` directories for one platform.
pub(super) struct Tree {
    platform: Platform,
    dir: PathBuf,
    is_debug: bool,
}

/// Returns whether a binary has an ELF symbol table. Release binaries are stripped, so a binary
/// with symbols is a test build. Test builds use faster packaging settings.
fn has_symbols(binary: &Path) -> Result<bool, String> {
    let mut magic = [0; 4];
    let read = fs::File::open(binary).and_then(|mut file| file.read_exact(&mut magic));
    read.map_err(io_context("read", binary))?;
    Ok(magic == *b"\x7fELF"
        && output(Command::new("readelf").arg("--sections").arg(binary))?.contains(".symtab"))
}

impl Packer<'_> {
    /// Writes the platform-independent man pages, completions and licenses. Must be called before
    /// [`Self::stage_tree`].
    pub(super) fn write_documents(&self) -> Result<(), String> {
        let common = self.scratch.join("common");
        for binary in manual::BINARIES {
            let dir = common.join(binary).join("man/man1");
            for page in manual::pages(self.host_bin_dir, binary)? {
                let text = page.roff(self.version, &self.date[..10]);
                files::write(&dir.join(format!("{}.1", page.name())), &text)?;
            }
        }

        let share = common.join("conduct");
        for (shell, path) in [
            ("bash", "bash-completion/completions/conduct"),
            ("zsh", "zsh/site-functions/_conduct"),
            ("fish", "fish/vendor_completions.d/conduct.fish"),
        ] {
            let mut conduct = Command::new(self.host_bin_dir.join("conduct"));
            conduct.args(["completions", shell]).env_clear();
            files::write(&share.join(path), &output(&mut conduct)?)?;
        }

        for name in ["LICENSE-APACHE", "LICENSE-MIT"] {
            files::copy(&root().join(name), &share.join("doc/conduct").join(name))?;
        }
        Ok(())
    }

    pub(super) fn stage_tree(&self, platform: Platform, bin_dir: &Path) -> Result<Tree, String> {
        let dir = self.scratch.join(platform.name()).join(format!("conduct-{}", self.version));
        let is_debug = Ok(platform) == Platform::host() && has_symbols(&bin_dir.join("conductd"))?;

        files::create_dir(&dir.join("bin"))?;
        for binary in platform.binaries() {
            let file = platform.file_name(binary);
            let from = bin_dir.join(&file);
            let to = dir.join("bin").join(&file);
            if is_debug {
                output(Command::new("strip").arg("-o").args([&to, &from]))?;
            } else {
                files::copy(&from, &to)?;
            }
        }

        for binary in platform.binaries().filter(|name| manual::BINARIES.contains(name)) {
            let share = self.scratch.join("common").join(binary);
            for name in files::list_recursive(&share)? {
                files::copy(&share.join(&name), &dir.join("share").join(&name))?;
            }
        }

        if platform.binaries().any(|name| name == "conductd") {
            let hooks = root().join("packaging/hooks");
            for name in files::list_recursive(&hooks)? {
                files::copy(&hooks.join(&name), &dir.join("share/conduct/hooks").join(&name))?;
            }
        }

        output(Command::new("chmod").args(["-R", "755"]).arg(dir.join("bin")))?;
        Ok(Tree { platform, dir, is_debug })
    }

    pub(super) fn write_tar_gz(&self, tree: &Tree) -> Result<(), String> {
        let top = format!("conduct-{}", self.version);
        let file = self.out.join(format!("{top}-{}.tar", tree.platform.name()));
        self.tar(&self.scratch.join(tree.platform.name()), &[&top], &file)?;
        let level = if tree.is_debug { "-1" } else { "-9" };
        output(Command::new("gzip").args(["-n", level]).arg(file)).map(drop)
    }

    pub(super) fn write_deb(&self, tree: &Tree) -> Result<(), String> {
        let dir = self.stage_package_files(tree, "deb")?;
        // Debian's zsh loads packaged completions only from `vendor-completions`.
        let zsh = dir.join("usr/share/zsh");
        fs::rename(zsh.join("site-functions"), zsh.join("vendor-completions"))
            .map_err(io_context("rename in", &zsh))?;

        let email = std::env::var("DEBEMAIL").ok().filter(|email| !email.is_empty());
        let maintainer =
            format!("The conduct authors <{}>", email.as_deref().unwrap_or("conduct@example.org"));
        self.write_debian_documents(&dir.join("usr/share"), &maintainer)?;

        let names = files::list_recursive(&dir)?;
        let bytes: Result<u64, String> =
            names.iter().map(|name| files::size(&dir.join(name))).sum();
        let version = self.package_version();
        let arch = tree.platform.debian_arch();
        // SELinux's policycoreutils-sandbox also installs /usr/bin/sandbox.
        let control = format!(
            "Package: conduct\nVersion: {version}\nArchitecture: {arch}\n\
             Maintainer: {maintainer}\nInstalled-Size: {}\nSection: admin\n\
             Priority: optional\n\
             Recommends: ca-certificates, dmsetup, drbd-utils, e2fsprogs, iproute2, nftables, passt, restic, runc, tini\n\
             Conflicts: policycoreutils-sandbox\n\
             Description: {SUMMARY}\n {DESCRIPTION}\n",
            bytes?.div_ceil(1024),
        );
        files::write(&dir.join("DEBIAN/control"), &control)?;
        let sums = output(Command::new("md5sum").args(&names).current_dir(&dir))?;
        files::write(&dir.join("DEBIAN/md5sums"), &sums)?;

        let scripts = Scripts::new("[ \"$1\" = configure ]", "[ \"$1\" = remove ]")?;
        for (name, script) in [
            ("postinst", scripts.post_install),
            ("prerm", scripts.pre_remove),
            ("postrm", scripts.post_remove),
        ] {
            let file = dir.join("DEBIAN").join(name);
            files::write(&file, &format!("#!/bin/sh\n{script}"))?;
            output(Command::new("chmod").arg("755").arg(file))?;
        }

        self.normalize(&dir)?;
        let mut dpkg = Command::new("dpkg-deb");
        dpkg.args(["--root-owner-group", "--threads-max=1"]);
        dpkg.args([if tree.is_debug { "-Znone" } else { "-Zxz" }, "--build"]).arg(&dir);
        dpkg.arg(self.out.join(format!("conduct_{}_{arch}.deb", self.version)));
        output(dpkg.env("SOURCE_DATE_EPOCH", self.time.to_string())).map(drop)
    }

    /// Writes the files that Debian's policy requires of every package.
    fn write_debian_documents(&self, share: &Path, maintainer: &str) -> Result<(), String> {
        let doc = share.join("doc/conduct");
        let mit = files::read(&root().join("LICENSE-MIT"))?;
        let copyright = format!(
            "You may use conduct under the Apache License 2.0, which is in\n\
             /usr/share/common-licenses/Apache-2.0, or under the following license.\n\n{mit}"
        );
        files::write(&doc.join("copyright"), &copyright)?;
        files::write(&share.join("lintian/overrides/conduct"), LINTIAN_OVERRIDES)?;

        let date = output(Command::new("date").args(["-uRd", &format!("@{}", self.time)]))?;
        let entry = format!(
            "conduct ({}) stable; urgency=medium\n\n  * NEWS.gz lists the changes.\n\n -- {maintainer}  {date}",
            self.package_version()
        );
        files::write(&doc.join("changelog"), &entry)?;
        files::copy(&root().join("CHANGELOG.md"), &doc.join("NEWS"))?;
        output(Command::new("gzip").args(["-9n", "changelog", "NEWS"]).current_dir(doc)).map(drop)
    }

    pub(super) fn write_rpm(&self, tree: &Tree) -> Result<(), String> {
        let dir = self.stage_package_files(tree, "rpm")?;
        self.normalize(&dir)?;
        let names: Vec<String> =
            files::list_recursive(&dir)?.iter().map(|name| format!("/{name}")).collect();

        // rpm passes the number of versions that remain installed as `$1`.
        let Scripts { post_install, pre_remove, post_remove } =
            Scripts::new("true", "[ \"$1\" = 0 ]")?;
        let spec = format!(
            "Name: conduct\nVersion: {}\nRelease: 1\nSummary: {SUMMARY}\nLicense: {LICENSE}\n\
             AutoReqProv: no\nRecommends: ca-certificates, device-mapper, e2fsprogs, iproute, nftables, passt, restic, runc\n\
             Conflicts: policycoreutils-sandbox\n\
             %description\n{DESCRIPTION}\n\
             %post\n{post_install}%preun\n{pre_remove}%postun\n{post_remove}\
             %files\n%defattr(-,root,root,-)\n%dir /usr/share/doc/conduct\n{}\n",
            self.package_version(),
            names.join("\n"),
        );
        let spec_file = self.scratch.join("conduct.spec");
        files::write(&spec_file, &spec)?;

        let arch = tree.platform.arch;
        let mut rpm = Command::new("rpmbuild");
        rpm.args(["-bb", "--quiet", "--target", &format!("{arch}-linux"), "--buildroot"]);
        rpm.arg(&dir).arg(&spec_file);
        for definition in [
            format!("_topdir {}", self.scratch.join("rpmbuild").display()).as_str(),
            &format!("_dbpath {}", self.scratch.join("rpmdb").display()),
            &format!("_rpmdir {}", self.out.display()),
            &format!("_rpmfilename conduct-{}-1.{arch}.rpm", self.version),
            if tree.is_debug { "_binary_payload w0.gzdio" } else { "_binary_payload w6.xzdio" },
            "_buildhost release",
            "_build_id_links none",
            "use_source_date_epoch_as_buildtime 1",
        ] {
            rpm.args(["--define", definition]);
        }
        output(rpm.env("SOURCE_DATE_EPOCH", self.time.to_string())).map(drop)
    }

    /// Writes a multi-platform image as a tar archive in OCI layout.
    pub(super) fn write_image(&self, trees: &[Tree]) -> Result<(), String> {
        const TYPE: &str = "application/vnd.oci.image";
        let layout = self.scratch.join("image");
        let version = self.version;
        let blob = self.scratch.join("blob");
        // Moves a file into the blob store and returns the JSON fields of its descriptor.
        let store = |file: &Path, kind: &str| -> Result<String, String> {
            let digest = sha256(file)?;
            let size = files::size(file)?;
            files::copy(file, &layout.join("blobs/sha256").join(&digest))?;
            fs::remove_file(file).map_err(io_context("remove", file))?;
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
            self.tar(&self.stage_image_files(tree)?, &["etc", "home", "tmp", "usr"], &blob)?;
            let diff_id = sha256(&blob)?;
            let layer = if tree.is_debug {
                store(&blob, "layer.v1.tar")?
            } else {
                output(Command::new("gzip").arg("-9n").arg(&blob))?;
                store(&blob.with_extension("gz"), "layer.v1.tar+gzip")?
            };

            let arch = tree.platform.debian_arch();
            let platform = format!(r#""architecture":"{arch}","os":"linux""#);
            let config = format!(
                r#"{{"created":"{}",{platform},"config":{{"User":"65532:65532","Env":["PATH=/usr/bin","HOME=/home"],"WorkingDir":"/home","Cmd":["conduct","--help"],"Labels":{{"org.opencontainers.image.version":"{version}","org.opencontainers.image.licenses":"{LICENSE}"}}}},"rootfs":{{"type":"layers","diff_ids":["sha256:{diff_id}"]}}}}"#,
                self.date,
            );
            let config = store_json("config", &config)?;

            let manifest = format!(
                r#"{{"schemaVersion":2,"mediaType":"{TYPE}.manifest.v1+json","config":{{{config}}},"layers":[{{{layer}}}]}}"#
            );
            let manifest = store_json("manifest", &manifest)?;
            manifests.push(format!(r#"{{{manifest},"platform":{{{platform}}}}}"#));
        }

        let image_index = store_json("index", &index(&manifests.join(",")))?;
        let tagged = format!(
            r#"{{{image_index},"annotations":{{"org.opencontainers.image.ref.name":"{version}"}}}}"#
        );
        files::write(&layout.join("index.json"), &index(&tagged))?;
        files::write(&layout.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#)?;
        let file = self.out.join(format!("conduct-{version}-oci.tar"));
        self.tar(&layout, &["blobs", "index.json", "oci-layout"], &file)
    }

    fn stage_image_files(&self, tree: &Tree) -> Result<PathBuf, String> {
        let dir = self.scratch.join(format!("image-{}", tree.platform.name()));
        for binary in tree.platform.binaries() {
            let to = dir.join("usr/bin").join(binary);
            files::copy(&tree.dir.join("bin").join(binary), &to)?;
        }

        let ca_dir = Path::new(CA_CERTIFICATES_DIR);
        let certificates: Result<String, String> = files::list_recursive(ca_dir)?
            .iter()
            .map(|name| files::read(&ca_dir.join(name)))
            .collect();
        files::write(&dir.join("etc/ssl/certs/ca-certificates.crt"), &certificates?)?;

        for name in ["home", "tmp"] {
            files::create_dir(&dir.join(name))?;
            output(Command::new("chmod").arg("1777").arg(dir.join(name)))?;
        }
        Ok(dir)
    }

    /// Stages the file tree of a deb or rpm package and returns its root directory.
    fn stage_package_files(&self, tree: &Tree, format: &str) -> Result<PathBuf, String> {
        let dir = self.scratch.join(format!("{format}-{}", tree.platform.name()));
        for name in files::list_recursive(&tree.dir)? {
            files::copy(&tree.dir.join(&name), &dir.join("usr").join(&name))?;
        }
        output(Command::new("gzip").arg("-9nr").arg(dir.join("usr/share/man")))?;

        let conductd = self.host_bin_dir.join("conductd");
        let conductd = conductd.canonicalize().map_err(io_context("find", &conductd))?;
        let unit = output(Command::new(&conductd).arg("unit").env_clear())?;
        let unit = unit.replace(&*conductd.to_string_lossy(), "/usr/bin/conductd");
        files::write(&dir.join(UNIT), &unit)?;
        Ok(dir)
    }

    /// Returns the version with `~` as the pre-release separator, so that dpkg and rpm sort
    /// `1.0.0~rc.1` before `1.0.0`.
    fn package_version(&self) -> String {
        self.version.replace('-', "~")
    }

    /// Normalizes timestamps and permissions for a reproducible build. Directories with the sticky
    /// bit keep their mode.
    fn normalize(&self, dir: &Path) -> Result<(), String> {
        let mut find = Command::new("find");
        find.arg(dir).args(["-exec", "touch", "-d", &format!("@{}", self.time), "{}", "+"]);
        find.args(["!", "-perm", "-1000", "-exec", "chmod", "u=rwX,go=rX,a-s", "{}", "+"]);
        output(&mut find).map(drop)
    }

    fn tar(&self, dir: &Path, names: &[&str], file: &Path) -> Result<(), String> {
        self.normalize(dir)?;
        let mut tar = Command::new("tar");
        tar.args(["--format=ustar", "--sort=name", "--owner=0", "--group=0", "--numeric-owner"]);
        output(tar.arg("-cf").arg(file).arg("-C").arg(dir).args(names)).map(drop)
    }
}

/// Maintainer scripts that the package manager runs. A package upgrade leaves the running daemon
/// untouched.
struct Scripts {
    post_install: String,
    pre_remove: String,
    post_remove: String,
}

impl Scripts {
    /// Generates the maintainer scripts. `is_installed` and `is_removed` are shell conditions that
    /// detect an installation and a removal.
    fn new(is_installed: &str, is_removed: &str) -> Result<Scripts, String> {
        let installer = files::read(&root().join("packaging/install.sh"))?;
        let shared = installer
            .split_once("# BEGIN shared")
            .and_then(|(_, rest)| Some(rest.split_once('\n')?.1.split_once("# END shared")?.0));
        let shared = shared.ok_or("packaging/install.sh has no shared section")?;

        let script = |condition: &str, systemctl: &str, message: &str| {
            format!(
                "set -e\n{shared}\nif {condition}; then\n    \
                 if has_systemd; then systemctl {systemctl}; fi\n{message}fi\n"
            )
        };
        Ok(Scripts {
            post_install: script(is_installed, "daemon-reload", "    print_next_step\n"),
            pre_remove: script(
                is_removed,
                "disable --now conductd.service; stop_remaining_processes",
                "",
            ),
            post_remove: script(is_removed, "daemon-reload", "    print_kept_files\n"),
        })
    }
}

/// Returns a file's SHA-256 digest in hex. Uses OpenSSL, which is several times faster than
/// `sha256sum`.
pub(super) fn sha256(file: &Path) -> Result<String, String> {
    let line = output(Command::new("openssl").args(["dgst", "-sha256", "-r"]).arg(file))?;
    Ok(line.split(' ').next().unwrap_or_default().to_owned())
}
