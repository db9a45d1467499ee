//! What `volumes`, `volumes_from` and `tmpfs` of a service mean. A mount depends on what all services do
//! with its source: once one of them writes to a folder, that folder holds data for all of them.

use std::path::{Component, Path, PathBuf};

use conduct_bundle::conf::{VOLUME_KEYS, host_volume_name, volume_name};
use conduct_hocon::Value;
use conduct_model::{SortedMap, SortedSet, Volume};

use crate::document::Reader;
use crate::folder::{Entry, Folder};
use crate::service::{FirstFiles, Service, TrackedVolume, block, family, joined_service};
use crate::syntax::bytes;
use crate::yaml::{Mistake, Parsed, derived, entries, field, flag, items, mapping, required, text};

/// Names of volumes begin so if they stand for a folder of the project, or take the place of one of a node.
const FOLDER_PREFIX: &str = "folder.";
const PATH_PREFIX: &str = "path.";

const REMOTE_TYPES: &[&str] = &["cifs", "nfs", "nfs4", "smb3"];

/// Every node has its own, with all that is below them. So they tie no service to a node.
const SYSTEM_TREES: &[&str] = &[
    "/boot",
    "/dev",
    "/etc/ssl/certs",
    "/lib",
    "/proc",
    "/run",
    "/sys",
    "/tmp/.X11-unix",
    "/usr/lib",
    "/usr/share/zoneinfo",
    "/usr/src",
    "/var/lib/docker",
    "/var/log/journal",
    "/var/run",
];
/// The same, but what is below them can hold data.
const SYSTEM_PATHS: &[&str] = &[
    "/",
    "/etc",
    "/etc/group",
    "/etc/hostname",
    "/etc/hosts",
    "/etc/localtime",
    "/etc/machine-id",
    "/etc/os-release",
    "/etc/passwd",
    "/etc/resolv.conf",
    "/etc/timezone",
    "/tmp",
    "/var/log",
];
/// People keep data there, although they are inside such a tree.
const DATA_TREES: &[&str] = &["/run/media", "/var/lib/docker/volumes"];
/// Programs write to files whose names end so. Other single files are settings, unless they are empty.
const DATA_FILES: &[&str] = &[".db", ".log", ".sqlite", ".sqlite3", "acme.json"];

/// For a part of an image's name, what does the work of that image without the socket of Docker.
const SOCKET_REMEDIES: &[(&[&str], &str)] = &[
    (
        &["acme-companion", "caddy-docker", "docker-gen", "nginx-proxy", "traefik"],
        "remove this service; the ingress serves x-conduct.domains, with certificates",
    ),
    (
        &["diun", "ouroboros", "watchtower", "wud"],
        "remove this service; each conduct apply looks for newer images, so run it from a timer",
    ),
    (
        &["dockge", "dozzle", "portainer", "yacht"],
        "remove this service; the console of each node shows instances and their logs in a browser",
    ),
    (&["autoheal"], "remove this service; unhealthy instances are replaced without it"),
];

/// If the volume `new` stands for files that `old` has: what the user can do to keep them.
pub fn replaced_volume(new: &str, old: &str) -> Option<&'static str> {
    if new.strip_suffix("-0") == Some(old) {
        return Some(
            "Numbered replicas begin empty. Give their volume another name, and load the data into them",
        );
    } else if old.strip_suffix("-0") == Some(new) {
        return Some("To go on with the data of the first replica, mount its volume");
    }
    let split = |name: &str| {
        let prefixes = [FOLDER_PREFIX, PATH_PREFIX, Volume::HOST_PREFIX];
        prefixes.into_iter().find_map(|it| Some((it, format!("{}.", name.strip_prefix(it)?))))
    };
    let ((new_kind, new), (old_kind, old)) = (split(new)?, split(old)?);
    match (new_kind, old_kind) {
        _ if !new.starts_with(&old) && !old.starts_with(&new) => None,
        (PATH_PREFIX, Volume::HOST_PREFIX) => Some("Leave out --folders-as-volumes"),
        (Volume::HOST_PREFIX, PATH_PREFIX) => Some("Add --folders-as-volumes"),
        _ if new_kind == old_kind => Some("Mount the same folders as before"),
        _ => None,
    }
}

#[derive(Clone, PartialEq)]
enum Source {
    Memory(Option<u64>),
    Private,
    /// With its key in the top-level volumes, if it has one.
    Named {
        name: String,
        key: Option<String>,
    },
    /// A folder of a file server, by its key in the top-level volumes.
    Remote(String),
    /// Begins at the folder of the project, or with `~`.
    Project(PathBuf),
    Node(PathBuf),
}

#[derive(Clone)]
struct Mount {
    source: Source,
    target: String,
    is_read_only: bool,
    /// It shows data inside a folder that the service mounts.
    is_implied: bool,
    /// As in the file, in the long form.
    place: Value,
}

