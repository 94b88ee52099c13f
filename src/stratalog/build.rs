//! Rejects unsupported targets. Unlike `compile_error!`, this keeps rustc from reporting follow-on errors.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if ["CARGO_CFG_UNIX", "CARGO_CFG_WINDOWS"].iter().all(|name| std::env::var_os(name).is_none()) {
        println!("cargo::error=stratalog supports only Linux, macOS and Windows");
    }
}
