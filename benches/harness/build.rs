//! Rejects unsupported targets. Unlike `compile_error!`, this keeps rustc from reporting follow-on errors.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var_os("CARGO_CFG_UNIX").is_none() {
        println!("cargo::error=stratalog's benchmarks need Unix; on Windows, use WSL 2");
    }
}