/// How the instances of one service, including its sidecars, share a mount source with the project.
#[derive(Default)]
struct Sharing {
    is_writer: bool,
    has_replicas: bool,
    /// One of its writable mounts lacks `shared: true`.
    needs_single_writer: bool,
    has_other_users: bool,
    /// Bundle names.
    other_writers: SortedSet<String>,
}

impl Sharing {
    /// Sets the access keys of a volume in `bundle.conf`, allowing no writer that the file does not have.
    fn set_access(&self, keys: &mut Value) {
        if !self.is_writer {
            keys.set(&["read-only"], true);
        } else if !self.needs_single_writer {
            keys.set(&["shared"], true);
        } else if self.has_other_users {
            keys.set(&["shared-with"], self.writer_list());
        }
    }

    fn writer_list(&self) -> Value {
        Value::list(self.other_writers.iter().map(Value::string))
    }
}

/// What the services of all profiles mount.
pub(crate) struct Mounts<'d> {
    project: &'d str,
    document: &'d Value,
    /// With the definition of each service.
    all: Vec<(&'d Value, Mount)>,
    /// The files and folders of the project, and those of nodes, that hold data. None is inside another.
    data: SortedSet<PathBuf>,
}

impl<'d> Mounts<'d> {
    pub(crate) fn survey(project: &'d str, document: &'d Value, reader: &mut Reader) -> Mounts<'d> {
        let (mut all, folder) = (Vec::new(), &mut reader.folder);
        for (name, definition) in entries(document.get("services")) {
            let mounts = mounts_of(name, document, folder).into_iter().flatten();
            all.extend(mounts.map(|it| (definition, it)));
        }
        let written = all.iter().filter(|(service, it)| !it.is_read_only && !is_global(service));
        let written = written.filter_map(|(service, mount)| match &mount.source {
            Source::Node(path) if !is_system(path) => Some(path.clone()),
            Source::Project(path) if holds_data(path, service, folder) => Some(path.clone()),
            _ => None,
        });
        let mut data = SortedSet::<PathBuf>::new();
        for path in written.collect::<SortedSet<_>>() {
            if !data.iter().any(|it| contains(it, &path)) {
                data.insert(path);
            }
        }
        let local = data.iter().filter(|it| it.is_relative());
        folder.data = local.filter_map(|it| folder.find(&shown(it).into()).ok()?).collect();
        let mut inner = Vec::new();
        for (service, outer) in all.iter().filter(|(service, _)| !is_global(service)) {
            let (path, source): (_, fn(PathBuf) -> Source) = match &outer.source {
                Source::Project(path) => (path, Source::Project),
                Source::Node(path) if reader.folders_as_volumes && !is_system(path) => {
                    (path, Source::Node)
                }
                _ => continue,
            };
            for root in data.iter().filter(|it| *it != path && contains(path, it)) {
                let target = Path::new(&outer.target).join(below(path, root));
                let covers = |it: &Mount| {
                    target.starts_with(&it.target) && it.target.len() > outer.target.len()
                };
                if !all.iter().any(|(other, it)| std::ptr::eq(*other, *service) && covers(it)) {
                    let (source, target) = (source(root.clone()), target.display().to_string());
                    inner.push((
                        *service,
                        Mount { source, target, is_implied: true, ..outer.clone() },
                    ));
                }
            }
        }
        all.extend(inner);
        Mounts { project, document, all, data }
    }

    pub(crate) fn add_to(&self, service: &mut Service, reader: &mut Reader) {
        let own = self.document.get("services").and_then(|it| it.get(&service.name));
        let implied = self
            .all
            .iter()
            .filter(|(of, it)| it.is_implied && own.is_some_and(|own| std::ptr::eq(*of, own)));
        let implied = implied.map(|(_, it)| Ok(it.clone()));
        for mount in
            mounts_of(&service.name, self.document, &reader.folder).into_iter().chain(implied)
        {
            let added = mount.and_then(|it| self.add(&it, service, reader));
            reader.problems.keep(added);
        }
        if let Some(place) =
            service.definition.get("use_api_socket").filter(|it| it.as_bool().is_ok_and(|it| it))
        {
            reader.problems.add(*refuse_socket(place, &service.definition).0);
        }
    }

    fn add(&self, mount: &Mount, service: &mut Service, reader: &mut Reader) -> Parsed<()> {
        let place = &mount.place;
        let mut supported =
            vec!["bind", "read_only", "source", "target", "tmpfs", "type", "volume"];
        if is_bind(place) {
            supported.push("x-conduct");
            flag(&block(place, "x-conduct", &["shared"], &[], reader), "shared")?;
        }
        reader.problems.check_keys(place, &supported, &["consistency"]);
        block(
            place,
            "bind",
            &["create_host_path", "propagation", "selinux"],
            &["recursive"],
            reader,
        );
        block(place, "volume", &["nocopy", "subpath"], &["labels"], reader);
        block(place, "tmpfs", &["size"], &["mode"], reader);
        if matches!(mount.source, Source::Memory(_) | Source::Project(_) | Source::Node(_))
            && place.get("type") == Some(&"volume".into())
            && let Some(copies) =
                service.declaration("volumes", place, self.document)?.1.at("x-conduct.copies")
        {
            let mistake = Mistake::at(copies, "a volume with a device cannot have copies");
            return Err(mistake.help("remove its driver_opts"));
        }
        match &mount.source {
            Source::Memory(size) => service.mount_memory(&mount.target, *size, place),
            Source::Private => {
                service.mount(&mount.target, mapping(place, [("type", "private".into())]));
            }
            Source::Named { name, key } => {
                self.add_named((name, key.as_deref()), mount, service, reader)?;
            }
            Source::Remote(key) => self.add_remote(key, mount, service, reader)?,
            Source::Project(path) => self.add_of_project(path, mount, service, reader)?,
            Source::Node(path) => self.add_of_node(path, mount, service, reader)?,
        }
        Ok(())
    }

    fn add_named(
        &self,
        (name, key): (&str, Option<&str>),
        mount: &Mount,
        service: &mut Service,
        reader: &mut Reader,
    ) -> Parsed<()> {
        let (mut keys, mut volume) = (mapping(&mount.place, []), tracked(mount));
        if key.is_some() {
            let (_, declared) = service.declaration("volumes", &mount.place, self.document)?;
            keys.overlay(volume_keys(declared, reader)?);
            volume.is_external = flag(declared, "external")? == Some(true);
            volume.size_bytes = keys.get("size").and_then(|it| it.as_bytes().ok());
        }
        let shared = flag(&keys, "shared")?;
        if flag(&keys, "per-node")? != Some(true) {
            let is_it = |it: &Source| matches!(it, Source::Named { name: own, .. } if own == name);
            let sharing = self.sharing(service, is_it);
            volume.allows_replicas = shared.unwrap_or(!sharing.is_writer);
            if shared.is_none() {
                sharing.set_access(&mut keys);
            }
            service.volumes.insert(name.to_owned(), volume);
        }
        let subpath = mount.place.at("volume.subpath").map(Value::as_str).transpose()?;
        mount_volume((name, keys), &normal(subpath.unwrap_or_default()), mount, service)
    }

    fn add_remote(
        &self,
        key: &str,
        mount: &Mount,
        service: &mut Service,
        reader: &mut Reader,
    ) -> Parsed<()> {
        let (_, declared) = service.declaration("volumes", &mount.place, self.document)?;
        reader.problems.check_keys(
            declared,
            &["driver", "driver_opts", "name", "x-conduct"],
            &["labels"],
        );
        let options = block(declared, "driver_opts", &["device", "o", "type"], &[], reader);
        let shared = flag(&block(declared, "x-conduct", &["shared"], &[], reader), "shared")?;
        let device = required(&options, "device")?;
        let has_address = text(&options, "o")?.is_some_and(|it| it.contains("addr="));
        if !device.as_str()?.contains('/') || device.as_str()?.starts_with(':') && !has_address {
            return Err(Mistake::at(device, "this names no server")
                .help("write nas.example:/files, or add addr=nas.example to o"));
        }
        let subpath = mount.place.at("volume.subpath").map(Value::as_str).transpose()?;
        let subpath =
            subpath.map(|it| normal(it).display().to_string()).filter(|it| !it.is_empty());
        let is_exclusive = !mount.is_read_only && !service.is_global() && shared != Some(true);
        let fields = [
            ("exclusive", is_exclusive.into()),
            ("type", text(&options, "type")?.unwrap_or_default().replace("smb3", "cifs").into()),
            ("source", device.clone()),
            ("options", text(&options, "o")?.unwrap_or_default().into()),
            ("subpath", subpath.map_or_else(Value::null, Value::from)),
            ("read-only", mount.is_read_only.into()),
        ];
        service.mount(&mount.target, mapping(&options, fields));

        let sharing = self.sharing(service, |source| *source == mount.source);
        if !is_exclusive {
            return Ok(());
        }
        self.check_replicas(mount, service)?;
        // Numbered replicas share it on purpose, and adding one must not restart the others.
        let is_numbered = family(&service.definition).is_some();
        if !is_numbered {
            service.conf.set(&["remote-volumes", key], sharing.writer_list());
        }
        // A writer may be a database, so it is also fenced during a network partition.
        if !is_numbered || sharing.other_writers.is_empty() || shared == Some(false) {
            service.conf.set(&["exclusive"], derived(&mount.place, true));
        }
        Ok(())
    }

    fn add_of_project(
        &self,
        path: &Path,
        mount: &Mount,
        service: &mut Service,
        reader: &mut Reader,
    ) -> Parsed<()> {
        let (place, source) = (&mount.place, shown(path));
        let (root, at) =
            (self.data.iter().find(|it| contains(it, path)), derived(place, source.as_str()));
        if let Some(root) = root.filter(|_| !service.is_global()) {
            let (name, source) = (volume_name(FOLDER_PREFIX, root), shown(root));
            let (at, mut subpath) = (derived(place, source.as_str()), below(root, path));
            let mut volume = tracked(mount);
            if !reader.folder.is_empty(&at)? {
                let path = reader.folder.resolve(&at)?;
                if reader.folder.is_file(&path) {
                    subpath = FirstFiles::FILE_NAME.into();
                }
                let message = format!(
                    "{source} fills the volume {name} once, and later changes stay on this machine; \
                     for settings or code, add :ro to all its mounts"
                );
                if !mount.is_read_only {
                    reader.problems.warn(place, message);
                }
                volume.first_files =
                    Some(FirstFiles { left_out: reader.folder.left_out(&path), source, path });
            }
            return self.add_data((&name, volume), (root, subpath), mount, service);
        }
        let (name, is_empty) = (volume_name(FOLDER_PREFIX, path), reader.folder.is_empty(&at)?);
        if is_empty && service.is_global() && !mount.is_read_only {
            let keys = mapping(place, [("per-node", true.into())]);
            return mount_volume((&name, keys), Path::new(""), mount, service);
        }
        if !mount.is_read_only {
            let message = format!(
                "each instance gets a copy of {source}, and its changes end with the instance; add :ro, or use a volume for data"
            );
            reader.problems.warn(place, message);
        }
        service.copies.insert(name, source.clone());
        let name = service.mounted_path(&mount.target);
        service.mount_source(&mount.target, "configuration", &name, mount.is_read_only, place);
        let mut is_missing = is_empty && may_create(place)? && reader.folder.base.is_some();
        if is_missing {
            service.files.insert(name.clone(), Entry::Folder);
        } else {
            reader.folder.collect(&at, &name, &mut service.files)?;
        }
        // A read-only copy has to bring the mount points of the data inside it.
        for root in self.data.iter().filter(|it| is_below(it, path)) {
            let inner = below(path, root).display().to_string();
            let is_file = reader
                .folder
                .find(&shown(root).into())?
                .is_some_and(|it| reader.folder.is_file(&it));
            service.files.insert(
                format!("{name}/{inner}"),
                if is_file { Entry::Text(String::new()) } else { Entry::Folder },
            );
            let target = Path::new(&mount.target).join(&inner);
            if !self.all.iter().any(|(_, it)| {
                target.starts_with(&it.target) && it.target.len() > mount.target.len()
            }) {
                reader.problems.warn(
                    place,
                    format!(
                        "{} is empty here; to see that data, mount {} there",
                        target.display(),
                        shown(root)
                    ),
                );
            }
            is_missing = false;
        }
        if is_missing {
            reader.problems.warn(
                place,
                format!("{source} is missing or empty, so {} is an empty folder", mount.target),
            );
        }
        Ok(())
    }

    fn add_of_node(
        &self,
        path: &Path,
        mount: &Mount,
        service: &mut Service,
        reader: &mut Reader,
    ) -> Parsed<()> {
        let (place, source) = (&mount.place, path.display().to_string());
        if ["/docker.sock", "/podman.sock"].iter().any(|it| source.ends_with(it)) {
            return Err(refuse_socket(place, &service.definition));
        }
        let is_tied = !is_system(path) && !service.is_global();
        let root = self.data.iter().find(|it| contains(it, path));
        if let Some(root) = root.filter(|_| is_tied && reader.folders_as_volumes) {
            let name = volume_name(PATH_PREFIX, root);
            return self.add_data(
                (&name, tracked(mount)),
                (root, below(root, path)),
                mount,
                service,
            );
        }
        let roots = self.data.iter().filter(|it| contains(it, path) || contains(path, it));
        for root in roots.filter(|_| is_tied && !reader.folders_as_volumes) {
            self.check_replicas(mount, service)?;
            let name = host_volume_name(root);
            let mut keys = mapping(place, [("snapshots", false.into())]);
            let sharing = self.sharing(service, |source| is_inside(source, root));
            // Services that mount a parent directory use it too.
            Sharing { has_other_users: true, ..sharing }.set_access(&mut keys);
            service.component.set(&["volumes", &name], keys);
            service
                .volumes
                .insert(name, TrackedVolume { host_folder: Some(shown(root)), ..tracked(mount) });
        }
        if is_tied {
            service.node_paths.insert(source.clone(), false);
        }
        if is_tied && !mount.is_read_only {
            let message = format!(
                "{} stays on one node with {source}, which has no snapshots; --folders-as-volumes makes a volume of it",
                service.name
            );
            reader.problems.warn(place, message);
        }
        let mut keys = mapping(
            place,
            [
                ("type", "host".into()),
                ("source", source.into()),
                ("read-only", mount.is_read_only.into()),
            ],
        );
        if let Some(propagation) = place.at("bind.propagation") {
            match propagation.as_str()?.trim_start_matches('r') {
                "" | "private" => {}
                other => keys.set(&["propagation"], derived(propagation, other)),
            }
        }
        if !may_create(place)? {
            keys.set(&["must-exist"], true);
        }
        service.mount(&mount.target, keys);
        Ok(())
    }

    /// Mounts the volume that stands for the folder `root`.
    fn add_data(
        &self,
        (name, volume): (&str, TrackedVolume),
        (root, subpath): (&Path, PathBuf),
        mount: &Mount,
        service: &mut Service,
    ) -> Parsed<()> {
        let is_alike = |it: &&PathBuf| {
            *it != root
                && it.has_root() == root.has_root()
                && volume_name("", it) == volume_name("", root)
        };
        if let Some(other) = self.data.iter().find(is_alike) {
            let message =
                format!("{} and {} would be one volume, {name}", shown(root), shown(other));
            return Err(Mistake::at(&mount.place, message).help("rename one of the folders"));
        }
        self.check_replicas(mount, service)?;
        let mut keys = mapping(&mount.place, []);
        self.sharing(service, |source| is_inside(source, root)).set_access(&mut keys);
        service.volumes.insert(name.to_owned(), volume);
        mount_volume((name, keys), &subpath, mount, service)
    }

    /// Whether a bind mount, or the top-level volume of another mount, has `shared: true`.
    fn is_shared(&self, mount: &Mount) -> bool {
        let place = &mount.place;
        let volume = || self.document.get("volumes")?.get(place.get("source")?.as_str().ok()?);
        let declaration = if is_bind(place) { Some(place) } else { volume() };
        declaration.and_then(|keys| keys.at("x-conduct.shared")?.as_bool().ok()) == Some(true)
    }

    /// Rejects replicas that write to one directory without an opt-in, because they may be a database.
    fn check_replicas(&self, mount: &Mount, service: &Service) -> Parsed<()> {
        let sharing = self.sharing(service, |source| *source == mount.source);
        if !sharing.has_replicas || mount.is_read_only || self.is_shared(mount) {
            return Ok(());
        }

        let place = &mount.place;
        let source = required(place, "source")?.as_str()?;
        let target = required(place, "target")?.as_str()?;
        let remedy = if is_bind(place) {
            format!(
                "write the mount as {{type: bind, source: {source:?}, target: {target:?}, \
                 x-conduct: {{shared: true}}}}"
            )
        } else {
            "add x-conduct: {shared: true} to the top-level volume".to_owned()
        };
        Err(Mistake::at(place, format!("several replicas would write to {source}")).help(format!(
            "if they only read it, add :ro; if the application allows several writers, {remedy}"
        )))
    }

    fn sharing(&self, service: &Service, is_source: impl Fn(&Source) -> bool) -> Sharing {
        let own_host = self.host_of(&service.name);
        let mut sharing = Sharing::default();
        let mounts: Vec<_> =
            self.all.iter().filter(|(_, mount)| is_source(&mount.source)).collect();

        for (name, definition) in entries(self.document.get("services")) {
            if name == own_host {
                let replicas = definition.at("deploy.replicas").or(definition.get("scale"));
                sharing.has_replicas = replicas.and_then(|count| count.as_u64().ok()) > Some(1);
            }
            for (_, mount) in mounts.iter().filter(|(user, _)| std::ptr::eq(*user, definition)) {
                let host = self.host_of(name);
                if host == own_host {
                    sharing.is_writer |= !mount.is_read_only;
                    sharing.needs_single_writer |= !mount.is_read_only && !self.is_shared(mount);
                    continue;
                }
                sharing.has_other_users = true;
                if !mount.is_read_only {
                    sharing.other_writers.insert(format!("{}-{host}", self.project));
                }
            }
        }
        sharing
    }

    /// The service whose instances run this one: itself, unless it is a sidecar.
    fn host_of<'s>(&'s self, mut name: &'s str) -> &'s str {
        let services = self.document.get("services");
        let mut seen = SortedSet::new();
        while let Some(host) = services.and_then(|all| joined_service(all.get(name)?))
            && seen.insert(host)
        {
            name = host;
        }
        name
    }
}

