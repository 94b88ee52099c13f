//! The `stratalog` binary.

fn main() -> std::process::ExitCode {
    stratalog_cli::run()
}
