//! Compiles the interfaces without protoc.

use std::env;
use std::error::Error;
use std::fs;
use std::path::Path;

use prost::Message as _;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let interfaces = ["chromadb/proto/logservice.proto", "stratalog/v1/ingest.proto"];
    let files = protox::compile(interfaces, ["proto"])?;
    // Clients can ask a service for its interface.
    fs::write(Path::new(&env::var("OUT_DIR")?).join("descriptors.bin"), files.encode_to_vec())?;
    let mut config = prost_build::Config::new();
    // Not copied out of the message that brings them.
    config.bytes([".chroma.Vector", ".stratalog.v1"]);
    Ok(tonic_prost_build::configure().compile_fds_with_config(files, config)?)
}