fn is_bind(mount: &Value) -> bool {
    mount.get("type") == Some(&"bind".into())
}

fn is_inside(source: &Source, root: &Path) -> bool {
    matches!(source, Source::Project(path) | Source::Node(path) if contains(root, path))
}

fn tracked(mount: &Mount) -> TrackedVolume {
    TrackedVolume {
        is_external: false,
        first_files: None,
        host_folder: None,
        size_bytes: None,
        allows_replicas: true,
        place: mount.place.clone(),
    }
}

/// `keys` are those of a volume in `bundle.conf`.
fn mount_volume(
    (name, mut keys): (&str, Value),
    subpath: &Path,
    mount: &Mount,
    service: &mut Service,
) -> Parsed<()> {
    let place = &mount.place;
    let others = service.component.at("container.mounts");
    if entries(others).any(|(target, _)| Path::new(target) == Path::new(&mount.target)) {
        let message = format!("a tmpfs, config or secret is also mounted at {}", mount.target);
        return Err(Mistake::at(place, message).help("remove one of the two mounts"));
    }
    let no_copy =
        place.get("volume").map(|it| flag(it, "nocopy")).transpose()?.flatten() == Some(true);
    let known = service.component.get("volumes").is_some_and(|it| it.get(name).is_some());
    let subpath = Some(subpath.display().to_string()).filter(|it| !it.is_empty());
    if known || no_copy || mount.is_read_only || subpath.is_some() {
        let subpath = subpath.map_or_else(Value::null, Value::from);
        let fields = [
            ("type", "volume".into()),
            ("source", name.into()),
            ("subpath", subpath),
            ("read-only", mount.is_read_only.into()),
            ("no-copy", no_copy.into()),
        ];
        service.mount(&mount.target, mapping(place, fields));
    } else {
        keys.set(&["path"], derived(place, mount.target.as_str()));
    }
    if !known {
        service.component.set(&["volumes", name], keys);
    }
    Ok(())
}

