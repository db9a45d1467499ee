//! Options for the blocks `container` and `health` of a component, named as those of `docker run`.
//! They only write keys. The reader of `bundle.conf` checks the values.

use conduct_hocon::Value;

pub(super) const HEADING: &str = "Containers and health checks (--component can follow each)";

/// Name, value and help of each. Switches have no value.
pub(super) const OPTIONS: &[(&str, &str, &str)] = &[
    ("entrypoint", "PROGRAM", "Replaces the entrypoint and the command of the image"),
    ("command", "HOCON", "Replaces the command of the image, such as '[\"serve\", \"-v\"]'"),
    ("user", "USER[:GROUP]", "User in the container, by name or number"),
    ("workdir", "PATH", "Working folder in the container"),
    ("read-only", "", "Only volumes and temporary folders are writable"),
    ("init", "", "Run a first process that forwards signals and collects ended processes"),
    ("cap-add", "CAPABILITY", "Add a capability; needs the role admin; repeatable"),
    ("cap-drop", "CAPABILITY", "Drop a capability, or ALL; repeatable"),
    ("privileged", "", "All capabilities and system calls; needs the role admin"),
    ("shm-size", "SIZE", "Size of /dev/shm [default: 64MiB]"),
    ("tmpfs", "PATH", "Folder in memory; repeatable"),
    ("ulimit", "NAME=SOFT[:HARD]", "Limit of the processes, such as nofile=4096; repeatable"),
    ("stop-signal", "SIGNAL", "Signal that ends the program [default: the image's, or SIGTERM]"),
    ("health-cmd", "COMMAND", "Check health with this shell command"),
    ("health-http", "[PORT]/PATH", "Check health with an HTTP request"),
    ("health-status", "STATUS", "HTTP status that passes; repeatable [default: 2xx and 3xx]"),
    ("health-tcp", "PORT", "Check health by connecting to this port"),
    ("health-grpc", "PORT[/SERVICE]", "Check health with the health protocol of gRPC"),
    ("health-interval", "TIME", "Time between two liveness checks, such as 5s"),
    ("health-timeout", "TIME", "Time that one check may take"),
    ("health-retries", "NUMBER", "Failed liveness checks in a row that replace the instance"),
    ("no-healthcheck", "", "The component is ready at once, and is never checked"),
];

/// Writes what one of [`OPTIONS`] means into a component.
pub(super) fn apply(component: &mut Value, option: &str, text: &str) -> Result<(), String> {
    match option {
        "entrypoint" => component.set(&["container", option], words([text])),
        "command" => component.set(&["container", option], words(command_words(text)?)),
        "user" | "shm-size" => component.set(&["container", option], text),
        "workdir" => component.set(&["container", "working-dir"], text),
        "read-only" | "init" | "privileged" => component.set(&["container", option], true),
        "cap-add" | "cap-drop" => {
            let name = text.to_ascii_uppercase();
            append(component, &["container", option], name.trim_start_matches("CAP_"));
        }
        "tmpfs" => component.set(&["container", "mounts", text, "type"], "tmpfs"),
        "ulimit" => {
            let (name, limits) = text.split_once('=').ok_or("write NAME=SOFT[:HARD]")?;
            let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
            component.set(&["container", "ulimits", name, "soft"], soft);
            component.set(&["container", "ulimits", name, "hard"], hard);
        }
        "stop-signal" => {
            let name = text.to_ascii_uppercase();
            component.set(&[option], format!("SIG{}", name.trim_start_matches("SIG")));
        }
        "health-interval" => component.set(&["health", "liveness", "interval"], duration(text)),
        "health-retries" => component.set(&["health", "liveness", "retries"], text),
        _ => {
            apply_to_check(component, "start", option, text);
            apply_to_check(component, "liveness", option, text);
        }
    }
    Ok(())
}

fn apply_to_check(component: &mut Value, check: &str, option: &str, text: &str) {
    let mut set = |key: &str, value: Value| component.set(&["health", check, key], value);
    match option {
        "health-timeout" => set("timeout", duration(text)),
        "no-healthcheck" => set("type", "none".into()),
        "health-cmd" => {
            set("type", "command".into());
            set("command", words(["/bin/sh", "-c", text]));
        }
        "health-status" => {
            text.split(',').for_each(|it| append(component, &["health", check, "status"], it));
        }
        _ => {
            let kind = option.trim_start_matches("health-");
            let (port, rest) = text.split_once('/').unwrap_or((text, ""));
            set("type", kind.into());
            if !port.is_empty() {
                set("port", port.into());
            }
            match kind {
                "http" => set("path", format!("/{rest}").into()),
                "grpc" => set("service", rest.into()),
                _ => {}
            }
        }
    }
}

/// A plain number means seconds, as in the other options. In HOCON it would mean milliseconds.
pub(super) fn duration(text: &str) -> Value {
    if Value::number(text).is_some() { format!("{text}s").into() } else { text.into() }
}

pub(super) fn command_words(hocon: &str) -> Result<Vec<String>, &'static str> {
    let parsed = conduct_hocon::parse(&format!("words = {hocon}"));
    let words = parsed.ok().and_then(|conf| {
        let words = conf.get("words")?.as_strings().ok()?;
        Some(words.into_iter().map(str::to_owned).collect())
    });
    words.ok_or("a command is a list of words such as '[\"web/bin/run\", \"-v\"]'")
}

fn words(words: impl IntoIterator<Item: Into<Value>>) -> Value {
    Value::list(words.into_iter().map(Into::into))
}

fn append(component: &mut Value, keys: &[&str], word: &str) {
    let list = keys.iter().try_fold(&mut *component, |value, key| value.get_mut(key));
    match list.and_then(Value::list_mut) {
        Some(list) => list.push(word.into()),
        None => component.set(keys, words([word])),
    }
}
