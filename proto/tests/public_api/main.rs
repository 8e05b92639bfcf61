//! Checks that `proto` and `kvd-client` still have the public API that `released.txt` records.
//!
//! The API is read from the source, because rustdoc's JSON output needs a nightly toolchain. Auto
//! traits are not visible there, so `tests/tests/api/rust_library/auto_traits.rs` checks them.

mod listing;
mod modules;

use modules::Modules;
use proto::v1::kv_server::Kv;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

const RELEASED: &str = "tests/public_api/released.txt";

#[test]
fn released_api_is_preserved() {
    let mut modules = Modules::default();
    for (name, folder) in
        [("proto", "src"), ("proto_base", "base/src"), ("kvd_client", "client/src")]
    {
        modules.add_file(name, &Path::new(folder).join("lib.rs"), Path::new(folder));
    }
    let generated = Path::new(env!("OUT_DIR"));
    modules.add_file("proto::v1", &generated.join("kvd.v1.rs"), generated);
    let current = listing::list_api(&modules, &["proto", "kvd_client"]);
    let released = fs::read_to_string(RELEASED).unwrap();
    let broken = Vec::from_iter(released.lines().filter(|line| !current.contains(*line)));
    assert!(broken.is_empty(), "these parts of the released API no longer hold: {broken:#?}");
    if std::env::var_os("KVD_RECORD_API").is_some() {
        fs::write(RELEASED, Vec::from_iter(current).join("\n") + "\n").unwrap();
    }
}

fn list_source(module: &str, source: &str) -> BTreeSet<String> {
    let file = tempfile::NamedTempFile::new().expect("failed to create a file");
    fs::write(&file, source).expect("failed to write the source");
    let mut modules = Modules::default();
    modules.add_file(module, file.path(), Path::new(""));
    listing::list_api(&modules, &[module])
}

#[test]
fn listing_distinguishes_breaks_from_additions() {
    const SOURCE: &str = "
        mod inner { #[derive(Clone, Eq)] pub struct S { pub a: u8 } }
        pub use inner::S;
        impl S { pub fn get(&self, key: std::string::String) {} }
        impl Default for S {}
        pub enum E { A }
        pub trait T: Send { fn old(); }";
    let is_compatible = |module, (from, to): (&str, &str)| {
        list_source(module, SOURCE).is_subset(&list_source(module, &SOURCE.replace(from, to)))
    };
    for change in [
        (", Eq", ""),
        ("impl Default for S {}", ""),
        ("pub use", "use"),
        ("pub fn", "pub(crate) fn"),
        ("&self", "&mut self"),
        ("u8", "u16"),
        ("Send", "Send + Sync"),
        ("fn old();", "fn old(); fn new();"),
    ] {
        assert!(!is_compatible("proto::v1", change), "{change:?}");
    }
    for change in
        [("inner", "moved"), ("key: std::string::", "name: "), ("old();", "old(); fn new() {}")]
    {
        assert!(is_compatible("proto", change), "{change:?}");
    }
    for change in [("a: u8", "a: u8, pub b: u8"), ("{ A }", "{ A, B }")] {
        assert!(
            is_compatible("proto::v1", change) && !is_compatible("proto", change),
            "{change:?}"
        );
    }
}

#[test]
fn server_rejects_a_method_that_it_does_not_implement() {
    struct Server;
    impl Kv for Server {}
    let call = Server.write_many(tonic::Request::new(Default::default()));
    let result = futures_util::FutureExt::now_or_never(call);
    assert!(matches!(result, Some(Err(status)) if status.code() == tonic::Code::Unimplemented));
}