/// Those of a service, with those of `volumes_from`. Of two with one target, its own counts.
fn mounts_of(service: &str, document: &Value, folder: &Folder) -> Vec<Parsed<Mount>> {
    let services = document.get("services");
    let (mut mounts, mut mistakes) = (SortedMap::new(), Vec::new());
    let (mut waiting, mut seen) = (vec![(service, false)], SortedSet::new());
    while let Some((name, is_read_only)) = waiting.pop() {
        let Some(definition) = services.and_then(|it| it.get(name)).filter(|_| seen.insert(name))
        else {
            continue;
        };
        let is_lent = entries(services).any(|(_, it)| lenders(it, document).any(|it| it.0 == name));
        for volume in items(definition.get("volumes")).iter().rev() {
            match parse(volume, document, folder) {
                Ok(Mount { source: Source::Memory(_), .. }) if name != service => {}
                Ok(mut mount) => {
                    if is_lent && mount.source == Source::Private {
                        let name = volume_name(&format!("{name}."), Path::new(&mount.target));
                        mount.source = Source::Named { name, key: None };
                    }
                    mount.is_read_only |= is_read_only;
                    mounts.entry(mount.target.clone()).or_insert(mount);
                }
                Err(mistake) => mistakes.push(mistake),
            }
        }
        waiting.extend(
            lenders(definition, document).map(|(name, is_ro, _)| (name, is_ro || is_read_only)),
        );
    }
    mounts.into_values().map(Ok).chain(mistakes.into_iter().map(Err)).collect()
}

