//! Compiles the `.proto` files without protoc: protox parses them and tonic-prost-build generates
//! the code.

use prost::Message;
use protox::prost_reflect::{DescriptorPool, FieldDescriptor, Kind};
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
    for (message, large) in
        [("Call", &["beat", "coordinate"][..]), ("Answer", &["refused", "coordinate", "stats"][..])]
    {
        for field in large {
            code = code.boxed(format!(".kvd.v1.{message}.body.{field}"));
        }
    }
    code = code.boxed(".kvd.v1.Call.trace"); // few calls carry a trace
    // prost stops deriving `Eq` and `Hash` when a type gains a repeated message field, which would
    // turn a schema addition into an API break. These derives replace prost's. Without a leading
    // dot, a path does not match the nested types.
    for name in list_hashable_types(&compiler.descriptor_pool()) {
        code = code.type_attribute(name, "#[derive(Eq, Hash)]");
    }
    code.compile_fds(descriptors)?;
    let generated = PathBuf::from(env::var("OUT_DIR")?).join("kvd.v1.rs");
    let code = fs::read_to_string(&generated)?.replace("Eq, Hash, ::prost::", "::prost::");
    Ok(fs::write(generated, add_default_methods(&code))?)
}

/// Returns the full names of the messages and oneofs that can implement `Eq` and `Hash`.
fn list_hashable_types(pool: &DescriptorPool) -> Vec<String> {
    let mut names = Vec::new();
    for message in pool.all_messages() {
        if are_hashable(message.fields().collect()) {
            names.push(message.full_name().to_owned());
        }
        let oneofs = message.oneofs().filter(|it| are_hashable(it.fields().collect()));
        names.extend(oneofs.map(|it| it.full_name().to_owned()));
    }
    names
}

/// Returns whether `fields` contain no float and no map, at any depth.
fn are_hashable(mut fields: Vec<FieldDescriptor>) -> bool {
    let mut visited = Vec::new();
    while let Some(field) = fields.pop() {
        match field.kind() {
            Kind::Float | Kind::Double => return false,
            Kind::Message(_) if field.is_map() => return false,
            Kind::Message(message) if !visited.contains(&message) => {
                fields.extend(message.fields());
                visited.push(message);
            }
            _ => {}
        }
    }
    true
}

/// Gives the unary methods of the server traits a default body, so that an implementation still
/// compiles after its service has gained a method. tonic's option for default bodies would remove
/// the associated stream types.
fn add_default_methods(code: &str) -> String {
    const BODY: &str =
        r#" { drop(request); Err(tonic::Status::unimplemented("not implemented")) }"#;
    let complete = |statement: &str| match statement.split_once("\n        async fn ") {
        Some((_, signature)) if !signature.contains("Self::") => statement.replace(';', BODY),
        _ => statement.to_owned(),
    };
    code.split_inclusive(';').map(complete).collect()
}
