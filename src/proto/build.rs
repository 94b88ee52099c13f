//! Compiles the `.proto` files with `protox`, so that building does not require `protoc`.

use std::env;
use std::error::Error;
use std::fs;
use std::path::Path;

use prost::Message as _;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let served = ["chromadb/proto/logservice.proto", "stratalog/v1/ingest.proto"];
    // The service exposes these descriptors through gRPC reflection.
    let descriptors = protox::compile(served, ["proto"])?.encode_to_vec();
    fs::write(Path::new(&env::var("OUT_DIR")?).join("descriptors.bin"), descriptors)?;
    let files = protox::compile(served.into_iter().chain(["chromadb/proto/coordinator.proto"]), ["proto"])?;
    let mut config = prost_build::Config::new();
    // `Bytes` fields share the receive buffer instead of copying from it.
    config.bytes([".chroma.Vector", ".stratalog.v1"]);
    Ok(tonic_prost_build::configure().compile_fds_with_config(files, config)?)
}