/// The services of `volumes_from`, each with whether it is read-only, and with its place.
pub(crate) fn lenders<'v>(
    definition: &'v Value,
    document: &'v Value,
) -> impl Iterator<Item = (&'v str, bool, &'v Value)> {
    items(definition.get("volumes_from")).iter().map(|place| {
        let text = place.as_str().unwrap_or_default();
        let name = text.trim_end_matches(":ro").trim_end_matches(":rw");
        let name = name
            .strip_prefix("container:")
            .and_then(|it| service_of_container(it, document))
            .unwrap_or(name);
        (name, text.ends_with(":ro"), place)
    })
}

pub(crate) fn service_of_container<'d>(container: &str, document: &'d Value) -> Option<&'d str> {
    let mut services = entries(document.get("services"));
    services
        .find(|(name, it)| text(it, "container_name").ok().flatten().unwrap_or(name) == container)
        .map(|(name, _)| name)
}

fn parse(volume: &Value, document: &Value, folder: &Folder) -> Parsed<Mount> {
    let bind = |path: &str| match folder.relative(path) {
        Some(path) => Source::Project(normal(
            folder.direct(path).as_deref().and_then(Path::to_str).unwrap_or(path),
        )),
        None => Source::Node(normal(path)),
    };
    let source = match (required(volume, "type")?.as_str()?, text(volume, "source")?) {
        ("tmpfs", _) => Source::Memory(volume.at("tmpfs.size").map(bytes).transpose()?),
        ("bind", _) => bind(required(volume, "source")?.as_str()?),
        ("volume", None | Some("")) => Source::Private,
        ("volume", Some(key)) => {
            let declared = document.get("volumes").and_then(|it| it.get(key)).unwrap_or(volume);
            let option = |name| declared.get("driver_opts")?.get(name)?.as_str().ok();
            let mut flags = option("o").unwrap_or_default().split(',');
            match option("device") {
                Some("tmpfs") => {
                    let size = flags.find_map(|it| it.strip_prefix("size="));
                    Source::Memory(size.map(|it| bytes(&derived(declared, it))).transpose()?)
                }
                Some(path) if flags.any(|it| matches!(it, "bind" | "rbind")) => {
                    let subpath = volume.at("volume.subpath").map(Value::as_str).transpose()?;
                    bind(
                        &subpath.map_or_else(|| path.to_owned(), |below| format!("{path}/{below}")),
                    )
                }
                _ if option("type").is_some_and(|it| REMOTE_TYPES.contains(&it)) => {
                    Source::Remote(key.to_owned())
                }
                _ => Source::Named {
                    name: text(declared, "name")?.unwrap_or(key).to_owned(),
                    key: Some(key.to_owned()),
                },
            }
        }
        (other, _) => {
            return Err(Mistake::unsupported(volume, &format!("the type {other}"))
                .help("use volume, bind or tmpfs"));
        }
    };
    Ok(Mount {
        source,
        target: Path::new("/")
            .join(normal(required(volume, "target")?.as_str()?))
            .display()
            .to_string(),
        is_read_only: flag(volume, "read_only")? == Some(true),
        is_implied: false,
        place: volume.clone(),
    })
}

