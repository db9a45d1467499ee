//! How the start command of a container leaves the isolation.
//!
//! Creating a container needs the daemon's rights, and the scripts of a bundle must not have them.
//! So the start script runs isolated and only prints the expanded command and variables into a pipe.
//! A helper outside reads them as data, [`Expansion`]. The bundle controls every byte of it.

use std::io::{self, BufRead};

use conduct_model::SortedMap;

/// The kernel's usual limit for the arguments and variables of a program.
const BYTES_MAX: u64 = 2 << 20;

/// First line of such a script. It gets the pipe in place of its standard input.
pub(crate) const SCRIPT_START: &str = "exec {conduct_pipe}>&0 </dev/null\n";

/// Last lines of such a script, after `set --` with the start command. Each field starts with a letter
/// for its kind and ends with a zero byte.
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
    /// The variables that `CONTAINER_ENV` names.
    pub(crate) variables: SortedMap<String, String>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ExpansionError {
    #[error("could not read the start command")]
    Read(#[from] io::Error),
    #[error("the start command or a variable is not valid UTF-8")]
    NotUtf8,
    #[error("the start command and the variables are larger than {BYTES_MAX} bytes")]
    Large,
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
        Err(if pipe.limit() == 0 { ExpansionError::Large } else { ExpansionError::Incomplete })
    }
}

/// What the script of a start command would print, if it has nothing to expand.
pub(crate) fn fixed_expansion(args: &[String], environment: &SortedMap<String, String>) -> Vec<u8> {
    let names = environment.get("CONTAINER_ENV").into_iter().flat_map(|it| it.split(':'));
    let variables = names.filter_map(|name| Some(format!("v{name}={}\0", environment.get(name)?)));
    let fields = args.iter().map(|arg| format!("a{arg}\0")).chain(variables);
    fields.chain([".\0".to_owned()]).collect::<String>().into_bytes()
}
