//! An empty default member of the workspace. It enables the dependency features that the tests
//! need, so that `cargo test --workspace` reuses everything that `cargo build` has compiled.
