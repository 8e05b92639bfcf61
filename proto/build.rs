//! Compiles the `.proto` files without protoc: protox parses them and tonic-prost-build generates
//! the code.

use prost::Message;
use std::{env, error::Error, fs, path::Path, path::PathBuf, process::Command};

fn main() -> Result<(), Box<dyn Error>> {
    const FILES: [&str; 3] = ["kv.proto", "admin.proto", "replica.proto"];
    for file in FILES {
        println!("cargo:rerun-if-changed={file}");
    }
    println!("cargo:rustc-env=KVD_BUILD_COMMIT={}", find_commit_hash().unwrap_or_default());
    let descriptors = protox::Compiler::new(["."])?
        .include_imports(true)
        .include_source_info(true)
        .open_files(FILES)?
        .file_descriptor_set();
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
    code.compile_fds(descriptors)?;
    add_default_write_many(&PathBuf::from(env::var("OUT_DIR")?).join("kvd.v1.rs"))
}

/// Gives `Kv::write_many` a default body, so that implementations of the trait that predate the
/// method still compile. tonic's option for default bodies applies to every service, and would
/// remove the associated stream types of the other traits.
fn add_default_write_many(generated: &Path) -> Result<(), Box<dyn Error>> {
    const DECLARATION_END: &str = "tonic::Response<super::WriteManyReply>, tonic::Status>;";
    let code = fs::read_to_string(generated)?;
    if code.matches(DECLARATION_END).count() != 1 {
        return Err("expected one declaration of Kv::write_many in the generated code".into());
    }
    let body = r#" { drop(request); Err(tonic::Status::unimplemented("WriteMany")) }"#;
    Ok(fs::write(generated, code.replace(DECLARATION_END, &DECLARATION_END.replace(';', body)))?)
}

/// Returns the commit hash that `--version` prints. The hash comes from `KVD_COMMIT` if that
/// variable is set. Otherwise, release builds query git and other builds get no hash. Embedding the
/// hash in those builds would make Cargo rebuild the whole workspace after every commit.
fn find_commit_hash() -> Option<String> {
    println!("cargo:rerun-if-env-changed=KVD_COMMIT");
    if let Some(commit) = env::var("KVD_COMMIT").ok().filter(|commit| !commit.is_empty()) {
        return Some(commit);
    }
    // A source archive may be unpacked inside an unrelated repository.
    if env::var("PROFILE").ok()? != "release" || !Path::new("../.git").exists() {
        return None;
    }
    let branch = run_git(&["symbolic-ref", "--quiet", "HEAD"]);
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        let path = run_git(&["rev-parse", "--git-path", name])?;
        // Cargo would treat a missing file as changed at every build.
        if Path::new(&path).exists() {
            println!("cargo:rerun-if-changed={path}");
        }
    }
    run_git(&["rev-parse", "--short=7", "HEAD"])
}

fn run_git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
