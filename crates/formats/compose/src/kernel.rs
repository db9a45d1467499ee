//! The keys of a service that ask for more of the node's kernel than a container usually gets: devices,
//! namespaces, and fewer protections. The node that loads the bundle decides who may have them.

use conduct_hocon::Value;

use crate::document::Problems;
use crate::service::Service;
use crate::yaml::{Mistake, Parsed, derived, field, items, required, text};

/// A container with `NET_ADMIN` gets this device.
const TUN: &str = "/dev/net/tun";
const GPUS_MAX: i64 = 64;

impl Service {
    /// For a key with a list, `value` is one item.
    pub(crate) fn read_kernel_key(
        &mut self,
        key: &str,
        value: &Value,
        problems: &mut Problems,
    ) -> Parsed<()> {
        match key {
            "devices" => return self.read_device(value, problems),
            "gpus" => return self.read_gpus(value, problems),
            _ => {}
        }
        match (key, value.as_str()?.replacen('=', ":", 1).as_str()) {
            ("pid" | "ipc", "host") => self.add_to_list("host-namespaces", derived(value, key)),
            ("userns_mode", "host") => self.add_to_list("host-namespaces", derived(value, "user")),
            ("security_opt", "seccomp:unconfined") => {
                self.add_to_list("unconfined", derived(value, "seccomp"));
            }
            ("security_opt", "systempaths:unconfined") => {
                self.add_to_list("unconfined", derived(value, "system-paths"));
            }
            // All containers run so.
            ("ipc", "none" | "private" | "shareable")
            | ("runtime", "crun" | "io.containerd.runc.v2" | "runc")
            | (
                "security_opt",
                "apparmor:unconfined"
                | "label:disable"
                | "no-new-privileges"
                | "no-new-privileges:true",
            ) => {}
            ("runtime", "nvidia") => {
                let visible = self.definition.at("environment.NVIDIA_VISIBLE_DEVICES").cloned();
                let names = visible.as_ref().map_or(Ok("all"), Value::as_str)?.split(',');
                for name in names.filter(|it| !matches!(*it, "" | "none" | "void")) {
                    self.add_device(&format!("nvidia.com/gpu={name}"), value);
                }
            }
            ("runtime", other) => {
                return Err(Mistake::unsupported(value, &format!("the runtime {other}"))
                    .help("runc runs all containers; remove the key, and use an image for Linux"));
            }
            ("security_opt", other) if other.starts_with("seccomp:") => {
                return Err(Mistake::unsupported(value, "a seccomp profile of your own")
                    .help("remove it for the usual profile, or write seccomp:unconfined"));
            }
            ("security_opt" | "userns_mode", other) => {
                problems.warn(value, format!("{other} has no effect here"));
            }
            (_, other) => {
                return Err(Mistake::unsupported(value, &format!("{key}: {other}"))
                    .help(format!("give both services {key}: host, and put them on one node")));
            }
        }
        Ok(())
    }

    /// `SOURCE[:TARGET][:ACCESS]`, the name of a device, or a mapping.
    fn read_device(&mut self, device: &Value, problems: &mut Problems) -> Parsed<()> {
        let short = if device.as_object().is_ok() {
            problems.check_keys(device, &["permissions", "source", "target"], &[]);
            let source = required(device, "source")?.as_str()?;
            let target = text(device, "target")?.filter(|it| *it != source);
            let access = text(device, "permissions")?.filter(|_| source.starts_with('/'));
            [Some(source), target, access].into_iter().flatten().collect::<Vec<_>>().join(":")
        } else {
            device.as_str()?.to_owned()
        };
        let added = field(&self.definition, "cap_add").map(Value::as_strings).transpose()?;
        let is_enough = |name: &&str| {
            matches!(name.to_uppercase().trim_start_matches("CAP_"), "ALL" | "NET_ADMIN")
        };
        if !(short.split(':').take(2).all(|it| it == TUN) && added.iter().flatten().any(is_enough))
        {
            self.add_device(&short, device);
        }
        Ok(())
    }

    /// `all`, or a request as in `deploy.resources.reservations.devices`.
    pub(crate) fn read_gpus(&mut self, request: &Value, problems: &mut Problems) -> Parsed<()> {
        let (mut count, mut names) = (Some(request), Vec::new());
        if request.as_object().is_ok() {
            problems.check_keys(
                request,
                &["capabilities", "count", "device_ids", "driver"],
                &["options"],
            );
            let ids = items(request.get("device_ids")).iter();
            names = ids.map(|it| it.as_str().map(str::to_owned)).collect::<Result<_, _>>()?;
            count = field(request, "count");
        }
        match count {
            _ if !names.is_empty() => {}
            Some(count) if !matches!(count.as_str()?, "all" | "-1") => {
                names.extend((0..count.as_whole(0..=GPUS_MAX)?).map(|it| it.to_string()));
            }
            _ => names.push("all".to_owned()),
        }
        let prefix = match text(request, "driver")? {
            Some("cdi") => String::new(),
            driver => format!("{}.com/gpu=", driver.unwrap_or("nvidia")),
        };
        names.iter().for_each(|name| self.add_device(&format!("{prefix}{name}"), request));
        Ok(())
    }

    fn add_device(&mut self, device: &str, place: &Value) {
        let source = device.split(':').next().filter(|it| it.starts_with('/')).unwrap_or(device);
        self.node_paths.insert(source.trim_end_matches('/').to_owned(), true);
        self.add_to_list(
            "devices",
            derived(place, device.replace("/:", ":").trim_end_matches('/')),
        );
    }

    /// Adds an item to a list in the block `container`, unless it is there.
    pub(crate) fn add_to_list(&mut self, key: &str, item: Value) {
        let mut all = items(self.component.get("container").and_then(|it| it.get(key))).to_vec();
        if !all.contains(&item) {
            all.push(item);
            self.component.set(&["container", key], derived(&all[0].clone(), all));
        }
    }
}