/// Whether a top-level volume is one that the cluster keeps track of.
pub(crate) fn is_on_one_node(declared: &Value) -> bool {
    declared.at("driver_opts.device").is_none()
        && !declared.at("x-conduct.per-node").is_some_and(|it| it.as_bool().is_ok_and(|it| it))
}

/// Whether a service that writes to this part of the project writes data. What it is built from is code.
fn holds_data(path: &Path, service: &Value, folder: &Folder) -> bool {
    let is_code = |build: &Value| {
        let context = text(build, "context").ok().flatten().unwrap_or(".");
        folder.relative(context).is_some_and(|it| normal(it).starts_with(path))
    };
    match folder.find(&shown(path).into()) {
        Ok(Some(found)) if folder.is_file(&found) => {
            DATA_FILES.iter().any(|it| shown(path).ends_with(it)) || folder.is_empty_file(&found)
        }
        _ => !field(service, "build").is_some_and(is_code),
    }
}

/// Whether a missing source becomes an empty folder.
fn may_create(volume: &Value) -> Parsed<bool> {
    Ok(volume.get("bind").map(|it| flag(it, "create_host_path")).transpose()?.flatten()
        != Some(false))
}

fn is_global(service: &Value) -> bool {
    service.at("deploy.mode") == Some(&"global".into())
}

