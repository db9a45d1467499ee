use std::process::ExitCode;

fn main() -> ExitCode {
    conduct_terminal::run(conduct_cli::bndl::main)
}
