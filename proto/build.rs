//! Compiles the `.proto` files without protoc: protox parses them and tonic-prost-build generates
//! the code.

use prost::Message;
use std::{env, error::Error, fs, path::PathBuf};

fn main() -> Result<(), Box<dyn Error>> {
    const FILES: [&str; 3] = ["kv.proto", "admin.proto", "replica.proto"];
    for file in FILES {
        println!("cargo:rerun-if-changed={file}");
    }
    if env::var("PROFILE")? == "release" && env::var("OPT_LEVEL")? != "0" {
        println!("cargo:rustc-env=KVD_BUILD_OPTIMIZED=1");
    }
    let mut compiler = protox::Compiler::new(["."])?;
    compiler.include_imports(true).include_source_info(true).open_files(FILES)?;
    let descriptors = compiler.file_descriptor_set();
    let out = PathBuf::from(env::var("OUT_DIR")?).join("kvd_descriptor.bin");
    fs::write(out, descriptors.encode_to_vec())?; // served by gRPC reflection
    // Generate `bytes` fields as `Bytes`, so that values are not copied between the socket and
    // storage.
    let mut code = tonic_prost_build::configure().bytes(".");
    // Box the large variants. `Call` and `Answer` are as large as their largest variant, and each
    // message is moved about a dozen times.
    for (message, large) in [
        ("Call", &["beat", "coordinate"][..]),
        ("Answer", &["refused", "coordinate", "stats", "history"][..]),
    ] {
        for field in large {
            code = code.boxed(format!(".kvd.v1.{message}.body.{field}"));
        }
    }
    code = code.boxed(".kvd.v1.Call.trace"); // few calls carry a trace
    // `ErrorDetail` is part of the stable API of kvd-client, and prost does not derive these traits
    // for a message with a repeated message field.
    code = code.type_attribute("kvd.v1.ErrorDetail", "#[derive(Eq, Hash)]");
    Ok(code.compile_fds(descriptors)?)
}
