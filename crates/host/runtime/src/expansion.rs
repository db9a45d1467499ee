//! Expands shell syntax in a container's start command without giving the shell any privileges.
//!
//! Creating a container requires the daemon's privileges, which a bundle's scripts must not have.
//! The start script therefore runs in a sandbox, and only writes the expanded command and variables
//! to a pipe. A helper process outside the sandbox parses this untrusted output into an
//! [`Expansion`].

use std::io::{self, BufRead};
use std::path::PathBuf;

use conduct_model::SortedMap;

/// Maximum size of a container's start command and environment variables after shell expansion.
/// Matches the kernel's usual `ARG_MAX`.
const BYTES_MAX: u64 = 2 << 20;

/// First line of a container's start script. The script returns the expanded start command through
/// a pipe, which it receives as stdin. This line moves the pipe to another file descriptor and
/// redirects stdin to `/dev/null`.
pub(crate) const SCRIPT_START: &str = "exec {conduct_pipe}>&0 </dev/null\n";

/// Last lines of a container's start script, which write the expanded command and variables to a
/// pipe. They expect the command in the positional parameters (`set --`). Each field starts with a
/// one-letter type tag and is NUL-terminated.
pub(crate) const SCRIPT_END: &str = r#"{
  for conduct_word; do printf 'a%s\0' "$conduct_word"; done
  IFS=:
  for conduct_name in $CONTAINER_ENV; do
    if [[ -v $conduct_name ]]; then printf 'v%s=%s\0' "$conduct_name" "${!conduct_name}"; fi
  done
  printf '.\0'
} >&"$conduct_pipe"
"#;

#[derive(Default)]
pub(crate) struct Expansion {
    pub(crate) args: Vec<String>,
    /// Environment variables that the start script passes to the container by listing them in
    /// `CONTAINER_ENV`.
    pub(crate) variables: SortedMap<String, String>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ExpansionError {
    #[error("could not read the start command")]
    Read(#[from] io::Error),
    #[error("the start command or a variable is not valid UTF-8")]
    NotUtf8,
    #[error("the start command and the variables are larger than {BYTES_MAX} bytes")]
    TooLarge,
    #[error("runtime-config.sh failed or exited; its output is in the log")]
    Incomplete,
}

impl Expansion {
    pub(crate) fn read(pipe: impl BufRead) -> Result<Expansion, ExpansionError> {
        let mut expansion = Expansion::default();
        let mut pipe = pipe.take(BYTES_MAX);
        for field in (&mut pipe).split(0) {
            let field = String::from_utf8(field?).map_err(|_| ExpansionError::NotUtf8)?;
            match field.split_at_checked(1) {
                Some(("a", arg)) => expansion.args.push(arg.to_owned()),
                Some(("v", variable)) => {
                    let (name, value) = variable.split_once('=').unwrap_or((variable, ""));
                    expansion.variables.insert(name.to_owned(), value.to_owned());
                }
                Some((".", "")) => return Ok(expansion),
                _ => break,
            }
        }

        Err(if pipe.limit() == 0 { ExpansionError::TooLarge } else { ExpansionError::Incomplete })
    }
}

/// Encodes a container's start command in the same format that a start script would print. This
/// avoids running a script if the command needs no shell expansion.
pub(crate) fn literal_expansion(
    args: &[String],
    environment: &SortedMap<String, String>,
    secrets: &SortedMap<String, PathBuf>,
) -> io::Result<Vec<u8>> {
    let names = environment.get("CONTAINER_ENV").into_iter().flat_map(|list| list.split(':'));
    let variables = names.filter_map(|name| Some(format!("v{name}={}\0", environment.get(name)?)));
    let fields = args.iter().map(|arg| format!("a{arg}\0")).chain(variables);
    let mut bytes = fields.collect::<String>().into_bytes();
    for (name, file) in secrets {
        bytes.extend([format!("v{name}=").into_bytes(), std::fs::read(file)?, vec![0]].concat());
    }
    bytes.extend(b".\0");
    Ok(bytes)
}
