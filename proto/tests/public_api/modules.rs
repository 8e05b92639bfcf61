//! Parses the module trees of the public crates, and resolves paths in them.

use std::collections::BTreeMap;
use std::path::Path;
use syn::{Ident, Item, UseTree, Visibility};

/// The items and imports of several crates, by absolute path.
#[derive(Default)]
pub(crate) struct Modules {
    pub items: BTreeMap<String, Item>,
    /// The `impl` blocks, each with the path of its module.
    pub impls: Vec<(String, syn::ItemImpl)>,
    /// The public names of each module.
    pub exports: BTreeMap<String, Vec<String>>,
    /// The target of each import, relative to the importing module.
    imports: BTreeMap<String, Vec<String>>,
}

impl Modules {
    /// Adds `file` as the module `module`, whose submodules are in `folder`.
    pub(crate) fn add_file(&mut self, module: &str, file: &Path, folder: &Path) {
        let text = std::fs::read_to_string(file).unwrap_or_else(|it| panic!("{file:?}: {it}"));
        self.add_items(module, syn::parse_file(&text).expect("invalid Rust source").items, folder);
    }

    /// Returns the path at which the item that `module` calls `segments` is defined.
    pub(crate) fn resolve(&self, module: &str, segments: &[String]) -> String {
        let mut path = module.to_owned();
        for (index, segment) in segments.iter().enumerate() {
            let child = format!("{path}::{segment}");
            path = match (segment.as_str(), self.imports.get(&child)) {
                ("self", _) => path,
                ("crate", _) => path.split("::").take(1).collect(),
                ("super", _) => path.rsplit_once("::").map_or("", |it| it.0).to_owned(),
                _ if self.items.contains_key(&child) => child,
                (_, Some(target)) if target[0] != *segment => self.resolve(&path, target),
                _ if index == 0 => segment.clone(), // another crate
                _ => child,
            };
        }
        path
    }

    fn add_items(&mut self, module: &str, items: Vec<Item>, folder: &Path) {
        for mut item in items {
            let (name, visibility) = match &mut item {
                Item::Const(it) => (&it.ident, &it.vis),
                Item::Enum(it) => (&it.ident, &it.vis),
                Item::Fn(it) => (&it.sig.ident, &it.vis),
                Item::Static(it) => (&it.ident, &it.vis),
                Item::Struct(it) => (&it.ident, &it.vis),
                Item::Trait(it) => (&it.ident, &it.vis),
                Item::Type(it) => (&it.ident, &it.vis),
                Item::Mod(it) if it.ident != "tests" => {
                    let path = format!("{module}::{}", it.ident);
                    let folder = folder.join(it.ident.to_string());
                    let file = folder.with_extension("rs");
                    match it.content.take() {
                        Some((_, items)) => self.add_items(&path, items, &folder),
                        None if file.exists() => self.add_file(&path, &file, &folder),
                        None => self.add_file(&path, &folder.join("mod.rs"), &folder),
                    }
                    (&it.ident, &it.vis)
                }
                Item::Use(it) => {
                    self.add_imports(module, &it.vis, &[], &it.tree);
                    continue;
                }
                Item::Impl(it) => {
                    self.impls.push((module.to_owned(), it.clone()));
                    continue;
                }
                _ => continue,
            };
            let path = self.declare(module, name.to_string(), visibility);
            self.items.insert(path, item);
        }
    }

    fn add_imports(&mut self, module: &str, vis: &Visibility, prefix: &[String], tree: &UseTree) {
        let extend = |name: &Ident| [prefix, &[name.to_string()]].concat();
        let (name, target) = match tree {
            UseTree::Name(it) if it.ident == "self" => {
                (prefix[prefix.len() - 1].clone(), prefix.to_vec())
            }
            UseTree::Name(it) => (it.ident.to_string(), extend(&it.ident)),
            UseTree::Rename(it) => (it.rename.to_string(), extend(&it.ident)),
            UseTree::Path(it) => {
                return self.add_imports(module, vis, &extend(&it.ident), &it.tree);
            }
            UseTree::Group(group) => {
                return group.items.iter().for_each(|it| self.add_imports(module, vis, prefix, it));
            }
            UseTree::Glob(_) => return assert!(!is_public(vis), "{module} has a glob re-export"),
        };
        let path = self.declare(module, name, vis);
        self.imports.insert(path, target);
    }

    fn declare(&mut self, module: &str, name: String, visibility: &Visibility) -> String {
        let path = format!("{module}::{name}");
        if is_public(visibility) {
            self.exports.entry(module.to_owned()).or_default().push(name);
        }
        path
    }
}

pub(crate) fn is_public(visibility: &Visibility) -> bool {
    matches!(visibility, Visibility::Public(_))
}