fn is_system(path: &Path) -> bool {
    let is_in = |trees: &[&str]| trees.iter().any(|it| path.starts_with(it));
    SYSTEM_PATHS.iter().any(|it| path == Path::new(it)) || is_in(SYSTEM_TREES) && !is_in(DATA_TREES)
}

/// The project's own folder contains no other, so that each of them keeps its volume when it is mounted.
fn contains(outer: &Path, inner: &Path) -> bool {
    let is_top = outer.components().all(|it| it == Component::ParentDir);
    outer == inner || !is_top && inner.starts_with(outer)
}

/// Unlike [`contains`], also for the project's own folder.
fn is_below(inner: &Path, outer: &Path) -> bool {
    let is_plain =
        |rest: &Path| matches!(rest.components().next(), Some(Component::Normal(it)) if it != "~");
    inner.strip_prefix(outer).is_ok_and(is_plain)
}

fn below(outer: &Path, inner: &Path) -> PathBuf {
    inner.components().skip(outer.components().count()).collect()
}

/// Without `.`, and with `..` only at the beginning.
pub(crate) fn normal(path: &str) -> PathBuf {
    let mut normal = PathBuf::new();
    for part in Path::new(path).components() {
        match part {
            Component::CurDir => {}
            Component::ParentDir
                if normal.has_root()
                    || normal.file_name().is_some() && normal != Path::new("~") =>
            {
                _ = normal.pop();
            }
            part => normal.push(part),
        }
    }
    normal
}

fn shown(path: &Path) -> String {
    match path.display().to_string() {
        text if text.is_empty() => ".".to_owned(),
        text if path.has_root() || path.starts_with("~") || path.starts_with("..") => text,
        text => format!("./{text}"),
    }
}

