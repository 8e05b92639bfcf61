//! Lists a crate's public API as lines, such that a compatible change only adds lines.

use crate::modules::{Modules, is_public};
use quote::{ToTokens, quote};
use std::collections::{BTreeMap, BTreeSet};
use syn::punctuated::Punctuated;
use syn::{
    Attribute, Fields, FnArg, ImplItem, Item, ItemImpl, ReceiverKind, Signature, Token, TraitItem,
    Type,
};

/// Returns one line for each public item, field, variant, method and trait implementation.
pub(crate) fn list_api(modules: &Modules, crates: &[&str]) -> BTreeSet<String> {
    let mut impls = BTreeMap::<String, Vec<String>>::new();
    for (module, block) in &modules.impls {
        if let Type::Path(it) = &*block.self_ty {
            let segments = Vec::from_iter(it.path.segments.iter().map(|it| it.ident.to_string()));
            impls.entry(modules.resolve(module, &segments)).or_default().extend(list_impl(block));
        }
    }
    let mut lines = BTreeSet::new();
    let mut pending = Vec::from_iter(crates.iter().map(|it| (it.to_string(), it.to_string())));
    while let Some((public_path, definition)) = pending.pop() {
        for name in modules.exports.get(&definition).into_iter().flatten() {
            let target = modules.resolve(&definition, std::slice::from_ref(name));
            pending.push((format!("{public_path}::{name}"), target));
        }
        let mut parts = match modules.items.get(&definition) {
            Some(item) => list_item(item, &definition),
            None => vec![format!("is {definition}")],
        };
        parts.extend(impls.get(&definition).into_iter().flatten().cloned());
        lines.extend(parts.iter().map(|part| format!("{public_path} {part}")));
    }
    lines
}

fn list_item(item: &Item, definition: &str) -> Vec<String> {
    // Programs may construct or match a type exhaustively, unless it is part of the protobuf schema.
    let is_closed = |attributes: &[Attribute]| {
        !definition.starts_with("proto::v1::")
            && !attributes.iter().any(|it| it.path().is_ident("non_exhaustive"))
    };
    match item {
        Item::Const(it) => vec![format!("const {}", render(&it.ty))],
        Item::Static(it) => vec![format!("static {}", render(&it.ty))],
        Item::Type(it) => vec![format!("type{} = {}", render(&it.generics), render(&it.ty))],
        Item::Fn(it) => vec![render_signature(&it.sig)],
        Item::Struct(it) => {
            let fields = it.fields.iter().zip(list_fields(&it.fields));
            let mut parts = Vec::from_iter(fields.filter(|it| is_public(&it.0.vis)).map(|it| it.1));
            if is_closed(&it.attrs) && parts.len() == it.fields.len() {
                parts.push(format!("has exactly {} fields", parts.len()));
            }
            parts.push(format!("struct{}", render(&it.generics)));
            [parts, list_derives(&it.attrs)].concat()
        }
        Item::Enum(it) => {
            let mut parts = Vec::from_iter(it.variants.iter().map(|variant| {
                format!("variant {}({})", variant.ident, list_fields(&variant.fields).join(", "))
            }));
            if is_closed(&it.attrs) {
                parts.push(format!("has exactly {} variants", parts.len()));
            }
            parts.push(format!("enum{}", render(&it.generics)));
            [parts, list_derives(&it.attrs)].concat()
        }
        Item::Trait(it) => list_trait(it),
        _ => vec!["mod".to_owned()],
    }
}

fn list_trait(item: &syn::ItemTrait) -> Vec<String> {
    let mut parts = vec![format!("trait{}: {}", render(&item.generics), render(&item.supertraits))];
    let mut required = BTreeSet::new();
    for member in &item.items {
        let (name, has_default, part) = match member {
            TraitItem::Fn(it) => (&it.sig.ident, it.default.is_some(), render_signature(&it.sig)),
            TraitItem::Type(it) => {
                (&it.ident, false, format!("type {}: {}", it.ident, render(&it.bounds)))
            }
            _ => panic!("trait {} has an unsupported kind of item", item.ident),
        };
        required.extend((!has_default).then(|| name.to_string()));
        parts.push(part);
    }
    parts.push(format!("requires only {required:?}"));
    parts
}

fn list_impl(block: &ItemImpl) -> Vec<String> {
    let (generics, bounds) = (&block.generics, &block.generics.where_clause);
    let header =
        block.trait_.as_ref().map(|(name, _)| render(quote!(impl #generics #name #bounds)));
    let members = block.items.iter().filter_map(|member| match member {
        ImplItem::Fn(it) if is_public(&it.vis) => Some(render_signature(&it.sig)),
        ImplItem::Const(it) if is_public(&it.vis) => {
            Some(format!("const {}: {}", it.ident, render(&it.ty)))
        }
        ImplItem::Type(it) => Some(format!("type {} = {}", it.ident, render(&it.ty))),
        _ => None,
    });
    members.chain(header).collect()
}

fn list_fields(fields: &Fields) -> Vec<String> {
    let named = fields.members().zip(fields);
    named.map(|(name, field)| format!(".{}: {}", render(name), render(&field.ty))).collect()
}

fn list_derives(attributes: &[Attribute]) -> Vec<String> {
    let parse = Punctuated::<syn::Path, Token![,]>::parse_terminated;
    let derives = attributes.iter().filter(|it| it.path().is_ident("derive"));
    let traits = derives.flat_map(|it| it.parse_args_with(parse).expect("invalid derive"));
    traits.map(|name| format!("impl {}", render(name))).collect()
}

/// Renders a signature without the parameter names, which callers do not depend on.
fn render_signature(signature: &Signature) -> String {
    let Signature { constness, asyncness, safety, ident, generics, output, .. } = signature;
    let inputs = signature.inputs.iter().map(|input| match input {
        FnArg::Receiver(receiver) => match &receiver.kind {
            ReceiverKind::Reference(_, lifetime, mutable) => quote!(self: &#lifetime #mutable Self),
            ReceiverKind::Typed(_, ty) => quote!(self: #ty),
            _ => quote!(self: Self),
        },
        FnArg::Typed(it) => it.ty.to_token_stream(),
    });
    let bounds = &generics.where_clause;
    render(quote!(#constness #asyncness #safety fn #ident #generics(#(#inputs),*) #output #bounds))
}

/// Renders code without module paths and trailing commas, so that imports and formatting can change.
fn render(code: impl ToTokens) -> String {
    let is_word = |it: char| it.is_alphanumeric() || it == '_';
    let spaced = code.to_token_stream().to_string().replace('(', "( ").replace('[', "[ ");
    let mut tokens = spaced.split_whitespace().peekable();
    let mut text = String::new();
    while let Some(token) = tokens.next() {
        let is_module = token.starts_with(char::is_lowercase) && tokens.peek() == Some(&"::");
        if is_module || token == "::" {
            continue;
        }
        if text.ends_with(is_word) && token.starts_with(is_word) {
            text.push(' ');
        }
        text.push_str(token);
    }
    text.trim_end_matches(',').replace(",>", ">").replace(",)", ")")
}