/// What a top-level volume says in terms of `bundle.conf`, whose reader checks `x-conduct`.
fn volume_keys(declared: &Value, reader: &mut Reader) -> Parsed<Value> {
    const REMEDY: &str = "use driver_opts with the type nfs or cifs, or mount the storage on the nodes and name that \
         folder, as in /mnt/nas:/data";
    let supported = ["driver", "driver_opts", "external", "name", "x-conduct"];
    reader.problems.check_keys(declared, &supported, &["labels"]);
    if let Some(driver) = text(declared, "driver")?.filter(|it| !matches!(*it, "" | "local")) {
        return Err(Mistake::unsupported(declared, &format!("the driver {driver}")).help(REMEDY));
    }
    if let Some(device) = declared.at("driver_opts.device") {
        return Err(Mistake::unsupported(device, "a volume on such a device").help(REMEDY));
    }
    let mut keys = mapping(declared, []);
    if let Some(size) = field(&block(declared, "driver_opts", &["size"], &[], reader), "size") {
        keys.set(&["size"], derived(size, bytes(size)?));
    }
    let derived_keys = ["path", "read-only", "shared-with"];
    let known: Vec<&str> =
        VOLUME_KEYS.iter().copied().filter(|key| !derived_keys.contains(key)).collect();
    for (key, value) in entries(Some(&block(declared, "x-conduct", &known, &[], reader))) {
        if known.contains(&key) {
            keys.set(&[key], value.clone());
        }
    }
    Ok(keys)
}

fn refuse_socket(place: &Value, service: &Value) -> Mistake {
    const OTHERWISE: &str = "Docker does not run these containers; remove this, or let the program use the API of conduct";
    let image = text(service, "image").ok().flatten().unwrap_or_default();
    let found = SOCKET_REMEDIES.iter().find(|(names, _)| names.iter().any(|it| image.contains(it)));
    Mistake::unsupported(place, "the socket of Docker").help(found.map_or(OTHERWISE, |it| it.1))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::{Base, Project, Reader, overlay};

    /// The `bundle.conf` overlays of `services`, ordered by name.
    fn overlays(services: &str) -> Vec<Value> {
        try_overlays(services).unwrap()
    }

    fn try_overlays(services: &str) -> Result<Vec<Value>, String> {
        let mut reader = Reader::default();
        let volumes = "{data: , nas: {driver_opts: {type: nfs, device: 'nas:/db'}}}";
        let files = [reader
            .parse("test", &format!("volumes: {volumes}\nservices: {{{services}}}"))
            .unwrap()];
        let project = Project::read("p".to_owned(), &files, (&[], &[]), &mut reader).unwrap();
        let overlays = project
            .services
            .iter()
            .map(|service| overlay("p", service, Base::Unknown, &mut reader.problems).to_json())
            .collect();

        let errors = reader.problems.into_lists().1;
        if errors.is_empty() { Ok(overlays) } else { Err(format!("{errors:?}")) }
    }

    #[test]
    fn a_writer_shares_its_volume_only_with_readers_and_the_other_writers_in_the_file() {
        for (source, name) in [("data", "data"), ("/srv/db", "host.srv.db")] {
            let all = overlays(&format!(
                "a: {{image: a, volumes: ['{source}:/data']}},
                 b: {{image: b, volumes: ['{source}:/data:ro'], scale: 2}},
                 c: {{image: c, volumes: ['{source}:/data:ro']}},
                 d: {{image: d, volumes: ['{source}:/data'], network_mode: 'service:c'}}"
            ));
            let volume = |index: usize| &all[index]["components"]["main"]["volumes"][name];

            assert_eq!(volume(0)["shared-with"], json!(["p-c"]));
            assert_eq!(volume(1)["read-only"], true);
            assert_eq!(volume(2)["shared-with"], json!(["p-a"]));
        }
    }

    #[test]
    fn other_users_do_not_lift_the_fencing_of_a_remote_volume() {
        let all = overlays(
            "a: {image: a, volumes: ['nas:/data']}, b: {image: b, volumes: ['nas:/data:ro']},
             c: {image: c, volumes: ['nas:/data']}",
        );

        assert_eq!(all[0]["exclusive"], true);
        assert_eq!(all[0]["remote-volumes"], json!({"nas": ["p-c"]}));
        assert_eq!(all[1].get("remote-volumes"), None);
    }

    #[test]
    fn replicas_write_to_one_directory_only_after_an_opt_in() {
        let service = |mount: &str, keys: &str| {
            try_overlays(&format!("db: {{image: db, volumes: [{mount}], {keys}}}"))
        };
        for source in ["./db", "/srv/db", "nas"] {
            let error = service(&format!("'{source}:/data'"), "scale: 2").unwrap_err();
            assert!(error.contains(&format!("replicas would write to {source}")), "{error}");
        }
        service("'/srv/db:/data'", "deploy: {mode: global}").unwrap();

        for (source, name) in [("./db", "folder.db"), ("/srv/db", "host.srv.db")] {
            let mount = format!(
                "{{type: bind, source: {source}, target: /data, x-conduct: {{shared: true}}}}"
            );
            for scale in ["scale: 1", "scale: 2"] {
                let all = service(&mount, scale).unwrap();
                assert_eq!(all[0]["components"]["main"]["volumes"][name]["shared"], true);
            }
        }
    }
}
